//! Identifies callers and checks their permissions.
//!
//! A member judges by the users that it has applied, and the member may lag. So it catches up before it refuses a
//! caller. The opposite error, a permission that was revoked meanwhile, is excluded where the request takes effect:
//!
//! | request | is judged |
//! |---|---|
//! | a command of the Raft log | again in apply, on every member |
//! | a read | after its revision is fixed |
//! | a watcher | again before its next event, whenever the users have changed |
//! | a snapshot, a `RangeStream` | again before each message |
//! | a change of the members | after a read index |

pub(super) mod audit;
mod passwords;
mod tokens;

use quorate_logic::auth::{Access, AuthError, AuthStore, Author, Rights};
use quorate_storage::data_dir::USERS_LEVEL;
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use crate::config::AuthConfig;
use crate::runtime::handle::RequestError;

use passwords::Passwords;
use tokens::Tokens;

/// Verifies the credentials of callers.
pub(super) struct Verifiers {
    pub(super) tokens: Tokens,
    pub(super) passwords: Passwords,
    config: AuthConfig,
}

impl Verifiers {
    pub(super) fn new(config: AuthConfig, cluster_id: u64, has_threads: bool) -> Self {
        Self {
            tokens: Tokens::new(&config, cluster_id),
            passwords: Passwords::new(config.bcrypt_cost, has_threads),
            config,
        }
    }
}

/// A requirement on the rights of a caller.
pub(super) trait Check: Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync {}

impl<F: Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync> Check for F {}

impl Context {
    /// Identifies a caller by its token, or without a token by its certificate.
    pub(super) fn identify(&self, caller: &Caller, store: &AuthStore) -> Result<Author, AuthError> {
        let Verifiers { tokens, config, .. } = self.verifiers();
        match &caller.token {
            // At level 1, commands must not name an author.
            _ if store.is_pristine() => Ok(Author::default()),
            Some(_) if !store.is_enabled() => Ok(Author::default()),
            Some(token) => {
                let author =
                    token.author.get().cloned().or_else(|| tokens.verify(&token.text, store));
                let author = author.ok_or(AuthError::InvalidToken)?;
                token.author.get_or_init(|| author.clone());
                caller.account.note_user(&author.name);
                Ok(author)
            }
            None => {
                let certificate = caller
                    .certificate()
                    .filter(|_| config.trusts_common_name && !caller.is_proxied);
                Ok(Author {
                    name: certificate.map_or("", |(name, _)| name).to_owned(),
                    revision: 0,
                })
            }
        }
    }

    /// Verifies the token of a new request, before the token can expire. A later check reports a failure.
    pub(super) fn verify_token(&self, caller: &Caller) {
        if caller.token.is_some() {
            let _ = self.identify(caller, &self.handle().auth());
        }
    }

    /// Counts a request on an open stream as a use of the stream's token, which restarts the token's TTL.
    pub(super) fn note_token_use(&self, caller: &Caller) {
        if let Some(token) = caller.token.as_ref().filter(|token| token.author.get().is_some()) {
            self.verifiers().tokens.note_use(&token.text);
        }
    }

    /// Checks a caller against the users that this member has applied.
    pub(super) fn judge(&self, caller: &Caller, check: impl Check) -> Result<Author, Refusal> {
        let store = self.handle().auth();
        let author = self.identify(caller, &store)?;
        check(store.rights(&author)?)?;
        Ok(author)
    }

    /// Judges as [`Context::judge`], but catches up before a refusal.
    pub(super) async fn authorize(
        &self,
        caller: &Caller,
        check: impl Check,
    ) -> Result<Author, Refusal> {
        if let Ok(author) = self.judge(caller, &check) {
            return Ok(author);
        }
        let caught_up = Box::pin(self.catch_up()).await;
        match self.judge(caller, check) {
            // The token may be newer than this member's users. So the client should try again.
            Err(Refusal::INVALID_TOKEN) if !caught_up => Err(Refusal::NO_LEADER),
            judged => judged,
        }
    }

    /// Authorizes a command or a watcher, which newer users will judge again.
    pub(super) async fn authorize_lasting(
        &self,
        caller: &Caller,
        check: impl Check,
    ) -> Result<Author, Refusal> {
        let handle = self.handle();
        // A token suggests that another member has enabled authentication.
        if caller.token.is_some()
            && handle.level().get() >= USERS_LEVEL
            && !handle.auth().is_enabled()
        {
            Box::pin(self.catch_up()).await;
        }
        self.authorize(caller, check).await
    }

    /// Applies what is committed, also on a member that does not serve keys yet.
    pub(super) async fn confirm(&self) -> Result<(), Refusal> {
        match self.handle().linearize().await {
            Err(RequestError::LeaderChanged) => Ok(self.handle().linearize().await?),
            confirmed => Ok(confirmed?),
        }
    }

    /// Applies what is committed. Returns false without a quorum, and the applied users then decide.
    async fn catch_up(&self) -> bool {
        self.handle().has_leader().await && self.confirm().await.is_ok()
    }

    /// Checks that the caller has `access` to all keys of the leases.
    pub(super) async fn authorize_leases(
        &self,
        caller: &Caller,
        access: Access,
        leases: &[i64],
    ) -> Result<(), Refusal> {
        self.check_users_known()?;
        if self.judge(caller, |rights| rights.root()).is_ok() {
            return Ok(());
        }
        let author = self.authorize(caller, |_| Ok(())).await?;
        let check = || self.handle().check_leases(&author, access, leases);
        if check().await?.is_ok() {
            return Ok(());
        }
        self.catch_up().await;
        Ok(check().await??)
    }

    /// Refuses requests while a starting member replays a log that may enable authentication later.
    pub(super) fn check_users_known(&self) -> Result<(), Refusal> {
        if self.handle().level().get() >= USERS_LEVEL { self.check_ready() } else { Ok(()) }
    }

    /// Raises this member's level for the first user or role. The other members follow with the next Raft message.
    ///
    /// That cuts no member off, because each release that may be a peer supports users.
    pub(super) async fn raise_level(&self) -> Result<(), Status> {
        let handle = self.handle().clone();
        if handle.level().get() >= USERS_LEVEL {
            return Ok(());
        }
        let (_, raised) =
            self.step(handle, true, |handle, _| handle.level().raise(USERS_LEVEL)).await?;
        raised.map_err(|error| Status::unavailable(error.to_string()))
    }
}

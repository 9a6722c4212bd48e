//! Issues and verifies tokens. Every member accepts every token, because a client may reach any member.
//!
//! ```text
//! simple token   Base64(HMAC-SHA-256, issue time in ms, user name)
//! ```
//!
//! The key of the HMAC is replicated. The HMAC also covers the user's password hash and its auth revision. So a token
//! is invalid after a password change, and for a later user of the same name.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::{constant_time, hmac};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use parking_lot::Mutex;
use quorate_logic::auth::{AuthStore, Author, Secret};

use crate::config::{AuthConfig, Claims, Jwt};

/// The most tokens whose last use is remembered. Further tokens expire one TTL after their issue.
const USES_MAX: usize = 100_000;

type Mac = [u8; 32];

pub(crate) struct Tokens {
    pub(crate) cluster_id: u64,
    jwt: Option<Arc<Jwt>>,
    ttl_ms: u64,
    uses: Mutex<Uses>,
}

/// The last use of simple tokens at this member.
#[derive(Default)]
struct Uses {
    last_ms: HashMap<Mac, u64>,
    pruned_ms: u64,
}

/// The parts of a simple token, not yet verified.
struct SimpleToken<'a> {
    mac: &'a Mac,
    issued: [u8; 8],
    name: &'a str,
}

impl<'a> SimpleToken<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (mac, rest) = bytes.split_first_chunk()?;
        let (issued, name) = rest.split_first_chunk()?;
        Some(Self { mac, issued: *issued, name: str::from_utf8(name).ok()? })
    }
}

impl Tokens {
    pub(super) fn new(config: &AuthConfig, cluster_id: u64) -> Self {
        let ttl_ms = u64::try_from(config.token_ttl.as_millis()).unwrap_or(u64::MAX);
        Self { cluster_id, jwt: config.jwt.clone(), ttl_ms, uses: Mutex::default() }
    }

    /// Returns whether tokens need [`AuthStore::token_key`].
    pub(crate) fn are_simple(&self) -> bool {
        self.jwt.is_none()
    }

    /// Returns `None` if there is no key to sign with.
    pub(crate) fn issue(&self, name: &str, store: &AuthStore) -> Option<String> {
        if let Some(jwt) = &self.jwt {
            let expires_s = now_ms().saturating_add(self.ttl_ms).div_ceil(1000);
            return jwt.sign(&Claims {
                username: name.to_owned(),
                revision: store.revision(),
                expires_s,
            });
        }
        let issued = now_ms().to_be_bytes();
        Some(
            BASE64.encode(
                [sign(name, issued, store, self.cluster_id)?.as_ref(), &issued, name.as_bytes()]
                    .concat(),
            ),
        )
    }

    pub(super) fn verify(&self, token: &Secret, store: &AuthStore) -> Option<Author> {
        self.verify_at(now_ms(), token, store)
    }

    fn verify_at(&self, now_ms: u64, token: &Secret, store: &AuthStore) -> Option<Author> {
        if let Some(jwt) = &self.jwt {
            let Claims { username: name, revision, .. } =
                jwt.verify(str::from_utf8(&token.0).ok()?, now_ms / 1000)?;
            // No password change would revoke a future revision, or 0, which stands for a certificate.
            return (1..=store.revision()).contains(&revision).then_some(Author { name, revision });
        }
        let bytes = BASE64.decode(&token.0).ok()?;
        let SimpleToken { mac, issued, name } = SimpleToken::parse(&bytes)?;
        constant_time::verify_slices_are_equal(
            sign(name, issued, store, self.cluster_id)?.as_ref(),
            mac,
        )
        .ok()?;
        let author = Author { name: name.to_owned(), revision: store.revision() };
        self.renew(mac, u64::from_be_bytes(issued), now_ms).then_some(author)
    }

    /// Notes another use of a token that [`Tokens::verify`] has accepted. An expired token stays expired.
    pub(super) fn note_use(&self, token: &Secret) {
        if self.are_simple()
            && let Ok(bytes) = BASE64.decode(&token.0)
            && let Some(token) = SimpleToken::parse(&bytes)
        {
            self.renew(token.mac, u64::from_be_bytes(token.issued), now_ms());
        }
    }

    /// Notes the use of a genuine token. Returns false if the token has expired.
    fn renew(&self, mac: &Mac, issued_ms: u64, now_ms: u64) -> bool {
        let is_recent = |at_ms: u64| now_ms.saturating_sub(at_ms) <= self.ttl_ms;
        let Uses { last_ms, pruned_ms } = &mut *self.uses.lock();
        if !is_recent(*pruned_ms) {
            last_ms.retain(|_, used_ms| is_recent(*used_ms));
            *pruned_ms = now_ms;
        }
        let used_ms = last_ms.get(mac).copied();
        let is_valid = is_recent(used_ms.unwrap_or(issued_ms));
        if is_valid && (used_ms.is_some() || last_ms.len() < USES_MAX) {
            last_ms.insert(*mac, now_ms);
        }
        is_valid
    }
}

fn sign(name: &str, issued: [u8; 8], store: &AuthStore, cluster_id: u64) -> Option<hmac::Tag> {
    let user = store.user(name)?;
    let mut mac = hmac::Context::with_key(&hmac::Key::new(
        hmac::HMAC_SHA256,
        &store.token_key(cluster_id)?.0,
    ));
    for number in [issued, user.since.to_be_bytes(), (name.len() as u64).to_be_bytes()] {
        mac.update(&number);
    }
    mac.update(name.as_bytes());
    mac.update(&user.password.as_ref()?.0);
    Some(mac.sign())
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use quorate_logic::auth::{Change, ROOT};

    use super::*;

    fn set_key(cluster_id: u64, key: &str) -> Change {
        Change::SetTokenKey(Secret([&cluster_id.to_be_bytes(), key.as_bytes()].concat().into()))
    }

    fn login() -> (Tokens, AuthStore, Secret) {
        let changes = [
            Change::AddUser { user: ROOT.into(), password: Some(Secret("aGFzaA==".into())) },
            Change::GrantRole { user: ROOT.into(), role: ROOT.into() },
            Change::Enable,
            set_key(1, "key"),
        ];
        let store =
            changes.iter().fold(AuthStore::default(), |store, change| store.after(change).unwrap());
        let tokens = Tokens::new(&AuthConfig::default(), 1);
        let token = Secret(tokens.issue(ROOT, &store).unwrap().into());
        (tokens, store, token)
    }

    #[test]
    fn token_expires_only_when_unused() {
        let (tokens, store, token) = login();
        let is_valid =
            |seconds: u64| tokens.verify_at(now_ms() + 1000 * seconds, &token, &store).is_some();
        assert_eq!(
            [400, 200, 400, 600, 1000, 1001].map(is_valid),
            [false, true, true, true, false, false]
        );
    }

    #[test]
    fn stream_does_not_revive_an_expired_token() {
        let (tokens, store, _) = login();
        let issued = (now_ms() - 2 * tokens.ttl_ms).to_be_bytes();
        let mac = sign(ROOT, issued, &store, 1).unwrap();
        let token = Secret(BASE64.encode([mac.as_ref(), &issued, ROOT.as_bytes()].concat()).into());
        tokens.note_use(&token);
        assert_eq!(tokens.verify(&token, &store), None);
        assert!(tokens.verify_at(u64::from_be_bytes(issued), &token, &store).is_some());
    }

    #[test]
    fn changed_token_is_invalid() {
        let (tokens, store, token) = login();
        assert_eq!(tokens.verify(&token, &store).unwrap().name, ROOT);
        for bit in 0..8 * token.0.len() {
            let mut flipped = token.0.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(tokens.verify(&Secret(flipped.into()), &store), None);
            assert_eq!(tokens.verify(&Secret(token.0.slice(..bit / 8)), &store), None);
        }
    }

    #[test]
    fn recovered_copy_shares_no_tokens() {
        let (original, store, token) = login();
        assert!(original.verify(&token, &store.after(&set_key(1, "late")).unwrap()).is_some());
        let (copy, renewed) =
            (Tokens::new(&AuthConfig::default(), 2), store.after(&set_key(2, "new")).unwrap());
        assert_eq!([copy.verify(&token, &store), copy.verify(&token, &renewed)], [None, None]);
        let token = Secret(copy.issue(ROOT, &renewed).unwrap().into());
        assert!(
            copy.verify(&token, &renewed).is_some() && original.verify(&token, &store).is_none()
        );
    }
}

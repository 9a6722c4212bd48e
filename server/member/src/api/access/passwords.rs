//! Hashes and verifies passwords with bcrypt.
//!
//! A hash takes tens of milliseconds, and any client can ask for a login. So one thread does all hashing, and logins
//! never hold up reads, heartbeats or lease renewals.
//!
//! etcd's Go client logs in for each stream, so a restart brings a burst of logins. The thread remembers a keyed digest of
//! each verified password, which makes these cheap. Each wrong guess still costs a full hash on the same thread.

use std::collections::HashSet;
use std::sync::mpsc::{SyncSender, sync_channel};

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_logic::auth::Secret;
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::errors::Refusal;
use crate::fair::{Client, FairSemaphore};
use crate::telemetry::stages::{self, Stage};

/// The bytes of a password that bcrypt uses.
const PASSWORD_BYTES_MAX: usize = 72;
/// The most passwords that wait for the thread.
const WAITING_MAX: usize = 10_000;
/// The most logins that wait for the thread. Further ones wait before, in fair order.
const LOGINS_MAX: usize = 2;
/// The most verified passwords that the thread remembers.
const VERIFIED_MAX: usize = 10_000;

type Job = Box<dyn FnOnce(&mut Verified) + Send>;

/// Digests of the pairs of hash and password that have matched. Without a key, nothing is remembered.
#[derive(Default)]
struct Verified {
    key: Option<hmac::Key>,
    digests: HashSet<Vec<u8>>,
}

impl Verified {
    /// Returns `None` if `hash` is no bcrypt hash.
    fn check(&mut self, password: &[u8], hash: &[u8]) -> Option<bool> {
        let pair = [&hash.len().to_be_bytes()[..], hash, password].concat();
        let digest = self.key.as_ref().map(|key| hmac::sign(key, &pair).as_ref().to_vec());
        if digest.as_ref().is_some_and(|digest| self.digests.contains(digest)) {
            return Some(true);
        }
        let matches = bcrypt::verify(password, str::from_utf8(hash).ok()?).ok()?;
        if self.digests.len() == VERIFIED_MAX {
            self.digests.clear();
        }
        self.digests.extend(digest.filter(|_| matches));
        Some(matches)
    }
}

pub(crate) struct Passwords {
    cost: u32,
    /// `None` in the simulator, which has no threads.
    jobs: Option<SyncSender<Job>>,
    logins: FairSemaphore,
}

impl Passwords {
    pub(super) fn new(cost: u32, has_threads: bool) -> Self {
        let jobs = has_threads.then(|| {
            let (jobs, waiting) = sync_channel::<Job>(WAITING_MAX);
            // The generator of aws-lc would first gather CPU jitter, which slows each start.
            let mut secret = [0; 32];
            let key = getrandom::fill(&mut secret)
                .ok()
                .map(|()| hmac::Key::new(hmac::HMAC_SHA256, &secret));
            let mut verified = Verified { key, ..Verified::default() };
            let thread = std::thread::Builder::new().name("passwords".into());
            if let Err(error) =
                thread.spawn(move || waiting.into_iter().for_each(|job| job(&mut verified)))
            {
                tracing::error!(%error, "cannot start the thread for passwords; logins will fail");
            }
            jobs
        });
        Self { cost, jobs, logins: FairSemaphore::new(LOGINS_MAX) }
    }

    /// Returns the hash in Base64, as commands carry it.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Refusal::PASSWORD_TOO_LONG.into());
        }
        let cost = self.cost;
        let hash = self.run(move |_| bcrypt::hash_with_result(password, cost)).await?;
        let hash =
            hash.map_err(|error| Status::internal(format!("cannot hash the password: {error}")))?;
        Ok(BASE64_STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
    }

    /// Returns whether `password` has this hash. A missing hash takes as long, so the time reveals no user name.
    pub(crate) async fn verify(
        &self,
        client: Client,
        password: &str,
        hash: Option<Secret>,
    ) -> Result<bool, Refusal> {
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let cost = self.cost;
        let _stage = stages::during(Stage::Admission);
        let _turn = self.logins.acquire(client, 1).await;
        self.run(move |known| {
            let verified = hash.and_then(|hash| known.check(&password, &hash.0));
            if verified.is_none() {
                drop(std::hint::black_box(bcrypt::hash(&password, cost)));
            }
            verified == Some(true)
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Verified) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let _stage = stages::during(Stage::Admission);
        let Some(jobs) = &self.jobs else { return Ok(work(&mut Verified::default())) };
        let (sender, result) = oneshot::channel();
        let job = move |verified: &mut Verified| {
            // A client that has given up costs no hash.
            if !sender.is_closed() {
                let _ = sender.send(work(verified));
            }
        };
        jobs.try_send(Box::new(job)).map_err(|_| Refusal::TOO_MANY_LOGINS)?;
        result.await.map_err(|_| Refusal::STOPPED)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::FuturesUnordered;
    use futures_util::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test]
    async fn login_passes_flood_of_another_user() {
        let passwords = Passwords::new(4, true);
        let login = |user, connection| {
            passwords.verify(Client { user, connection }, "wrong", None).map(move |_| user)
        };
        // The held turns let all logins queue before the first hash.
        let mut held = Vec::new();
        for _ in 0..LOGINS_MAX {
            held.push(passwords.logins.acquire(Client::default(), 1).await);
        }
        let mut logins = FuturesUnordered::new();
        logins.extend((0..50).map(|connection| login(1, connection)).chain([login(2, 50)]));
        assert!(logins.next().now_or_never().is_none());
        drop(held);
        let first: Vec<_> = logins.take(4).collect().await;
        assert!(first.contains(&2), "{first:?}");
    }

    #[tokio::test]
    async fn remembered_password_fits_only_its_hash() {
        let passwords = Passwords::new(4, true);
        let hashes = ["a", "b"].map(|own| (own, Secret(bcrypt::hash(own, 4).unwrap().into())));
        for (own, hash) in hashes.iter().cycle().take(4) {
            for given in ["a", "b", ""] {
                assert_eq!(
                    passwords.verify(Client::default(), given, Some(hash.clone())).await,
                    Ok(given == *own)
                );
            }
        }
        assert_eq!(passwords.verify(Client::default(), "a", None).await, Ok(false));
    }
}

//! Hashes and verifies passwords with bcrypt.
//!
//! A hash takes tens of milliseconds, and any client can ask for a login. So one thread does all hashing, and logins
//! never hold up reads, heartbeats or lease renewals.

use std::sync::mpsc::{SyncSender, sync_channel};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::errors::Refusal;
use crate::auth::Secret;

/// The bytes of a password that bcrypt uses.
const PASSWORD_BYTES_MAX: usize = 72;
/// The most passwords that wait for the thread.
const WAITING_MAX: usize = 1024;

type Job = Box<dyn FnOnce() + Send>;

pub(crate) struct Passwords {
    cost: u32,
    /// `None` in the simulator, which has no threads.
    jobs: Option<SyncSender<Job>>,
}

impl Passwords {
    pub(super) fn new(cost: u32, has_threads: bool) -> Self {
        let jobs = has_threads.then(|| {
            let (jobs, waiting) = sync_channel::<Job>(WAITING_MAX);
            let thread = std::thread::Builder::new().name("passwords".into());
            if let Err(error) = thread.spawn(move || waiting.into_iter().for_each(|job| job())) {
                tracing::error!(%error, "cannot start the thread for passwords; logins will fail");
            }
            jobs
        });
        Self { cost, jobs }
    }

    /// Returns the hash in Base64, as commands carry it.
    pub(crate) async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Refusal::PASSWORD_TOO_LONG.into());
        }
        let cost = self.cost;
        let hash = self.run(move || bcrypt::hash_with_result(password, cost)).await?;
        let hash =
            hash.map_err(|error| Status::internal(format!("cannot hash the password: {error}")))?;
        Ok(BASE64_STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
    }

    /// Returns whether `password` has this hash. A missing hash takes as long, so the time reveals no user name.
    pub(crate) async fn verify(
        &self,
        password: &str,
        hash: Option<Secret>,
    ) -> Result<bool, Refusal> {
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let cost = self.cost;
        self.run(move || {
            let verified =
                hash.and_then(|hash| bcrypt::verify(&password, str::from_utf8(&hash.0).ok()?).ok());
            if verified.is_none() {
                drop(std::hint::black_box(bcrypt::hash(&password, cost)));
            }
            verified == Some(true)
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let Some(jobs) = &self.jobs else { return Ok(work()) };
        let (sender, result) = oneshot::channel();
        let job = move || {
            // A client that has given up costs no hash.
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        jobs.try_send(Box::new(job)).map_err(|_| Refusal::TOO_MANY_REQUESTS)?;
        result.await.map_err(|_| Refusal::STOPPED)
    }
}

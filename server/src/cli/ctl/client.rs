//! The client of the commands: a [`FailoverClient`] whose errors have the exit codes of `etcdctl`.

use tokio::time::Instant;
use tonic::{Response, Status};

use super::options::Options;
use crate::cli::common::failure::Failure;
use crate::cli::common::login;
use crate::client::{CallError, CallFault, DialOptions, FailoverClient, UNLIMITED};
pub(super) use crate::client::{Connection, RETRY_INTERVAL, is_lost};

#[derive(Debug)]
pub(super) struct Client {
    pub(super) options: Options,
    pub(super) failover: FailoverClient,
}

impl Client {
    pub(super) fn new(options: Options) -> Result<Self, Failure> {
        if options.dial.endpoints.is_empty() {
            return Err(Failure::new(
                Failure::CONNECTION,
                "no endpoint is given; name one with --endpoints",
            ));
        }
        Ok(Self { failover: FailoverClient::new(options.dial.clone()), options })
    }

    /// Returns a client of only one endpoint.
    pub(super) fn of_endpoint(&self, endpoint: &str) -> Self {
        self.with(|options| options.endpoints = vec![endpoint.to_owned()])
    }

    /// Returns a client whose calls wait until a member answers.
    pub(super) fn without_time_limit(&self) -> Self {
        self.with(|options| options.command_timeout = UNLIMITED)
    }

    fn with(&self, change: impl FnOnce(&mut DialOptions)) -> Self {
        let mut options = self.options.clone();
        change(&mut options.dial);
        Self { failover: FailoverClient::new(options.dial.clone()), options }
    }

    pub(super) fn ask_password(&self) -> Result<(), Failure> {
        login::ask_password(&self.options.dial.credentials)
            .map_err(|reason| Failure::new(Failure::ERROR, reason))
    }

    pub(super) async fn call<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        Ok(self.failover.call(action, call).await?)
    }

    pub(super) async fn call_once<T>(
        &self,
        action: &str,
        call: impl AsyncFn(Connection) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        Ok(self.failover.call_once(action, call).await?)
    }

    pub(super) async fn connect(&self, deadline: Instant) -> Result<Connection, Failure> {
        Ok(self.failover.connect(deadline).await?)
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let code = match error.cause {
            CallFault::Invalid => Self::ARGUMENTS,
            _ if error.is_login => Self::CONNECTION,
            _ => Self::ERROR,
        };
        Self::new(code, error.reason)
    }
}

pub(super) fn refusal(endpoint: &str, action: &str, status: &Status) -> Failure {
    CallError::refused(endpoint, action, status).into()
}

//! The failure of a command.

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The error output of `kubectl`.
    #[error("{0}")]
    Kubectl(String),
    /// A cause and its remedy.
    #[error("{0}")]
    Failed(String),
}

pub(super) type Result<T> = std::result::Result<T, Error>;

pub(super) fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(Error::Failed(message.into()))
}

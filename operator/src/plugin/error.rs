//! The failure of a command.

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The error output of `kubectl`.
    #[error("{0}")]
    Kubectl(String),
    /// A cause and its remedy.
    #[error("{0}")]
    Failed(String),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

pub(crate) fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(Error::Failed(message.into()))
}

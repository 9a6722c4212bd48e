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

impl Error {
    /// Returns whether the API server has refused a request for lack of a right, or by a policy.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Kubectl(text) if text.contains("(Forbidden)"))
    }

    /// Puts the failed action before the cause.
    pub(super) fn within(mut self, action: &str) -> Self {
        let (Self::Kubectl(text) | Self::Failed(text)) = &mut self;
        *text = format!("{action}: {text}");
        self
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

pub(crate) fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(Error::Failed(message.into()))
}

//! Errors with the exit codes of `etcdctl`, and the other lines on standard error.

use std::io::Write as _;

use clap::error::ErrorKind;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// A mistake on the command line, or the text of `--help`.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    #[error("{reason}")]
    Command { code: u8, reason: String },
}

/// The exit codes of `etcdctl`.
impl Failure {
    pub(crate) const ERROR: u8 = 1;
    pub(crate) const CONNECTION: u8 = 2;
    pub(crate) const INPUT: u8 = 3;
    /// A flag has a value that it cannot have.
    pub(crate) const FEATURE: u8 = 4;
    pub(crate) const INTERRUPTED: u8 = 5;
    pub(crate) const ARGUMENTS: u8 = 128;

    pub(crate) fn new(code: u8, reason: impl Into<String>) -> Self {
        Self::Command { code, reason: reason.into() }
    }

    pub(crate) fn arguments(reason: impl Into<String>) -> Self {
        Self::new(Self::ARGUMENTS, reason)
    }

    pub(crate) fn with_code(self, code: u8) -> Self {
        match self {
            Self::Command { reason, .. } => Self::Command { code, reason },
            Self::Usage(_) => self,
        }
    }

    /// Extends the reason. A usage error and a closed pipe stay as they are.
    pub(crate) fn with_remedy(self, remedy: &str) -> Self {
        match self {
            Self::Command { code, reason } if !reason.is_empty() => {
                Self::new(code, reason + remedy)
            }
            other => other,
        }
    }

    /// Whether a member refused the request with this text.
    pub(crate) fn is_caused_by(&self, text: &str) -> bool {
        matches!(self, Self::Command { reason, .. } if reason.contains(text))
    }

    /// Prints the reason, and returns the exit code.
    pub(crate) fn report(&self) -> u8 {
        // An error that cannot be written is still an exit code.
        match self {
            Self::Usage(error) => match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    let _ = write!(std::io::stdout(), "{}", error.render());
                    0
                }
                _ => {
                    let _ = write!(std::io::stderr(), "{}", error.render());
                    Self::ERROR
                }
            },
            Self::Command { code, reason } => {
                if !reason.is_empty() {
                    say(&format!("Error: {reason}"));
                }
                *code
            }
        }
    }
}

impl From<prost::DecodeError> for Failure {
    fn from(error: prost::DecodeError) -> Self {
        Self::new(Self::ERROR, format!("the reply is damaged: {error}"))
    }
}

/// Prints a line to standard error.
pub(crate) fn say(line: &str) {
    // A line that cannot be written is no reason to fail.
    let _ = writeln!(std::io::stderr(), "{line}");
}

pub(crate) fn warn(text: &str) {
    say(&format!("Warning: {text}"));
}

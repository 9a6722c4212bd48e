//! The reason why a view, or a part of it, has no data.

use askama::Template;
use http::StatusCode;
use tonic::Code;

use super::name::message;
use crate::client::{CallError, CallFault, NO_USER};

/// A view returns a problem in place of its page, or embeds it with `{{ problem|safe }}`.
#[derive(Clone, Debug, Template)]
#[template(path = "problem.html")]
pub(super) struct Problem {
    pub(super) kind: ProblemKind,
    /// Printable text, often from a member.
    pub(super) detail: String,
    /// A sentence that says what to do. It may be empty.
    pub(super) remedy: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProblemKind {
    Unreachable,
    NoQuorum,
    /// The credentials are missing, wrong or expired.
    NoLogin,
    NoPermission,
    /// The server is etcd, or an older Quorate.
    Unsupported,
    NotFound,
    BadRequest,
    Failed,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, detail: impl AsRef<str>) -> Self {
        let remedy = match kind {
            ProblemKind::Unreachable => {
                "Check that the members run, and that --endpoints names them."
            }
            ProblemKind::NoQuorum => "A majority of the members must run and reach each other.",
            ProblemKind::NoLogin => "Start the console again with a valid --user or --cert.",
            ProblemKind::NoPermission => "Start the console as a user with this permission.",
            _ => "",
        };
        Self { kind, detail: message(detail.as_ref()), remedy }
    }

    pub(super) fn not_found(detail: impl AsRef<str>) -> Self {
        Self::new(ProblemKind::NotFound, detail)
    }

    pub(super) fn bad_request(detail: impl AsRef<str>) -> Self {
        Self::new(ProblemKind::BadRequest, detail)
    }

    /// Replaces the remedy if the problem is a missing permission.
    pub(super) fn if_denied(self, remedy: &'static str) -> Self {
        if self.kind == ProblemKind::NoPermission { Self { remedy, ..self } } else { self }
    }

    /// `lacks_quorum` tells whether the members that answer have no leader.
    pub(super) fn of_call(error: &CallError, lacks_quorum: bool) -> Self {
        let kind = match error.cause {
            CallFault::Invalid | CallFault::Unreachable => ProblemKind::Unreachable,
            CallFault::TimedOut | CallFault::Refused(Code::Unavailable) if lacks_quorum => {
                ProblemKind::NoQuorum
            }
            CallFault::TimedOut => {
                let remedy = "A large store or a slow network needs a longer --command-timeout.";
                return Self { remedy, ..Self::new(ProblemKind::Failed, &error.reason) };
            }
            _ if error.is_caused_by("etcdserver: no leader") => ProblemKind::NoQuorum,
            CallFault::Refused(Code::Unavailable) => ProblemKind::Failed,
            CallFault::Refused(Code::Unauthenticated) => ProblemKind::NoLogin,
            _ if error.is_login || error.is_caused_by(NO_USER) => ProblemKind::NoLogin,
            CallFault::Refused(Code::PermissionDenied) => ProblemKind::NoPermission,
            // Some versions of etcd send this text with the code `Unknown`.
            _ if error.is_caused_by("permission denied") => ProblemKind::NoPermission,
            CallFault::Refused(Code::Unimplemented) => ProblemKind::Unsupported,
            CallFault::Refused(_) => ProblemKind::Failed,
        };
        Self::new(kind, &error.reason)
    }

    pub(super) fn title(&self) -> &'static str {
        match self.kind {
            ProblemKind::Unreachable => "The cluster is unreachable",
            ProblemKind::NoQuorum => "No quorum",
            ProblemKind::NoLogin => "Not logged in",
            ProblemKind::NoPermission => "No permission",
            ProblemKind::Unsupported => "Not available on this server",
            ProblemKind::NotFound => "Not found",
            ProblemKind::BadRequest => "Invalid address",
            ProblemKind::Failed => "The request failed",
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        match self.kind {
            ProblemKind::Unreachable | ProblemKind::NoQuorum => StatusCode::SERVICE_UNAVAILABLE,
            ProblemKind::NoLogin | ProblemKind::NoPermission => StatusCode::FORBIDDEN,
            ProblemKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            ProblemKind::NotFound => StatusCode::NOT_FOUND,
            ProblemKind::BadRequest => StatusCode::BAD_REQUEST,
            ProblemKind::Failed => StatusCode::BAD_GATEWAY,
        }
    }

    /// Whether the page should try again by itself. A repeated denial would only fill the audit log.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self.kind, ProblemKind::Unreachable | ProblemKind::NoQuorum | ProblemKind::Failed)
    }

    fn icon(&self) -> &'static str {
        match self.kind {
            ProblemKind::NoLogin | ProblemKind::NoPermission => "lock",
            _ if self.is_transient() => "alert",
            _ => "info",
        }
    }
}

//! The table of errors: the gRPC code and the text of every refusal.
//!
//! Clients of etcd compare these texts byte by byte. The codes are those that etcd sends, which sometimes
//! differ from its own table: "too many requests" leaves etcd as `Unknown`.

use quorate_logic::auth::AuthError;
use quorate_logic::lease::LeaseError;
use quorate_logic::mvcc::read::ReadError;
use quorate_logic::mvcc::{MvccError, RowsError};
use quorate_logic::state_machine::MembershipError;
use tonic::{Code, Status};

use crate::runtime::handle::{ApplyError, ChangeError, RequestError};

/// The refusal of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    code: Code,
    pub text: &'static str,
}

macro_rules! refusals {
    ($($name:ident: $code:ident $text:literal)*) => {
        impl Refusal {
            $(pub(crate) const $name: Self = Self { code: Code::$code, text: $text };)*
        }
    };
}

// Keys, leases and watches.
refusals! {
    EMPTY_KEY: InvalidArgument "etcdserver: key is not provided"
    KEY_NOT_FOUND: InvalidArgument "etcdserver: key not found"
    VALUE_PROVIDED: InvalidArgument "etcdserver: value is provided"
    LEASE_PROVIDED: InvalidArgument "etcdserver: lease is provided"
    TOO_MANY_OPS: InvalidArgument "etcdserver: too many operations in txn request"
    DUPLICATE_KEY: InvalidArgument "etcdserver: duplicate key given in txn request"
    INVALID_SORT_OPTION: InvalidArgument "etcdserver: invalid sort option"
    STREAM_SORT: Unimplemented "RangeStream does not support custom sort orders"
    STREAM_FILTERS: Unimplemented "RangeStream does not support revision filters"
    COMPACTED: OutOfRange "etcdserver: mvcc: required revision has been compacted"
    FUTURE_REVISION: OutOfRange "etcdserver: mvcc: required revision is a future revision"
    WATCH_CANCELED: Cancelled "etcdserver: watch canceled"
    LEASE_NOT_FOUND: NotFound "etcdserver: requested lease not found"
    LEASE_EXISTS: FailedPrecondition "etcdserver: lease already exists"
    LEASE_TTL_TOO_LARGE: OutOfRange "etcdserver: too large lease TTL"
}

// The state of the member and its cluster.
refusals! {
    NO_SPACE: ResourceExhausted "etcdserver: mvcc: database space exceeded"
    REQUEST_TOO_LARGE: InvalidArgument "etcdserver: request is too large"
    TOO_MANY_REQUESTS: Unknown "etcdserver: too many requests"
    PROPOSAL_DROPPED: Unknown "raft proposal dropped"
    NO_LEADER: Unavailable "etcdserver: no leader"
    LEADER_CHANGED: Unavailable "etcdserver: leader changed"
    TIMEOUT: Unavailable "etcdserver: request timed out"
    STOPPED: Unavailable "etcdserver: server stopped"
    STOPPING: Unavailable "this member is stopping; repeat the call on a new connection"
    SLOW_DISK: Unavailable "the disk of this member is slow; resume the watch on a new connection"
    CUT_OFF: Unavailable "this member has no quorum; resume the watch on a new connection"
    CORRUPT: DataLoss "etcdserver: corrupt cluster"
    NOT_FOR_LEARNER: FailedPrecondition "etcdserver: rpc not supported for learner"
    INVALID_CLIENT_VERSION: InvalidArgument "etcdserver: invalid client api version"
    DEADLINE_EXCEEDED: DeadlineExceeded "context deadline exceeded"
}

// Members and maintenance.
refusals! {
    MEMBER_NOT_FOUND: NotFound "etcdserver: member not found"
    MEMBER_BAD_URLS: InvalidArgument "etcdserver: given member URLs are invalid"
    PEER_URLS_EXIST: FailedPrecondition "etcdserver: Peer URLs already exists"
    MEMBER_EXISTS: FailedPrecondition "etcdserver: member ID already exist"
    TOO_MANY_LEARNERS: FailedPrecondition "etcdserver: too many learner members in cluster"
    LEARNER_NOT_READY: FailedPrecondition "etcdserver: can only promote a learner member which is in sync with leader"
    UNHEALTHY: Unavailable "etcdserver: unhealthy cluster"
    TOO_FEW_STARTED_MEMBERS: Unknown "etcdserver: re-configuration failed due to not enough started members"
    MEMBER_NOT_LEARNER: FailedPrecondition "etcdserver: can only promote a learner member"
    NOT_LEADER: FailedPrecondition "etcdserver: not leader"
    BAD_LEADER_TRANSFEREE: FailedPrecondition "etcdserver: bad leader transferee"
    TRANSFER_TIMEOUT: Unknown "etcdserver: request timed out, leader transfer took too long"
    DOWNGRADE_FORMAT: InvalidArgument "etcdserver: wrong downgrade target version format"
    DOWNGRADE_TARGET: InvalidArgument "etcdserver: invalid downgrade target version"
    DOWNGRADE_ACTION: Unknown "etcdserver: unknown method"
}

// Users, locks and elections.
refusals! {
    ROOT_USER_NOT_FOUND: FailedPrecondition "etcdserver: root user does not exist"
    AUTH_NOT_ENABLED: FailedPrecondition "etcdserver: authentication is not enabled"
    USER_EMPTY: InvalidArgument "etcdserver: user name is empty"
    USER_NOT_FOUND: FailedPrecondition "etcdserver: user name not found"
    ROLE_EMPTY: InvalidArgument "etcdserver: role name is empty"
    ROLE_NOT_FOUND: FailedPrecondition "etcdserver: role name not found"
    PERMISSION_NOT_GIVEN: InvalidArgument "etcdserver: permission not given"
    INVALID_AUTH_MANAGEMENT: InvalidArgument "etcdserver: invalid auth management"
    ROOT_ROLE_NOT_FOUND: FailedPrecondition "etcdserver: root user does not have root role"
    USER_EXISTS: FailedPrecondition "etcdserver: user name already exists"
    ROLE_EXISTS: FailedPrecondition "etcdserver: role name already exists"
    ROLE_NOT_GRANTED: FailedPrecondition "etcdserver: role is not granted to the user"
    PERMISSION_NOT_GRANTED: FailedPrecondition "etcdserver: permission is not granted to the role"
    PERMISSION_DENIED: PermissionDenied "etcdserver: permission denied"
    INVALID_TOKEN: Unauthenticated "etcdserver: invalid auth token"
    AUTH_FAILED: InvalidArgument "etcdserver: authentication failed, invalid user ID or password"
    NO_PASSWORD_USER: Unknown "auth: authentication failed, password was given for no password user"
    VERIFY_ONLY: Unknown "auth: token signing attempted with verify-only key"
    PASSWORD_TOO_LONG: Unknown "bcrypt: password length exceeds 72 bytes"
    SESSION_EXPIRED: Unknown "mutex: session is expired"
    ELECTION_NO_LEADER: Unknown "election: no leader"
    ELECTION_NOT_LEADER: Unknown "election: not leader"
    NO_LEADER_KEY: Unknown "\"leader\" field must be provided"
}

// Refusals that etcd does not have.
refusals! {
    // Only for this text of its own, the Go client of etcd repeats a write at another member.
    NOT_READY: Unavailable "there is no connection available"
    // For any code but `Unavailable`, the Go client would give up the watches that wait for the login.
    LOGIN_ENDED: Unavailable "a change of the users has ended the login; log in again"
    TOO_MANY_LOGINS: Unavailable "too many logins are waiting; try again"
    SLOW_WATCH: Unavailable "a compaction has removed events that the client had not read yet"
    UNKNOWN_ALARM_ACTION: InvalidArgument "etcdserver: unknown alarm action"
    UNKNOWN_ALARM_TYPE: InvalidArgument "etcdserver: unknown alarm type"
}

impl From<Refusal> for Status {
    fn from(Refusal { code, text }: Refusal) -> Self {
        Self::new(code, text)
    }
}

impl From<RequestError> for Refusal {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::TooManyRequests => Self::TOO_MANY_REQUESTS,
            RequestError::TooLarge => Self::REQUEST_TOO_LARGE,
            RequestError::NoSpace => Self::NO_SPACE,
            RequestError::Timeout => Self::TIMEOUT,
            RequestError::NoLeader => Self::NO_LEADER,
            RequestError::NeverLed => Self::DEADLINE_EXCEEDED,
            RequestError::LeaderChanged => Self::LEADER_CHANGED,
            RequestError::Dropped => Self::PROPOSAL_DROPPED,
            RequestError::Stopped => Self::STOPPED,
        }
    }
}

impl From<ApplyError> for Refusal {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Mvcc(MvccError::KeyNotFound) => Self::KEY_NOT_FOUND,
            ApplyError::Mvcc(MvccError::LeaseNotFound) => Self::LEASE_NOT_FOUND,
            ApplyError::Mvcc(MvccError::Compacted) => Self::COMPACTED,
            ApplyError::Mvcc(MvccError::FutureRevision) => Self::FUTURE_REVISION,
            ApplyError::Lease(LeaseError::NotFound) => Self::LEASE_NOT_FOUND,
            ApplyError::Lease(LeaseError::Exists) => Self::LEASE_EXISTS,
            ApplyError::Lease(LeaseError::TtlTooLarge) => Self::LEASE_TTL_TOO_LARGE,
            ApplyError::NoSpace => Self::NO_SPACE,
            ApplyError::Corrupt => Self::CORRUPT,
            ApplyError::Membership(error) => error.into(),
            ApplyError::Auth(error) => error.into(),
        }
    }
}

impl From<AuthError> for Refusal {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::UserEmpty => Self::USER_EMPTY,
            AuthError::InvalidToken => Self::INVALID_TOKEN,
            AuthError::PermissionDenied => Self::PERMISSION_DENIED,
            AuthError::NotEnabled => Self::AUTH_NOT_ENABLED,
            AuthError::UserExists => Self::USER_EXISTS,
            AuthError::UserNotFound => Self::USER_NOT_FOUND,
            AuthError::RoleEmpty => Self::ROLE_EMPTY,
            AuthError::RoleExists => Self::ROLE_EXISTS,
            AuthError::RoleNotFound => Self::ROLE_NOT_FOUND,
            AuthError::RoleNotGranted => Self::ROLE_NOT_GRANTED,
            AuthError::PermissionNotGiven => Self::PERMISSION_NOT_GIVEN,
            AuthError::PermissionNotGranted => Self::PERMISSION_NOT_GRANTED,
            AuthError::RootUserMissing => Self::ROOT_USER_NOT_FOUND,
            AuthError::RootRoleMissing => Self::ROOT_ROLE_NOT_FOUND,
            AuthError::InvalidChange => Self::INVALID_AUTH_MANAGEMENT,
            AuthError::InvalidHash => Self::NO_PASSWORD_USER,
        }
    }
}

impl From<MembershipError> for Refusal {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NotFound => Self::MEMBER_NOT_FOUND,
            MembershipError::Exists => Self::MEMBER_EXISTS,
            MembershipError::UrlsExist => Self::PEER_URLS_EXIST,
            MembershipError::NotLearner => Self::MEMBER_NOT_LEARNER,
            MembershipError::TooFewStarted => Self::TOO_FEW_STARTED_MEMBERS,
            MembershipError::TooManyLearners => Self::TOO_MANY_LEARNERS,
            MembershipError::NotInSync => Self::LEARNER_NOT_READY,
            MembershipError::Unhealthy => Self::UNHEALTHY,
        }
    }
}

impl From<ChangeError> for Refusal {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::Refused(error) => error.into(),
            ChangeError::Request(error) => error.into(),
        }
    }
}

impl Refusal {
    /// Returns whether a request failed for its credentials or permissions.
    pub(super) fn is_denial(status: &Status) -> bool {
        let denials = [Self::USER_EMPTY, Self::INVALID_TOKEN, Self::PERMISSION_DENIED];
        denials.iter().any(|denial| denial.text == status.message())
    }

    /// Returns the refusal as Go prints a status. Clients compare the reason of a cancelled watcher with this text.
    pub(super) fn cancel_reason(self) -> String {
        format!("rpc error: code = {:?} desc = {}", self.code, self.text)
    }

    /// Returns the refusal of a read.
    ///
    /// # Errors
    /// The stored rows cannot be read. The caller reports that by `Handle::fail`.
    pub(crate) fn of_read(error: ReadError) -> Result<Self, RowsError> {
        match error {
            ReadError::Compacted => Ok(Self::COMPACTED),
            ReadError::FutureRevision => Ok(Self::FUTURE_REVISION),
            ReadError::Rows(error) => Err(error),
        }
    }
}

/// Returns the error for a reply that no client could receive, in the words of gRPC for Go.
pub(crate) fn reply_too_large(bytes: usize, bytes_max: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({bytes} vs. {bytes_max})"
    ))
}

/// Returns the error for a reply that needs `bytes` of memory at once. Clients do not retry this code.
pub(crate) fn reply_beyond_budget(bytes: usize) -> Status {
    Status::resource_exhausted(format!(
        "the response needs at least {bytes} bytes of memory at once, more than the budget of clients has left; \
         request fewer keys, or raise --quorate-client-bytes or the memory limit"
    ))
}

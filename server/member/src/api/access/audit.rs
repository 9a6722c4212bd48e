//! The audit log: which user did what, and with which result. It never has a value, a password or a token.
//!
//! The log of slow requests names the same user and subject, and the load counts for that user: see [`CallDetails`].

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use quorate_logic::mvcc::{KeyRange, RangeEnd};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::*;
use quorate_proto::insightpb;
use quorate_proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use quorate_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Status, Streaming};

use crate::api::caller::Caller;
use crate::api::context::Context;
use crate::api::errors::Refusal;
use crate::api::operations::Operation;
use crate::api::request::is_read_only;
use crate::load::{Counts, Name};
use crate::net::Account;
use crate::telemetry::AUDIT;

use Logged::{Always, IfDenied, WithWrites};

/// A longer subject is cut off.
pub(in crate::api) const SUBJECT_BYTES_MAX: usize = 1024;
/// Most subjects fit into this capacity.
const SUBJECT_BYTES_USUAL: usize = 128;
const LOGIN: &str = "Authenticate";

/// When a request is logged. A denial is always logged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Logged {
    IfDenied,
    /// With `--quorate-audit-writes`.
    WithWrites,
    Always,
}

/// The kinds of lines. A caller without any credential can cause the first two, so each of them is rate-limited.
#[derive(Clone, Copy)]
enum Line {
    /// A denial, a failed login, or a request that an anonymous caller has cancelled.
    Warning,
    AnonymousFailure,
    Unlimited,
}

/// The keys, users or members that a request is about.
#[derive(Default)]
pub(crate) struct Subject(Vec<u8>);

tokio::task_local! {
    /// The details of the call that the task answers.
    static DETAILS: CallDetails;
}

/// The user, the subject and the operations of a call. They outlive its request, because sending the reply can make a call slow too.
#[derive(Clone, Default)]
pub(crate) struct CallDetails(Arc<Mutex<Details>>);

#[derive(Default)]
struct Details {
    /// `None` if no service got the request.
    user: Option<String>,
    subject: Subject,
    operations: Vec<Operation>,
}

impl CallDetails {
    /// Runs `answer` as a part of this call.
    pub(crate) fn scope<F: Future>(&self, answer: F) -> impl Future<Output = F::Output> + use<F> {
        DETAILS.scope(self.clone(), answer)
    }

    /// Returns the user and the escaped subject. Both are empty if no service got the request.
    pub(crate) fn user_and_subject(&self) -> (String, String) {
        let details = self.0.lock();
        (details.user.clone().unwrap_or_default(), details.subject.escaped())
    }

    /// Names the user of the task's call, for a service that writes no [`Entry`].
    pub(in crate::api) fn note_user(caller: &Caller) {
        let _ = DETAILS.try_with(|call| call.0.lock().user = Some(caller.user().to_owned()));
    }

    /// Keeps the operations of the task's call. A lock sends any number of requests, and only its first request counts.
    pub(in crate::api) fn note_operations(operations: Vec<Operation>) {
        let _ = DETAILS.try_with(|call| {
            let kept = &mut call.0.lock().operations;
            if kept.is_empty() {
                *kept = operations;
            }
        });
    }

    /// Adds `counts` to the load of the call's client and of its keys.
    pub(crate) fn count_load(
        &self,
        context: &Context,
        account: &Account,
        at: Instant,
        counts: Counts,
    ) {
        let details = self.0.lock();
        let certified = || account.certificate().map(|leaf| &*leaf.common_name);
        let user = details.user.as_deref().or_else(certified).unwrap_or_default();
        let client = Name::of_client(user, account.address());
        context.load().count_call(at, &client, &details.operations, counts);
    }
}

impl Subject {
    fn escaped(&self) -> String {
        self.0.escape_ascii().to_string()
    }

    fn push(&mut self, text: &[u8]) {
        self.0.extend_from_slice(&text[..text.len().min(SUBJECT_BYTES_MAX - self.0.len())]);
    }

    fn word(mut self, text: impl AsRef<[u8]>) -> Self {
        if !self.0.is_empty() {
            self.push(b" ");
        }
        self.push(text.as_ref());
        self
    }

    fn id(self, id: impl std::fmt::LowerHex) -> Self {
        self.word(format!("{id:x}"))
    }

    fn keys(mut self, key: &[u8], range_end: &[u8]) -> Self {
        self = self.word(key);
        if !range_end.is_empty() {
            self.push(b"..");
            self.push(range_end);
        }
        self
    }

    fn txn(self, txn: &TxnRequest) -> Self {
        let ops = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        ops.fold(self, |subject, op| match op {
            Op::RequestRange(range) => range.describe(subject.word("get")),
            Op::RequestPut(put) => put.describe(subject.word("put")),
            Op::RequestDeleteRange(delete) => delete.describe(subject.word("del")),
            Op::RequestTxn(nested) => subject.txn(nested),
        })
    }
}

pub(crate) trait Audited {
    fn logged(&self) -> Logged;
    fn describe(&self, subject: Subject) -> Subject;
}

macro_rules! audited {
    (|$it:ident, $subject:ident| $($($request:ty)|+ => $logged:expr, $described:expr;)*) => {
        $($(#[allow(unused_variables)]
        impl Audited for $request {
            fn logged(&self) -> Logged {
                let $it = self;
                $logged
            }

            fn describe(&self, $subject: Subject) -> Subject {
                let $it = self;
                $described
            }
        })+)*
    };
}

audited! { |it, subject|
    RangeRequest | WatchCreateRequest => IfDenied, subject.keys(&it.key, &it.range_end);
    KeyRange => IfDenied, match &it.end {
        RangeEnd::Single => subject.word(&it.start),
        RangeEnd::Before(end) => subject.keys(&it.start, end),
        RangeEnd::Unbounded => subject.keys(&it.start, b"\0"),
    };
    PutRequest => WithWrites, subject.word(&it.key);
    DeleteRangeRequest => WithWrites, subject.keys(&it.key, &it.range_end);
    TxnRequest => if is_read_only(it) { IfDenied } else { WithWrites }, subject.txn(it);
    CompactionRequest => WithWrites, subject.word(it.revision.to_string());
    LeaseGrantRequest | LeaseRevokeRequest => WithWrites, subject.id(it.id);
    LeaseTimeToLiveRequest | LeaseKeepAliveRequest => IfDenied, subject.id(it.id);
    MemberAddRequest => Always, subject.word(it.peer_ur_ls.join(","));
    MemberUpdateRequest => Always, subject.id(it.id).word(it.peer_ur_ls.join(","));
    MemberRemoveRequest | MemberPromoteRequest => Always, subject.id(it.id);
    MoveLeaderRequest => Always, subject.id(it.target_id);
    AlarmRequest => if it.action() == alarm_request::AlarmAction::Get { IfDenied } else { Always },
        subject.word(it.action().as_str_name()).word(it.alarm().as_str_name()).id(it.member_id);
    SnapshotRequest | AuthEnableRequest | AuthDisableRequest => Always, subject;
    AuthenticateRequest | AuthUserAddRequest | AuthUserDeleteRequest | AuthUserChangePasswordRequest
        | AuthRoleAddRequest => Always, subject.word(&it.name);
    AuthUserGrantRoleRequest => Always, subject.word(&it.user).word(&it.role);
    AuthUserRevokeRoleRequest => Always, subject.word(&it.name).word(&it.role);
    AuthRoleDeleteRequest => Always, subject.word(&it.role);
    AuthRoleGrantPermissionRequest => Always, it.perm.iter().fold(subject.word(&it.name), |subject, granted| {
        subject.word(granted.perm_type().as_str_name()).keys(&granted.key, &granted.range_end)
    });
    AuthRoleRevokePermissionRequest => Always, subject.word(&it.role).keys(&it.key, &it.range_end);
    AuthRoleGetRequest => IfDenied, subject.word(&it.role);
    AuthUserGetRequest | LockRequest | CampaignRequest | LeaderRequest => IfDenied, subject.word(&it.name);
    Streaming<LeaseKeepAliveRequest> | LeaseLeasesRequest | MemberListRequest | StatusRequest | DefragmentRequest
        | HashRequest | HashKvRequest | DowngradeRequest | AuthStatusRequest | AuthUserListRequest
        | AuthRoleListRequest => IfDenied, subject;
    insightpb::TopRequest | insightpb::QuotasRequest => IfDenied, subject;
    UnlockRequest => IfDenied, subject.word(&it.key);
    ProclaimRequest | ResignRequest => IfDenied,
        it.leader.iter().fold(subject, |subject, leader| subject.word(&leader.key));
    insightpb::UsageRequest => IfDenied, subject.word(&it.prefix);
}

/// A running request. The line is written even if the client cancels, because the request may still take effect.
pub(crate) struct Entry<'a> {
    caller: &'a Caller,
    method: &'static str,
    subject: Subject,
    /// Whether a line is due for any result.
    is_due: bool,
}

impl<'a> Entry<'a> {
    pub(crate) fn begin(
        context: &Context,
        caller: &'a Caller,
        method: &'static str,
        request: &impl Audited,
    ) -> Self {
        let logged = request.logged();
        let is_due =
            logged == Always || (logged == WithWrites && context.verifiers().config.audits_writes);
        let subject = request.describe(Subject(Vec::with_capacity(SUBJECT_BYTES_USUAL)));
        Self { caller, method, subject, is_due }
    }

    pub(crate) fn end(mut self, error: Option<&Status>) {
        let is_denied = error.is_some_and(Refusal::is_denial);
        if std::mem::take(&mut self.is_due) || is_denied {
            let line = match error {
                Some(_) if is_denied || self.method == LOGIN => Line::Warning,
                Some(_) if self.user().is_empty() => Line::AnonymousFailure,
                _ => Line::Unlimited,
            };
            self.write(error.map_or("ok", Status::message), line);
        }
    }

    fn user(&self) -> &str {
        self.caller.user()
    }

    fn write(&self, result: &str, line: Line) {
        let (user, method, address) = (self.user(), self.method, self.caller.account.to_string());
        let serial = self.caller.certificate().map(|(_, serial)| serial);
        let subject = self.subject.escaped();
        // The log limits the lines of each call site, unless their target is `AUDIT`.
        match line {
            Line::Warning => {
                tracing::warn!(user, serial, address, method, subject, result, "audit");
            }
            Line::AnonymousFailure => {
                tracing::info!(user, serial, address, method, subject, result, "audit");
            }
            Line::Unlimited => {
                tracing::info!(target: AUDIT, user, serial, address, method, subject, result, "audit");
            }
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if self.is_due {
            let line = if self.user().is_empty() { Line::Warning } else { Line::Unlimited };
            self.write("cancelled; the outcome is unknown", line);
        }
        // A lock sends requests of its own. The client's request ends last, so its details stay.
        let _ = DETAILS.try_with(|call| {
            let mut details = call.0.lock();
            details.user = Some(self.user().to_owned());
            details.subject = std::mem::take(&mut self.subject);
        });
    }
}

//! Reports a request that was slow or is traced: the log line `slow request`, and the end of the request's span.

use std::time::{Duration, Instant};

use opentelemetry::KeyValue;
use tonic::Code;

use super::caller::Caller;
use crate::net::Account;
use crate::telemetry::stages::{Stage, StageTimes, Stopwatch};
use crate::telemetry::{Parent, RequestSpan, code_name};

const RENEWAL_METHOD: &str = "LeaseKeepAlive";

/// A request that has ended.
pub(crate) struct Finished<'a> {
    pub(crate) service: &'static str,
    pub(crate) method: &'static str,
    pub(crate) code: Code,
    pub(crate) elapsed: Duration,
    pub(crate) times: StageTimes,
    /// The keys, the lease or the user that the request is about, as in the audit log.
    pub(crate) subject: String,
    pub(crate) user: String,
    pub(crate) account: &'a Account,
    pub(crate) response_bytes: Option<u64>,
}

impl Finished<'_> {
    pub(crate) fn report(self, is_slow: bool, span: Option<RequestSpan>) {
        let Self { service, method, elapsed, times, subject, user, .. } = self;
        let address = self.account.to_string();
        macro_rules! log_line {
            () => {
                tracing::warn!(
                    service,
                    method,
                    elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX),
                    code = code_name(self.code as usize),
                    subject,
                    address,
                    user,
                    longest_stage = times.longest(elapsed),
                    stages = times.text(),
                    "slow request"
                )
            };
        }
        // The logs limit the lines of each call site. Thousands of renewals end together after an election, and must not
        // push out the lines of slow puts.
        match method {
            _ if !is_slow => {}
            RENEWAL_METHOD => log_line!(),
            _ => log_line!(),
        }
        let Some(span) = span else { return };
        let texts = [("subject", subject), ("address", address), ("user", user)];
        let known = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let size = |bytes: u64| KeyValue::new("response_bytes", bytes.cast_signed());
        let attributes = known.map(|(name, text)| KeyValue::new(name, text));
        let attributes = attributes.chain(self.response_bytes.map(size)).collect();
        span.end(self.code, (&times, elapsed), attributes);
    }
}

/// Measures one renewal of a keep-alive stream, and reports it when it is dropped.
pub(super) struct RenewalRecord {
    pub(super) caller: Caller,
    pub(super) stopwatch: Stopwatch,
    /// `Cancelled` until the renewal has a result.
    pub(super) code: Code,
    lease: i64,
    started: Instant,
    slow: Duration,
    span: Option<RequestSpan>,
}

impl RenewalRecord {
    pub(super) fn start(
        caller: &Caller,
        lease: i64,
        slow: Duration,
        parent: Option<Parent>,
    ) -> Self {
        let started = Instant::now();
        let stopwatch = Stopwatch::start(Stage::Admission, started);
        let span = RequestSpan::of_message("renew", parent, &stopwatch);
        Self {
            caller: caller.clone(),
            stopwatch,
            code: Code::Cancelled,
            lease,
            started,
            slow,
            span,
        }
    }
}

impl Drop for RenewalRecord {
    fn drop(&mut self) {
        let ended = Instant::now();
        let elapsed = ended - self.started;
        let is_slow = elapsed > self.slow;
        if !is_slow && self.span.is_none() {
            return;
        }
        let finished = Finished {
            service: "etcdserverpb.Lease",
            method: RENEWAL_METHOD,
            code: self.code,
            elapsed,
            times: self.stopwatch.stop(ended),
            subject: format!("{:x}", self.lease),
            user: self.caller.user().to_owned(),
            account: &self.caller.account,
            response_bytes: None,
        };
        finished.report(is_slow, self.span.take());
    }
}

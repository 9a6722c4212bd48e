//! The quotas per prefix, as all members together enforce them.

use std::collections::BTreeMap;
use std::time::Duration;

use askama::Template;
use futures_util::future::join_all;
use quorate_base::text::{grouped, percent, size};
use quorate_proto::insightpb::{PrefixQuota, QuotasRequest, QuotasResponse};
use tokio::time::Instant;

use super::cluster::MemberState;
use super::name::{Name, message};
use super::request::encode;
use super::{Cluster, Problem};
use crate::client::{CallError, Connection, FailoverClient, or_unsupported};

/// The alerts warn at this share too.
const WARNING_SHARE: f64 = 0.8;
/// A prefix that is below its limit counts as full for at most this time after a refused write.
const REFUSAL_TIME: Duration = Duration::from_secs(5 * 60);
/// The first sample does not tell when its writes were refused. Writes of equal size fill at least this share before
/// the first refusal, so the refusals of an emptier prefix are probably old.
const REFUSING_SHARE_MIN: f64 = 0.5;

/// A usage against its limit. The template draws a bar with the percentage.
#[derive(Template)]
#[template(path = "gauge.html")]
pub(super) struct Gauge {
    pub(super) used: u64,
    pub(super) limit: Option<u64>,
    pub(super) show: fn(u64) -> String,
}

#[derive(Default, Template)]
#[template(path = "quotas.html")]
pub(super) struct Quotas {
    /// The quotas of the first member that has any, the fullest first. Refused and delayed writes are sums over all members.
    rows: Vec<PrefixQuota>,
    /// Members that may not enforce these quotas, each with the reason.
    exceptions: Vec<(Name, String)>,
    has_answer: bool,
    problem: Option<Problem>,
}

/// The banner of a prefix that refuses writes.
#[derive(Template)]
#[template(path = "full-quota.html")]
pub(super) struct FullQuota {
    pub(super) prefix: String,
    usage: String,
}

/// The last samples of one member's quotas, by prefix.
///
/// A limit of bytes refuses a write that would exceed it, so such a prefix is rarely at 100 %. Only the number of
/// refused writes shows that it is full.
#[derive(Default)]
pub(super) struct QuotaMeter(BTreeMap<String, QuotaSample>);

struct QuotaSample {
    quota: PrefixQuota,
    /// The time of the last refusal, unless the prefix has gained free space since.
    refused_at: Option<Instant>,
}

impl QuotaMeter {
    pub(super) fn record(&mut self, quotas: Vec<PrefixQuota>, now: Instant) {
        let sample = |quota: PrefixQuota| {
            let refused_at = match self.0.get(&quota.prefix) {
                None if quota.refused_writes > 0 && fullness(&quota) >= REFUSING_SHARE_MIN => {
                    Some(now)
                }
                Some(last) if quota.refused_writes > last.quota.refused_writes => Some(now),
                Some(last) if fullness(&quota) >= fullness(&last.quota) => last.refused_at,
                _ => None,
            };
            let refused_at = refused_at.filter(|at| now - *at < REFUSAL_TIME);
            (quota.prefix.clone(), QuotaSample { quota, refused_at })
        };
        self.0 = quotas.into_iter().filter(|quota| !quota.warn_only).map(sample).collect();
    }

    pub(super) fn full(&self) -> Vec<FullQuota> {
        let is_full = |it: &&QuotaSample| it.refused_at.is_some() || fullness(&it.quota) >= 1.0;
        let banner = |QuotaSample { quota, .. }: &QuotaSample| {
            let [keys, bytes] = gauges(quota);
            let usage = match keys.share() >= bytes.share() && keys.limit.is_some() {
                true => keys.text() + " keys",
                false => bytes.text(),
            };
            FullQuota { prefix: quota.prefix.clone(), usage }
        };
        self.0.values().filter(is_full).map(banner).collect()
    }
}

impl Gauge {
    fn share(&self) -> f64 {
        match self.limit {
            None => 0.0,
            Some(0) => 1.0,
            Some(limit) => self.used as f64 / limit as f64,
        }
    }

    pub(super) fn percent(&self) -> String {
        self.limit
            .filter(|limit| *limit > 0)
            .map_or("100%".into(), |limit| percent(self.used, limit))
    }

    pub(super) fn tone(&self) -> &'static str {
        match self.share() {
            1.0.. => "bad",
            WARNING_SHARE.. => "warn",
            _ => "accent",
        }
    }

    pub(super) fn text(&self) -> String {
        let limit = self.limit.map(|limit| format!(" of {}", (self.show)(limit)));
        (self.show)(self.used) + &limit.unwrap_or_default()
    }
}

impl Quotas {
    /// Returns the quotas that overlap with a prefix.
    pub(super) async fn read(cluster: &Cluster, prefix: &[u8]) -> Self {
        let members = cluster.members();
        let answers = join_all(members.iter().map(|member| ask(cluster, member))).await;
        let responses = || answers.iter().flatten().flatten();
        let Some(shown) = responses().min_by_key(|response| response.quotas.is_empty()) else {
            let is_unsupported = answers.iter().any(Result::is_ok);
            let problem = || {
                answers.first().cloned().and_then(Result::err).unwrap_or_else(|| cluster.problem())
            };
            return Self { problem: (!is_unsupported).then(problem), ..Self::default() };
        };

        let overlaps = |quota: &&PrefixQuota| {
            quota.prefix.as_bytes().starts_with(prefix)
                || prefix.starts_with(quota.prefix.as_bytes())
        };
        let mut rows = Vec::from_iter(shown.quotas.iter().filter(overlaps).cloned());
        for row in &mut rows {
            let twins =
                || responses().flat_map(|it| &it.quotas).filter(|it| it.prefix == row.prefix);
            let refused_writes = twins().map(|it| it.refused_writes).fold(0, u64::saturating_add);
            row.delayed_writes = twins().map(|it| it.delayed_writes).fold(0, u64::saturating_add);
            row.refused_writes = refused_writes;
        }
        rows.sort_by(|first, second| fullness(second).total_cmp(&fullness(first)));

        let exception = |(member, answer): (&MemberState, &Answer)| {
            let reason = match answer {
                Ok(Some(own)) if !own.file_error.is_empty() => {
                    format!("ignores its present quota file: {}", message(&own.file_error))
                }
                _ if shown.quotas.is_empty() => return None,
                Ok(Some(own)) if own.file_version == shown.file_version => return None,
                Ok(Some(_)) => "uses another quota file".to_owned(),
                Ok(None) => "runs etcd or Quorate before 0.3, and enforces no quotas".to_owned(),
                Err(_) => "did not answer".to_owned(),
            };
            Some((member.name(), reason))
        };
        let exceptions = members.iter().zip(&answers).filter_map(exception).collect();
        Self { rows, exceptions, has_answer: true, problem: None }
    }
}

/// A server without quotas answers `None`.
type Answer = Result<Option<QuotasResponse>, Problem>;

async fn ask(cluster: &Cluster, state: &MemberState) -> Answer {
    read(state.client()?).await.map_err(|error| cluster.explain(&error))
}

/// Returns `None` for a server without quotas.
pub(super) async fn read(client: &FailoverClient) -> Result<Option<QuotasResponse>, CallError> {
    let call =
        async |member: Connection| or_unsupported(member.insight().quotas(QuotasRequest {}).await);
    client.call("request for its quotas", call).await
}

fn fullness(quota: &PrefixQuota) -> f64 {
    gauges(quota).iter().map(Gauge::share).fold(0.0, f64::max)
}

fn gauges(quota: &PrefixQuota) -> [Gauge; 2] {
    [
        Gauge { used: quota.keys, limit: quota.keys_limit, show: grouped },
        Gauge { used: quota.live_bytes, limit: quota.live_bytes_limit, show: size },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_mark_a_prefix_until_relieved() {
        let start = Instant::now();
        let mut meter = QuotaMeter::default();
        let mut is_full = |seconds, live_bytes, refused_writes| {
            let live_bytes_limit = Some(1000);
            let quota =
                PrefixQuota { live_bytes, live_bytes_limit, refused_writes, ..Default::default() };
            meter.record(vec![quota], start + Duration::from_secs(seconds));
            !meter.full().is_empty()
        };
        assert!(!is_full(0, 100, 7), "these refusals are old");
        assert!(is_full(2, 700, 8) && is_full(4, 700, 8));
        assert!(!is_full(6, 400, 8), "keys were deleted");
        assert!(is_full(8, 400, 9) && !is_full(400, 400, 9));
        assert!(is_full(900, 1000, 9), "the prefix is at its limit");
    }
}

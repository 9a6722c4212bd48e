//! The quotas per prefix, as all members together enforce them.

use askama::Template;
use futures_util::future::join_all;
use quorate_proto::insightpb::{PrefixQuota, QuotasRequest, QuotasResponse};

use super::cluster::MemberState;
use super::name::{Name, message};
use super::request::encode;
use super::{Cluster, Problem};
use crate::client::{Connection, or_unsupported};
use crate::text::{grouped, percent, size};

/// The alerts warn at this share too.
const WARNING_SHARE: f64 = 0.8;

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

    fn text(&self) -> String {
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
        let fullness =
            |quota: &PrefixQuota| gauges(quota).iter().map(Gauge::share).fold(0.0, f64::max);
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
    let call =
        async |member: Connection| or_unsupported(member.insight().quotas(QuotasRequest {}).await);
    let response = state.client()?.call("request for its quotas", call).await;
    response.map_err(|error| cluster.explain(&error))
}

fn gauges(quota: &PrefixQuota) -> [Gauge; 2] {
    [
        Gauge { used: quota.keys, limit: quota.keys_limit, show: grouped },
        Gauge { used: quota.live_bytes, limit: quota.live_bytes_limit, show: size },
    ]
}

//! Reads the load of a whole cluster: asks all members at once, and merges their summaries. Prints nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_base::text::{compact, size};
use quorate_member::load::{Counts, LEVELS_MAX, Measure, Row, Summary, Tree};
use quorate_proto::etcdserverpb::{MemberListResponse, ResponseHeader};
use quorate_proto::insightpb::{LoadCounts, LoadRow, LoadTree, TopRequest, TopResponse};
use tonic::Code;

use super::{CallError, CallFault, Connection, FailoverClient, or_unsupported};

/// The names of the columns by which a person can sort.
pub(crate) const ORDERS: [(&str, Measure); 7] = [
    ("requests", Measure::Requests),
    ("read", Measure::ReadBytes),
    ("written", Measure::WrittenBytes),
    ("watchers", Measure::Watchers),
    ("events", Measure::Events),
    ("errors", Measure::Errors),
    ("slow", Measure::SlowRequests),
];
pub(crate) const ESTIMATE: &str = "~";
const DENIED: &str = "permission denied";
const LEARNER: &str = "not supported for learner";
const UNSUPPORTED: &str = "runs etcd, or Quorate 0.2 or older, and counts no load";

/// The load of the members that have answered.
pub(crate) struct ClusterLoad {
    pub(crate) members: Vec<MemberLoad>,
    /// False if only the given endpoints are known, because a learner does not list the members.
    pub(crate) has_member_list: bool,
    pub(crate) windows: Vec<WindowLoad>,
}

/// A member, and whether the windows include its load.
pub(crate) struct MemberLoad {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) absence: Option<Absence>,
}

/// The reason why the load of a member is missing.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Absence {
    #[error("{UNSUPPORTED}")]
    Unsupported,
    #[error("did not answer: {0}")]
    Failed(String),
}

#[derive(Default)]
pub(crate) struct WindowLoad {
    pub(crate) requested_seconds: u32,
    /// The longest time that a member has covered.
    pub(crate) length: Duration,
    pub(crate) prefixes: Tree,
    pub(crate) clients: Tree,
}

type Answer = Result<TopResponse, Absence>;

/// Keeps its connections from one read to the next.
pub(crate) struct LoadReader<'a> {
    client: &'a FailoverClient,
    /// The latest member list.
    list: Option<MemberListResponse>,
    /// A client for the URLs of each member, and for each given endpoint.
    clients: BTreeMap<Vec<String>, FailoverClient>,
}

impl<'a> LoadReader<'a> {
    pub(crate) fn new(client: &'a FailoverClient) -> Self {
        Self { client, list: None, clients: BTreeMap::new() }
    }

    /// Returns the load of the last seconds. Needs no quorum.
    ///
    /// # Errors
    /// No member has reported its load.
    pub(crate) async fn read(&mut self, window_seconds: &[u32]) -> Result<ClusterLoad, CallError> {
        match self.client.members().await {
            Ok(list) => self.list = Some(list),
            Err(failure) if self.list.is_some() || failure.is_caused_by(LEARNER) => {}
            Err(failure) => return Err(failure),
        }
        self.update_clients();

        let request = TopRequest { window_seconds: window_seconds.to_vec() };
        let answers = join_all(self.clients.values().map(|client| ask(client, &request))).await;
        let answers = BTreeMap::from_iter(self.clients.keys().zip(answers));

        // Two endpoints may lead to one member. A listed URL may lead to another cluster, as seen from this machine.
        let cluster_id = self.list.as_ref().map(|list| list.header.unwrap_or_default().cluster_id);
        let responses = answers.values().flatten();
        let responses =
            responses.filter(|it| cluster_id.is_none_or(|id| id == header(it).cluster_id));
        let responses = BTreeMap::from_iter(responses.map(|it| (header(it).member_id, it)));
        if responses.is_empty() {
            return Err(without_answers(answers.into_values()));
        }

        Ok(ClusterLoad {
            members: self.members(&responses, &answers),
            has_member_list: self.list.is_some(),
            windows: merge(window_seconds, responses.into_values()),
        })
    }

    /// Keeps a client for each member and each given endpoint. A tunnel may be the only way to a member.
    fn update_clients(&mut self) {
        let members = self.list.as_ref().map_or(&[][..], |list| &list.members);
        let mut targets = Vec::from_iter(members.iter().map(|member| member.client_ur_ls.clone()));
        for endpoint in &self.client.options.endpoints {
            if !targets.iter().any(|urls| urls.contains(endpoint)) {
                targets.push(vec![endpoint.clone()]);
            }
        }
        self.clients.retain(|urls, _| targets.contains(urls));
        for urls in targets {
            if !urls.is_empty() && !self.clients.contains_key(&urls) {
                let client = FailoverClient::of_member(&self.client.options, urls.clone(), members);
                self.clients.insert(urls, client);
            }
        }
    }

    fn members(
        &self,
        responses: &BTreeMap<u64, &TopResponse>,
        answers: &BTreeMap<&Vec<String>, Answer>,
    ) -> Vec<MemberLoad> {
        let Some(list) = &self.list else {
            let unnamed = |&id| MemberLoad { id, name: String::new(), absence: None };
            return responses.keys().map(unnamed).collect();
        };
        let absence = |urls: &Vec<String>| match answers.get(urls) {
            Some(Err(absence)) => absence.clone(),
            Some(Ok(_)) => Absence::Failed(format!("{} leads to another member", urls.join(","))),
            None => Absence::Failed("the member has not started".to_owned()),
        };
        let members = list.members.iter().map(|member| MemberLoad {
            id: member.id,
            name: member.name.clone(),
            absence: (!responses.contains_key(&member.id)).then(|| absence(&member.client_ur_ls)),
        });
        let mut members = Vec::from_iter(members);
        members.sort_by(|first, second| first.name.cmp(&second.name));
        members
    }
}

/// Returns the load of one member, or `None` if the member counts no load.
pub(crate) async fn top(
    client: &FailoverClient,
    request: &TopRequest,
) -> Result<Option<TopResponse>, CallError> {
    let call =
        async |member: Connection| or_unsupported(member.insight().top(request.clone()).await);
    client.call("request for its load", call).await
}

async fn ask(client: &FailoverClient, request: &TopRequest) -> Answer {
    let response = top(client, request).await;
    response.map_err(|failure| Absence::Failed(failure.to_string()))?.ok_or(Absence::Unsupported)
}

/// Returns a rate, or a count for watchers and for the measures that should be rare.
pub(crate) fn cell(measure: Measure, count: u64, is_estimate: bool, length: Duration) -> String {
    let rate = count as f64 / length.as_secs_f64().max(1.0);
    let number = match measure {
        _ if count == 0 && !is_estimate => "-".to_owned(),
        Measure::Requests | Measure::Events if count > 0 && rate < 9.95 => {
            format!("{:.1}", rate.max(0.1))
        }
        Measure::Requests | Measure::Events => compact(rate),
        Measure::ReadBytes | Measure::WrittenBytes => size(rate.ceil() as u64),
        Measure::Watchers | Measure::Errors | Measure::SlowRequests => compact(count as f64),
    };
    if is_estimate { format!("{ESTIMATE}{number}") } else { number }
}

fn header(response: &TopResponse) -> ResponseHeader {
    response.header.unwrap_or_default()
}

fn without_answers(answers: impl Iterator<Item = Answer>) -> CallError {
    let mut reasons = Vec::new();
    for absence in answers.filter_map(Result::err) {
        let reason = match absence {
            Absence::Unsupported => format!("the cluster {UNSUPPORTED}; `top` needs Quorate 0.3"),
            Absence::Failed(reason) if reason.contains(DENIED) => {
                format!("{reason}; `top` needs a user with the role root")
            }
            Absence::Failed(reason) => {
                reasons.push(reason);
                continue;
            }
        };
        return CallError::new(CallFault::Refused(Code::Unknown), reason);
    }
    CallError::new(
        CallFault::Refused(Code::Unknown),
        format!("no member reported its load: {}", reasons.join("; ")),
    )
}

/// Adds up the responses of different members.
pub(crate) fn merge<'r>(
    window_seconds: &[u32],
    responses: impl Iterator<Item = &'r TopResponse>,
) -> Vec<WindowLoad> {
    let empty = |&requested_seconds| WindowLoad { requested_seconds, ..WindowLoad::default() };
    let mut windows = Vec::from_iter(window_seconds.iter().map(empty));
    for response in responses {
        for (sum, window) in windows.iter_mut().zip(&response.windows) {
            sum.length = sum.length.max(Duration::from_millis(window.length_ms));
            sum.prefixes = sum.prefixes.merged(&decode_tree(window.prefixes.as_ref()));
            sum.clients = sum.clients.merged(&decode_tree(window.clients.as_ref()));
        }
    }
    windows
}

fn decode_tree(encoded: Option<&LoadTree>) -> Tree {
    let mut tree = Tree::default();
    let Some(encoded) = encoded else { return tree };
    tree.total = decode_counts(encoded.total);
    for (at, level) in encoded.levels.iter().enumerate().take(LEVELS_MAX) {
        let rows = level.rows.iter().map(decode_row).collect();
        tree.levels[at] = Summary::new(rows, decode_counts(level.floor));
    }
    tree
}

fn decode_row(row: &LoadRow) -> Row<&[u8]> {
    Row { name: &row.name, counts: decode_counts(row.counts), missed: decode_counts(row.missed) }
}

fn decode_counts(counts: Option<LoadCounts>) -> Counts {
    let counts = counts.unwrap_or_default();
    Counts::of(Measure::Requests, counts.requests)
        .with(Measure::ReadBytes, counts.read_bytes)
        .with(Measure::WrittenBytes, counts.written_bytes)
        .with(Measure::Watchers, counts.watchers)
        .with(Measure::Events, counts.events)
        .with(Measure::Errors, counts.errors)
        .with(Measure::SlowRequests, counts.slow_requests)
}

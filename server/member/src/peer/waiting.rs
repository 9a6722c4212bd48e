//! Tells people why a member with an empty data directory still waits for its cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_storage::recovery::Progress;

use crate::config::{InitialCluster, InitialMember, Url};

/// The members of a new cluster never start at the same moment, so a shorter wait is no reason for a warning.
const GRACE_TIME: Duration = Duration::from_secs(2);
/// A warning is repeated, so that the end of the logs has it.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The result of asking one URL for its member list. A later variant tells more about the process there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Contact {
    Unresolved,
    Silent { cause: String },
    Refused { cause: String },
    Starting,
    Answered { cluster_id: u64 },
}

/// Names each other initial member that is not known to have the same flags, with the cause.
pub(super) fn absent_members(
    initial: &InitialCluster,
    contacts: &BTreeMap<Url, Contact>,
) -> Option<String> {
    let absence = |member: &InitialMember| {
        let contact = |url: &String| {
            let asked = contacts.iter().find(|(asked, _)| asked.as_str() == url);
            asked.map_or(Contact::Unresolved, |(_, contact)| contact.clone())
        };
        let fault = match member.peer_urls.iter().map(contact).max().unwrap_or(Contact::Unresolved)
        {
            Contact::Answered { cluster_id } if cluster_id == initial.cluster_id => return None,
            Contact::Answered { .. } => {
                "has another --initial-cluster or --initial-cluster-token".to_owned()
            }
            Contact::Starting => "is still starting".to_owned(),
            Contact::Refused { cause } => format!("and this member cannot connect by TLS: {cause}"),
            Contact::Silent { cause } => format!("does not answer: {cause}"),
            Contact::Unresolved => "has a host name that does not resolve".to_owned(),
        };
        Some(format!("{} {fault}", label(member)))
    };
    let others = initial.members.iter().filter(|member| member.id != initial.member_id);
    let absences: Vec<String> = others.filter_map(absence).collect();
    (!absences.is_empty()).then(|| absences.join("; "))
}

/// Names the other initial member that has to form the cluster. It may fail to reach a member that this one reaches.
pub(super) fn idle_founder(initial: &InitialCluster) -> Option<String> {
    let founder = initial.members.first().filter(|founder| founder.id != initial.member_id)?;
    Some(format!("{} has not formed the cluster yet; its logs say why", label(founder)))
}

fn label(member: &InitialMember) -> String {
    format!("the initial member {} at {}", member.name, member.peer_urls.join(","))
}

/// The reason for a wait.
pub(super) enum Wait {
    /// The wait is a normal step, such as that for `member add`.
    Normal(String),
    /// A person has to act if the wait lasts.
    Fault(String),
}

/// Reports the reasons for waiting to the logs and to the health pages.
#[derive(Default)]
pub(super) struct WaitReporter {
    pub(super) progress: Arc<Progress>,
    began: Option<Instant>,
    logged: String,
    /// The time of the last warning about `logged`.
    warned: Option<Instant>,
}

impl WaitReporter {
    pub(super) fn report(&mut self, wait: Wait) {
        let now = Instant::now();
        let has_lasted = now - *self.began.get_or_insert(now) >= GRACE_TIME;
        let (reason, deserves_warning) = match wait {
            Wait::Normal(reason) => (reason, false),
            Wait::Fault(reason) => (reason, has_lasted),
        };
        let is_news = reason != self.logged;
        if is_news {
            self.progress.set_wait_reason(Some(reason.clone()));
            self.warned = None;
        }
        if deserves_warning && self.warned.is_none_or(|warned| now - warned >= WARNING_INTERVAL) {
            tracing::warn!(reason, "waiting for a cluster");
            self.warned = Some(now);
        } else if is_news {
            tracing::info!(reason, "waiting for a cluster");
        }
        self.logged = reason;
    }
}

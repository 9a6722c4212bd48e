//! Finds the mistakes by which a member would start an empty store, or a cluster of its own.
//!
//! Such a mistake stops a member only while its data directory has no member. A member that has run with the mistake has its
//! data where the mistake put it. If that member were refused, its owner would correct the setting, and get an empty store.

use super::ignored::Request;
use super::settings::Settings;
use super::{Config, ConfigError, MemberConfig, list_faults};

#[derive(Clone, Debug)]
pub(super) struct Mistake {
    /// Names the setting and the remedy.
    text: String,
    stake: Stake,
}

/// The matter that the intended setting decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stake {
    /// The running cluster to join. A restore ignores that setting.
    Join,
    Members,
    DataPlace,
}

/// Returns the mistakes that the settings show. `names_others` tells whether a setting in effect leads to other members.
pub(super) fn find(settings: &Settings, member: &MemberConfig, names_others: bool) -> Vec<Mistake> {
    let mut mistakes = Vec::new();
    for ignored in &settings.ignored {
        let stake = ignored.requests.iter().find_map(|it| stake_of(it, settings, names_others));
        let text = ignored.text.clone();
        mistakes.extend(stake.map(|stake| Mistake { text, stake }));
    }
    let data_flag = if settings.is_default("data-dir") { "name" } else { "data-dir" };
    for (flag, path) in [(data_flag, Some(&member.data_dir)), ("wal-dir", member.wal_dir.as_ref())]
    {
        let Some(path) = path else { continue };
        let Some(fault) = path_fault(&path.to_string_lossy()) else { continue };
        let text = format!("{} gives the directory {path:?}, which {fault}", settings.label(flag));
        mistakes.push(Mistake { text, stake: Stake::DataPlace });
    }
    mistakes
}

/// Returns what an ignored setting would have decided, unless a setting in effect decides that.
fn stake_of(request: &Request, settings: &Settings, names_others: bool) -> Option<Stake> {
    let (Request::Flag(flag, asked) | Request::NearMiss(flag, asked)) = request else {
        return None;
    };
    if flag.name == "config-file" {
        return (!settings.has_file).then_some(Stake::DataPlace);
    }
    if !settings.is_default(flag.name) || asked.as_ref() == Some(&flag.default()) {
        return None;
    }
    // Charts set the token and the peer URL as variables even beside a configuration file. Neither adds a member, and the
    // check of `--initial-cluster` finds a wrong URL. So these two count only if their names are wrong.
    let is_misnamed = matches!(request, Request::NearMiss(..));
    let (stake, matters) = match flag.name {
        "data-dir" | "wal-dir" => (Stake::DataPlace, true),
        "name" => (Stake::DataPlace, settings.is_default("data-dir")),
        "join" => (Stake::Join, !names_others),
        "start-dir" => (Stake::Join, true),
        "initial-cluster-state" => (Stake::Join, !settings.is_set("join")),
        "initial-cluster"
        | "discovery"
        | "discovery-srv"
        | "discovery-endpoints"
        | "discovery-token" => (Stake::Members, !names_others),
        "initial-cluster-token" => (Stake::Members, is_misnamed && !settings.is_set("join")),
        "discovery-srv-name" => (Stake::Members, settings.is_set("discovery-srv")),
        "initial-advertise-peer-urls" => (Stake::Members, is_misnamed),
        _ => return None,
    };
    matters.then_some(stake)
}

/// Returns the sign that a path was written for a shell, or in a file with the line endings of Windows. systemd, Kubernetes,
/// `docker --env-file` and the configuration file all pass a path on as it is.
fn path_fault(path: &str) -> Option<String> {
    if let Some(rest) = path.strip_prefix('~') {
        let home = std::env::var("HOME").ok().filter(|_| rest.is_empty() || rest.starts_with('/'));
        let example = home.map(|home| format!(", such as {home}{rest}")).unwrap_or_default();
        return Some(format!(
            "begins with a `~` that no shell has expanded; write the full path{example}"
        ));
    }
    let fault = if path.contains('\r') {
        "has a carriage return; save the file that sets it with Unix line endings"
    } else if path.contains(char::is_control) || path.trim() != path {
        "has an invisible character; remove it"
    } else if path.starts_with(['"', '\'']) {
        "begins with a quote that no shell has removed; write the path without quotes"
    } else if path.starts_with('$') || path.contains("${") || path.contains("$(") {
        "has a variable that nothing has expanded; write the full path"
    } else {
        return None;
    };
    Some(fault.to_owned())
}

impl Config {
    /// Adds a mistake that only the contents of the data directory show.
    pub fn add_data_place_mistake(&mut self, text: String) {
        self.join.mistakes.push(Mistake { text, stake: Stake::DataPlace });
    }

    /// Refuses the start on a data directory without a member, if that start looks like an accident.
    pub fn check_first_start(&self) -> Result<(), ConfigError> {
        self.refuse(self.join.mistakes.iter().cloned())
    }

    /// Refuses to create a member from a backup, if it would get other peers or another place than its user has meant.
    pub fn check_restore(&self) -> Result<(), ConfigError> {
        self.refuse(
            self.join.mistakes.iter().filter(|mistake| mistake.stake != Stake::Join).cloned(),
        )
    }

    /// Refuses to restore a member that has `--join`, as a host has that was added to its cluster later.
    ///
    /// A restore joins nothing. It would create a cluster of one, which accepts writes beside that of the other hosts.
    pub fn check_restored_members(&self) -> Result<(), ConfigError> {
        // Without `--join`, the member asks only the other initial members.
        let has_join = self.cluster.members.len() == 1 && !self.join.urls.is_empty();
        if !has_join {
            return Ok(());
        }
        Err(ConfigError(format!(
            "a restore creates a new cluster, so it cannot use --join (QUORATE_JOIN). Omit that setting and any \
             --start-dir. Give the same --initial-cluster (ETCD_INITIAL_CLUSTER) as on the other hosts, or \
             --initial-cluster={} for a cluster of one",
            self.cluster.to_flag()
        )))
    }

    fn refuse(&self, mistakes: impl Iterator<Item = Mistake>) -> Result<(), ConfigError> {
        let explain = |Mistake { text, stake }| {
            let harm = match stake {
                Stake::Join | Stake::Members => {
                    "form another cluster than you have meant".to_owned()
                }
                Stake::DataPlace => format!("begin a new store in {:?}", self.member.data_dir),
            };
            format!("refusing to {harm}: {text}")
        };
        let faults: Vec<String> = mistakes.map(explain).collect();
        if faults.is_empty() { Ok(()) } else { Err(ConfigError(list_faults(&faults))) }
    }

    /// Returns the warnings for a member that has its data in spite of a mistake in the data's place.
    pub fn data_place_warnings(&self) -> Vec<String> {
        let warn = |Mistake { text, .. }: &Mistake| {
            format!(
                "this member keeps using its data in {:?}, and would not find that data if you only corrected the \
                 setting: {text}",
                self.member.data_dir
            )
        };
        self.join
            .mistakes
            .iter()
            .filter(|mistake| mistake.stake == Stake::DataPlace)
            .map(warn)
            .collect()
    }
}

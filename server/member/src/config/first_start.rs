//! The settings that matter only while the data directory is empty: the initial members, and how to find them.
//!
//! As in etcd, a member with data starts whatever these settings say. So this module neither refuses a wrong
//! `--initial-cluster` nor uses the network. It leaves a [`FirstStart`], which `cli::discovery` completes if needed.

use std::path::PathBuf;
use std::time::Duration;

use quorate_transport::ClientFiles;

use super::settings::Settings;
use super::{
    Config, ConfigError, InitialCluster, JoinConfig, Members, Url, host_of, parse_members,
};

const LIST: &str = "initial-cluster";
const ADVERTISE: &str = "initial-advertise-peer-urls";
const SRV: &str = "discovery-srv";
const ENDPOINTS: &str = "discovery-endpoints";
const TOKEN: &str = "discovery-token";

/// The work that remains before a member with an empty data directory knows its cluster.
#[derive(Clone, Debug)]
pub struct FirstStart {
    pub source: MemberSource,
    pub advertised: Vec<Url>,
    pub is_new: bool,
}

#[derive(Clone, Debug)]
pub enum MemberSource {
    /// `--initial-cluster` cannot be used.
    Invalid(ConfigError),
    /// `--initial-cluster` lists other URLs than the member advertises. Both must have the same addresses.
    Listed {
        members: Members,
        mismatch: ConfigError,
    },
    Srv(SrvConfig),
    Registry(RegistryConfig),
}

/// The SRV records that list the initial members.
#[derive(Clone, Debug)]
pub struct SrvConfig {
    pub domain: String,
    pub suffix: String,
    /// Whether a certificate of any public CA would be accepted from a peer.
    pub trusts_public_cas: bool,
}

/// The cluster at which the initial members register, by etcd's v3 discovery protocol.
#[derive(Clone, Debug)]
pub struct RegistryConfig {
    pub endpoints: Vec<String>,
    pub files: ClientFiles,
    pub demands_tls: bool,
    pub user: Option<String>,
    pub password: String,
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
}

impl Config {
    /// Sets the initial members, which completes the first start.
    pub fn set_members(&mut self, members: Members) -> Result<(), String> {
        let is_new = self.join.first_start.take().is_some_and(|start| start.is_new);
        if let Some(hosts) = &mut self.listen.tls.peer_hosts {
            let found = members.values().flatten().filter_map(|url| host_of(url.as_str()));
            hosts.extend(found.map(str::to_owned));
        }
        let token = &self.cluster.token;
        self.cluster = InitialCluster::new(&self.member.name, members, is_new, token)?;
        self.join.urls = urls_of_others(&self.cluster);
        Ok(())
    }
}

pub(super) fn read(settings: &Settings, notices: &mut Vec<String>) -> (InitialCluster, JoinConfig) {
    check_combinations(settings, notices);
    let name = settings.text("name");
    let advertised = settings.urls(ADVERTISE).to_vec();
    let join_urls = settings.urls("join");
    let is_new = settings.text("initial-cluster-state") == "new" && join_urls.is_empty();
    let alone = || Members::from([(name.to_owned(), advertised.clone())]);
    let (members, source) = if settings.is_set(SRV) {
        (alone(), Some(MemberSource::Srv(srv(settings))))
    } else if settings.is_set(ENDPOINTS) {
        (alone(), Some(MemberSource::Registry(registry(settings))))
    } else if has_list(settings) {
        match listed(settings) {
            Ok(members) => (members.clone(), mismatch(settings, members, is_new)),
            Err(error) => (alone(), Some(MemberSource::Invalid(error))),
        }
    } else {
        (alone(), None)
    };
    let token = settings.text(if settings.is_set(TOKEN) { TOKEN } else { "initial-cluster-token" });
    let cluster = InitialCluster::new(name, members, is_new && source.is_none(), token)
        .expect("the members include this member");
    let urls = match (&source, join_urls) {
        (Some(_), _) => Vec::new(),
        // etcd asks the other initial members.
        (None, []) => urls_of_others(&cluster),
        (None, urls) => urls.to_vec(),
    };
    let start_dir = settings.is_set("start-dir").then(|| settings.text("start-dir").into());
    let first_start = source.map(|source| FirstStart { source, advertised, is_new });
    let is_alone_by_default = !has_list(settings) && !names_others(settings);
    let join =
        JoinConfig { mistakes: Vec::new(), urls, start_dir, first_start, is_alone_by_default };
    (cluster, join)
}

/// Returns whether a setting leads to other members than this one.
pub(super) fn names_others(settings: &Settings) -> bool {
    let lists_others =
        has_list(settings) && listed(settings).is_ok_and(|members| members.len() > 1);
    lists_others || [SRV, ENDPOINTS, "join"].into_iter().any(|name| settings.is_set(name))
}

/// Returns whether `--initial-cluster` is given. As in etcd, its default follows the name even if it is written out.
fn has_list(settings: &Settings) -> bool {
    let is_discovered = settings.is_set(SRV) || settings.is_set(ENDPOINTS);
    if is_discovered {
        return settings.is_set(LIST) && !settings.text(LIST).is_empty();
    }
    settings.is_set(LIST) || (!settings.is_default(LIST) && !settings.is_set("name"))
}

fn check_combinations(settings: &Settings, notices: &mut Vec<String>) {
    if settings.urls(ADVERTISE).is_empty() {
        settings.refuse(ADVERTISE, "must have at least one URL");
    }
    let is_given =
        |name: &&str| if *name == LIST { has_list(settings) } else { settings.is_set(name) };
    let mut given = ["join", SRV, ENDPOINTS, LIST].into_iter().filter(is_given);
    if let (Some(one), Some(other)) = (given.next(), given.next()) {
        let rule = format!("cannot be used together with {}", settings.label(other));
        settings.refuse(one, &rule);
    }
    for (name, needed) in [("start-dir", "join"), (TOKEN, ENDPOINTS), (ENDPOINTS, TOKEN)] {
        if settings.is_set(name) && !settings.is_set(needed) {
            settings.refuse(name, &format!("needs {}", settings.label(needed)));
        }
    }
    let credentials = ["discovery-cert", "discovery-key", "discovery-cacert", "discovery-user"];
    let unused = credentials.map(|name| (name, ENDPOINTS)).into_iter();
    for (name, needed) in unused.chain([("discovery-srv-name", SRV)]) {
        if settings.is_set(name) && !settings.is_set(needed) {
            let (name, needed) = (settings.label(name), settings.label(needed));
            notices.push(format!("{name} has no effect without {needed}"));
        }
    }
    let tls = ["discovery-cert", "discovery-cacert", "discovery-insecure-transport"];
    if let Some(name) = tls.into_iter().find(|name| settings.is_set(name))
        && settings.text(ENDPOINTS).to_lowercase().contains("http://")
    {
        let rule = format!("needs https:// URLs in {}", settings.label(ENDPOINTS));
        settings.refuse(name, &rule);
    }
}

fn listed(settings: &Settings) -> Result<Members, ConfigError> {
    let members = parse_members(settings.text(LIST))
        .map_err(|why| settings.error(LIST, &format!("is invalid: {why}")))?;
    let name = settings.text("name");
    if !members.contains_key(name) {
        return Err(settings.error(LIST, &format!("has no member named {name:?}")));
    }
    Ok(members)
}

/// Returns the check that remains if the listed URLs of this member are not its advertised URLs.
fn mismatch(settings: &Settings, members: Members, is_new: bool) -> Option<MemberSource> {
    let name = settings.text("name");
    // etcd joins a running cluster by the list alone.
    let needs_no_advertised = !is_new && settings.is_default(ADVERTISE);
    if needs_no_advertised || members[name] == settings.urls(ADVERTISE) {
        return None;
    }
    let rule = format!("must give {name:?} the same URLs as {}", settings.label(ADVERTISE));
    Some(MemberSource::Listed { members, mismatch: settings.error(LIST, &rule) })
}

fn urls_of_others(cluster: &InitialCluster) -> Vec<Url> {
    let others = cluster.members.iter().filter(|member| member.id != cluster.member_id);
    others.flat_map(|member| &member.peer_urls).filter_map(|url| Url::parse(url).ok()).collect()
}

fn srv(settings: &Settings) -> SrvConfig {
    SrvConfig {
        domain: settings.text(SRV).to_owned(),
        suffix: settings.text("discovery-srv-name").to_owned(),
        trusts_public_cas: (settings.is_set("peer-cert-file")
            || super::tls::PEER.is_behind_proxy(settings))
            && !settings.is_set("peer-trusted-ca-file"),
    }
}

fn registry(settings: &Settings) -> RegistryConfig {
    let text = |name| settings.is_set(name).then(|| settings.text(name).to_owned());
    let path = |name| text(name).map(PathBuf::from);
    let endpoints = settings.text(ENDPOINTS).split(',').map(|url| url.trim().to_owned());
    RegistryConfig {
        endpoints: endpoints.collect(),
        files: ClientFiles {
            ca: path("discovery-cacert"),
            cert: path("discovery-cert"),
            key: path("discovery-key"),
            skip_verify: settings.flag("discovery-insecure-skip-tls-verify"),
        },
        demands_tls: !settings.flag("discovery-insecure-transport"),
        user: text("discovery-user"),
        password: settings.text("discovery-password").to_owned(),
        dial_timeout: settings.duration("discovery-dial-timeout"),
        request_timeout: settings.duration("discovery-request-timeout"),
    }
}

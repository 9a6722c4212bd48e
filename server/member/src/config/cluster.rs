//! The initial cluster: its members, and the IDs that follow from their URLs.
//!
//! IDs are computed as in etcd. The ID of a member is the start of the SHA-1 of its sorted peer URLs and the
//! cluster's token. The ID of the cluster is the start of the SHA-1 of all member IDs in ascending order.

use std::collections::BTreeMap;
use std::time::Duration;

use sha1::{Digest, Sha1};

use super::Url;
use super::flags::Flag;
use super::value::Value;

/// The sorted peer URLs of each member, by name.
pub type Members = BTreeMap<String, Vec<Url>>;

/// The members with which a cluster starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// Whether an empty data directory may start this cluster. Otherwise the cluster must exist already.
    pub is_new: bool,
    pub cluster_id: u64,
    /// The ID of this member.
    pub member_id: u64,
    pub token: String,
    /// In ascending order of ID.
    pub members: Vec<InitialMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub id: u64,
    pub name: String,
    /// Sorted.
    pub peer_urls: Vec<String>,
}

impl InitialCluster {
    /// Returns the cluster of `members`, which are peer URLs by name. `name` is the name of this member.
    ///
    /// # Errors
    /// Returns the rest of a sentence that begins with `--initial-cluster`.
    pub(super) fn new(
        name: &str,
        members: Members,
        is_new: bool,
        token: &str,
    ) -> Result<Self, String> {
        let own_urls = members.get(name).ok_or_else(|| format!("has no member named {name:?}"))?;
        let own_id = member_id(own_urls, token);
        let mut members: Vec<InitialMember> = members
            .into_iter()
            .map(|(name, urls)| InitialMember {
                id: member_id(&urls, token),
                name,
                peer_urls: urls.iter().map(ToString::to_string).collect(),
            })
            .collect();
        members.sort_by_key(|member| member.id);
        Ok(Self {
            is_new,
            cluster_id: cluster_id(&members),
            member_id: own_id,
            token: token.to_owned(),
            members,
        })
    }

    pub(crate) fn has_default_token(&self) -> bool {
        Flag::named("initial-cluster-token")
            .is_some_and(|flag| flag.default() == Value::Text(self.token.clone()))
    }

    /// Returns the members in the form of `--initial-cluster`.
    pub fn to_flag(&self) -> String {
        let items = self
            .members
            .iter()
            .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
        items.collect::<Vec<_>>().join(",")
    }
}

/// Reads `name=url,name=url` into the sorted URLs of each name. A member with two URLs has its name twice.
pub fn parse_members(text: &str) -> Result<Members, String> {
    let mut members: Members = BTreeMap::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, url) = item
            .split_once('=')
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| format!("{item:?} does not have the form name=url"))?;
        let url = Url::parse_flag(url)?;
        if members.values().flatten().any(|known| *known == url) {
            return Err(format!("{url} is given twice"));
        }
        members.entry(name.to_owned()).or_default().push(url);
    }
    members.values_mut().for_each(|urls| urls.sort());
    Ok(members)
}

fn member_id(sorted_urls: &[Url], token: &str) -> u64 {
    let mut hash = Sha1::new();
    for url in sorted_urls {
        hash.update(url.as_str());
    }
    hash.update(token);
    first_8_bytes(&hash.finalize())
}

/// Returns the ID of a member that is added to a running cluster. As in etcd, it also depends on the time, so that a
/// member which is removed and added again gets another ID.
pub fn added_member_id(sorted_urls: &[Url], since_epoch: Duration) -> u64 {
    member_id(sorted_urls, &since_epoch.as_nanos().to_string())
}

fn cluster_id(sorted_members: &[InitialMember]) -> u64 {
    let mut hash = Sha1::new();
    for member in sorted_members {
        hash.update(member.id.to_be_bytes());
    }
    first_8_bytes(&hash.finalize())
}

fn first_8_bytes(digest: &[u8]) -> u64 {
    digest.iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, initial: &str) -> Result<InitialCluster, String> {
        InitialCluster::new(name, parse_members(initial)?, true, "etcd-cluster")
    }

    #[test]
    fn ids_are_equal_to_those_of_etcd() {
        // Each line was read from etcd 3.7.3.
        for (initial, cluster_id, member_id) in [
            ("default=http://localhost:2380", 0xcdf8_1819_4e3a_8c32, 0x8e9e_05c5_2164_694d),
            ("default=http://127.0.0.1:23701", 0xb6a7_2ada_6821_3426, 0x6fb0_da9e_2cae_6baa),
        ] {
            let cluster = cluster("default", initial).unwrap();
            assert_eq!((cluster.cluster_id, cluster.member_id), (cluster_id, member_id));
            assert_eq!(cluster.to_flag(), initial);
        }
    }

    #[test]
    fn invalid_clusters_are_refused_with_the_reason() {
        for (initial, expected) in [
            ("http://x:1", "form name=url"),
            ("a=x:1", "no scheme"),
            ("a=http://x:1,b=http://x:1", "given twice"),
            ("b=http://x:1", "no member named \"a\""),
        ] {
            let error = cluster("a", initial).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

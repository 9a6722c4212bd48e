//! Turns the `QuorateQuota` objects of a cluster into its quota file, and the replies of members into their status.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use quorate_proto::insightpb::{PrefixQuota, QuotasResponse};
use sha2::{Digest as _, Sha256};

use crate::api::keys::RESTART;
use crate::api::v1alpha1::{QuorateQuota, QuotaSpec, QuotaStatus};
use crate::cluster::desired::Cluster;
use crate::conditions::{Finding, condition};
use crate::values::bytes;

/// A member refuses a whole file that has a longer prefix. The schema counts characters, not bytes.
const PREFIX_BYTES_MAX: usize = 1024;

/// The reason why not all members enforce a quota.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Unenforced {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// The entry of an object in the file, without usage.
pub(crate) type Entry = Result<PrefixQuota, Unenforced>;

/// The state of one member.
pub(crate) enum QuotaReply {
    Loaded(QuotasResponse),
    /// An older operator has made the pod, which lacks the file.
    NotMounted,
    Silent(String),
}

/// Returns an entry for each object. If two objects have the same prefix, the first one wins.
pub(crate) fn entries(children: &[QuorateQuota]) -> Vec<Entry> {
    let mut owners = BTreeMap::new();
    let entry = |object: &QuorateQuota| {
        let entry = entry_of(&object.spec)?;
        let owner = owners.entry(entry.prefix.clone()).or_insert_with(|| object.name_any());
        if *owner == object.name_any() {
            return Ok(entry);
        }
        let message = format!("the QuorateQuota {owner} has the same prefix; merge both");
        Err(Unenforced { reason: "DuplicatePrefix", message })
    };
    children.iter().map(entry).collect()
}

fn entry_of(QuotaSpec { prefix, limits, warn_only, .. }: &QuotaSpec) -> Entry {
    let invalid = |message: String| Unenforced { reason: "InvalidSpec", message };
    let size = |field: &str, given: &Option<Quantity>, min: u64| {
        let Some(given) = given else { return Ok(None) };
        let message = format!("limits.{field} is out of range; set a size like 1Mi");
        typed_bytes(given).filter(|size| *size >= min).map(Some).ok_or(invalid(message))
    };
    let entry = PrefixQuota {
        prefix: prefix.clone(),
        warn_only: *warn_only,
        keys_limit: limits.keys.and_then(|keys| u64::try_from(keys).ok()),
        live_bytes_limit: size("bytes", &limits.bytes, 0)?,
        written_bytes_per_second_limit: size(
            "writtenBytesPerSecond",
            &limits.written_bytes_per_second,
            1,
        )?,
        ..PrefixQuota::default()
    };
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(invalid(format!("prefix has more than {PREFIX_BYTES_MAX} bytes; shorten it")));
    }
    if limits_of(&entry).iter().all(|(_, limit)| limit.is_none()) {
        return Err(invalid(
            "limits is empty; set keys, bytes or writtenBytesPerSecond".to_owned(),
        ));
    }
    Ok(entry)
}

/// Reads a size as the quota file does: `1GB` is `1G`, and `500m` is `500M`. No limit is meant in thousandths of a
/// byte.
fn typed_bytes(Quantity(text): &Quantity) -> Option<u64> {
    let upper = text.trim_end_matches("/s").replace(' ', "").to_uppercase();
    let quantity = upper.trim_end_matches('B').replace('I', "i");
    // Kubernetes writes only the decimal kilo in lowercase.
    let decimal_kilo = quantity.strip_suffix('K').map(|number| format!("{number}k"));
    bytes(&Quantity(decimal_kilo.unwrap_or(quantity)))
}

/// Returns the limits with their names in the file.
fn limits_of(quota: &PrefixQuota) -> [(&'static str, Option<u64>); 3] {
    [
        ("keys", quota.keys_limit),
        ("bytes", quota.live_bytes_limit),
        ("writtenBytesPerSecond", quota.written_bytes_per_second_limit),
    ]
}

pub(crate) fn file(entries: &[Entry]) -> String {
    let mut text = "quotas:\n".to_owned();
    for entry in entries.iter().flatten() {
        // YAML forbids or folds some characters, and one bad prefix must not spoil the file.
        let escaped = entry.prefix.chars().map(|letter| match letter {
            ' '..='~' if !matches!(letter, '"' | '\\') => letter.to_string(),
            _ => format!("\\U{:08x}", u32::from(letter)),
        });
        let prefix: String = escaped.collect();
        let _ = writeln!(text, "  - prefix: \"{prefix}\"\n    warnOnly: {}", entry.warn_only);
        for (name, limit) in limits_of(entry) {
            text.extend(limit.map(|limit| format!("    {name}: {limit}\n")));
        }
    }
    text
}

/// Returns the version that a member reports for this file.
pub(crate) fn file_version(file: &str) -> String {
    hex::encode(&Sha256::digest(file)[..6])
}

/// Returns the status of an object that no member is asked about.
pub(crate) fn unenforced(object: &QuorateQuota, why: &Unenforced, now: Timestamp) -> QuotaStatus {
    with_condition(object, Finding::no(why.reason, why.message.clone()), now)
}

fn with_condition(object: &QuorateQuota, found: Finding, now: Timestamp) -> QuotaStatus {
    let old = object.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let observed_generation = object.metadata.generation;
    let conditions = vec![condition(old, observed_generation, "Enforced", found, now)];
    QuotaStatus { observed_generation, conditions, ..QuotaStatus::default() }
}

/// Returns the status of an object whose entry is in the file. `replies` has every member, by the name of its pod.
pub(crate) fn status(
    cluster: &Cluster,
    object: &QuorateQuota,
    entry: &PrefixQuota,
    replies: &BTreeMap<String, QuotaReply>,
    now: Timestamp,
) -> QuotaStatus {
    let gaps =
        Vec::from_iter(replies.iter().filter_map(|(pod, reply)| gap(cluster, entry, pod, reply)));
    let is_pattern = entry.prefix.contains(['*', '?']) || entry.prefix.starts_with('^');
    let found = match gaps.first() {
        Some(gap) => Finding::no(gap.reason, gap.message.clone()),
        None if replies.is_empty() => Finding::no("NoMembers", "the cluster hibernates".to_owned()),
        None if is_pattern => Finding::yes(
            if entry.warn_only { "WarnOnly" } else { "AllMembers" },
            "a prefix has no wildcards, so this quota covers only keys that begin with exactly its characters"
                .to_owned(),
        ),
        None if entry.warn_only => Finding::yes("WarnOnly", "all members only warn".to_owned()),
        None => Finding::yes("AllMembers", "all members enforce the limits".to_owned()),
    };
    let counted = replies.values().filter_map(|reply| match reply {
        QuotaReply::Loaded(reply) => Some((reply.header?.revision, find(reply, entry)?)),
        _ => None,
    });
    let newest = counted.max_by_key(|(revision, _)| *revision).map(|(_, usage)| usage);
    QuotaStatus {
        keys: newest.map(|usage| usage.keys.cast_signed()),
        bytes: newest.map(|usage| usage.live_bytes.cast_signed()),
        used: newest.and_then(|usage| used(entry, usage)),
        members: Some(format!("{}/{}", replies.len() - gaps.len(), replies.len())),
        ..with_condition(object, found, now)
    }
}

fn find<'a>(reply: &'a QuotasResponse, entry: &PrefixQuota) -> Option<&'a PrefixQuota> {
    reply.quotas.iter().find(|quota| quota.prefix == entry.prefix)
}

/// Returns why one member does not enforce an entry.
fn gap(
    cluster: &Cluster,
    entry: &PrefixQuota,
    pod: &str,
    reply: &QuotaReply,
) -> Option<Unenforced> {
    let is_current = |loaded: &PrefixQuota| {
        limits_of(loaded) == limits_of(entry) && loaded.warn_only == entry.warn_only
    };
    let (reason, message) = match reply {
        QuotaReply::Loaded(reply) if find(reply, entry).is_some_and(is_current) => return None,
        QuotaReply::Loaded(reply) if !reply.file_error.is_empty() => {
            ("InvalidFile", format!("{pod}: {}", reply.file_error))
        }
        QuotaReply::Loaded(_) => ("Loading", format!("{pod} has not loaded the quota yet")),
        QuotaReply::NotMounted => (
            "NeedsRestart",
            format!(
                "{pod} does not mount the quota file; run `kubectl -n {} annotate qc {} --overwrite {RESTART}=quotas`",
                cluster.namespace, cluster.name
            ),
        ),
        QuotaReply::Silent(why) => ("MemberNotResponding", format!("{pod}: {why}")),
    };
    Some(Unenforced { reason, message })
}

fn used(entry: &PrefixQuota, usage: &PrefixQuota) -> Option<String> {
    let percent = |used: u64, limit: Option<u64>| {
        Some(used.saturating_mul(100).checked_div(limit?).unwrap_or(100))
    };
    let largest = percent(usage.keys, entry.keys_limit)
        .max(percent(usage.live_bytes, entry.live_bytes_limit));
    Some(format!("{}%", largest?))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    fn quota(name: &str, prefix: &str, limits: &Value) -> QuorateQuota {
        let spec = json!({"clusterRef": {"name": "demo"}, "prefix": prefix, "limits": limits});
        QuorateQuota::new(name, serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn bad_object_spoils_no_other_quota() {
        let odd = "null\"\\\n\u{85}\u{7f}é: #";
        let entries = entries(&[
            quota("a", odd, &json!({"keys": 5, "bytes": "1Ki", "writtenBytesPerSecond": 7})),
            quota("b", odd, &json!({"keys": 1})),
            quota("c", "c", &json!({"writtenBytesPerSecond": "0"})),
            quota("d", &"é".repeat(1000), &json!({"keys": 1})),
            quota("e", "e", &json!({})),
        ]);
        let reasons =
            Vec::from_iter(entries.iter().filter_map(|it| Some(it.as_ref().err()?.reason)));
        assert_eq!(reasons, ["DuplicatePrefix", "InvalidSpec", "InvalidSpec", "InvalidSpec"]);
        let only = json!({"prefix": odd, "warnOnly": false, "keys": 5, "bytes": 1024, "writtenBytesPerSecond": 7});
        assert_eq!(
            serde_saphyr::from_str::<Value>(&file(&entries)).unwrap(),
            json!({"quotas": [only]})
        );
    }

    #[test]
    fn sizes_are_read_as_people_type_them() {
        let read = |size: &str| typed_bytes(&Quantity(size.to_owned()));
        for size in ["2Mi", "2MiB/s", "2 mib", "2048Ki", "2097152", "2097152 B"] {
            assert_eq!(read(size), Some(2 << 20), "{size}");
        }
        for size in ["1.5G", "1.5GB", "1500m", "1500000k", "1500000 KB"] {
            assert_eq!(read(size), Some(1_500_000_000), "{size}");
        }
    }

    #[test]
    fn enforced_needs_current_limits_on_every_member() {
        let cluster = validate(&object(), Limits::default());
        let object = quota("a", "a/", &json!({"keys": 10, "bytes": "1k"}));
        let entry = entry_of(&object.spec).unwrap();
        let loaded = |keys_limit| {
            let quotas =
                vec![PrefixQuota { keys: 8, live_bytes: 500, keys_limit, ..entry.clone() }];
            let header = Some(Default::default());
            QuotaReply::Loaded(QuotasResponse { header, quotas, ..Default::default() })
        };
        for (second, expected) in [
            (loaded(Some(10)), ["True", "AllMembers", "2/2"]),
            (loaded(Some(11)), ["False", "Loading", "1/2"]),
            (QuotaReply::NotMounted, ["False", "NeedsRestart", "1/2"]),
            (QuotaReply::Silent(String::new()), ["False", "MemberNotResponding", "1/2"]),
        ] {
            let replies = [("demo-0".to_owned(), loaded(Some(10))), ("demo-1".to_owned(), second)];
            let status = status(&cluster, &object, &entry, &replies.into(), Timestamp::UNIX_EPOCH);
            let enforced = &status.conditions[0];
            assert_eq!([&enforced.status, &enforced.reason, &status.members.unwrap()], expected);
            assert_eq!((status.keys, status.used.as_deref()), (Some(8), Some("80%")));
        }
    }

    #[test]
    fn status_warns_of_a_wildcard() {
        let cluster = validate(&object(), Limits::default());
        for (prefix, warns) in [("shop/*", true), ("shop/", false)] {
            let object = quota("a", prefix, &json!({"keys": 10}));
            let entry = entry_of(&object.spec).unwrap();
            let reply = QuotasResponse { quotas: vec![entry.clone()], ..Default::default() };
            let replies = [("demo-0".to_owned(), QuotaReply::Loaded(reply))].into();
            let status = status(&cluster, &object, &entry, &replies, Timestamp::UNIX_EPOCH);
            assert_eq!(status.conditions[0].reason, "AllMembers");
            assert_eq!(status.conditions[0].message.contains("no wildcards"), warns);
        }
    }
}

//! Turns the spec into settings, and finds its mistakes.
//!
//! The schema refuses most mistakes when the object is applied. This file judges the rest. A mistake becomes a
//! condition instead of an error, so that a person can take it back.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::observed::Id;
use super::plan::Wanted;
use super::security::ports::Ports;
use super::security::settings;
use crate::api::cluster::{ClusterSpec, CompactionMode, Config, PodSettings, QuorateCluster};
use crate::api::{ADOPT_CLAIMS, RECOVER_QUORUM, REPLACE_MEMBER, RESTART, ROTATE_CA};
use crate::pods::OWN_VOLUMES;

/// A cluster as its object describes it.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub spec: ClusterSpec,
    /// Settings of the server as flags.
    pub flags: Vec<String>,
    pub storage_bytes: u64,
    pub wanted: Wanted,
    /// UID of the deleted cluster whose disks this one takes over.
    pub adopts: Option<String>,
    pub mistakes: Vec<String>,
    /// The TLS settings of the next pod.
    pub ports: Ports,
    /// Whether the peer URLs in the member list should have the scheme `https`.
    pub has_https_peers: bool,
}

impl Cluster {
    /// Adds TLS to the result of [`validate`]. Without TLS, the template keeps the hash that version 0.1 gave it.
    pub fn with_ports(mut self, ports: Ports, has_https_peers: bool) -> Self {
        if ports.has_tls() {
            let labels: Vec<_> =
                ports.labels().into_iter().filter(|(_, value)| value.is_some()).collect();
            self.wanted.template = hash(&json!([self.wanted.template, labels]));
        }
        Self { ports, has_https_peers, ..self }
    }
}

/// The server refuses shorter election timeouts.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;

/// Major and minor version.
pub type Version = (u32, u32);

/// The facts about a running cluster that limit its spec.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// Size of the largest claim.
    pub claims_bytes_max: u64,
    /// The lowest version that the members last ran, which is the version of the cluster.
    pub version: Option<Version>,
}

/// Reads the spec and the annotations.
pub fn validate(object: &QuorateCluster, limits: Limits) -> Cluster {
    let spec = &object.spec;
    let mut mistakes = Vec::new();
    let storage_bytes = bytes(&spec.storage.size).unwrap_or_else(|| {
        mistakes.push(format!("storage.size {:?} is not a size like 8Gi", spec.storage.size.0));
        0
    });
    if storage_bytes > 0 && storage_bytes < limits.claims_bytes_max {
        mistakes.push(format!(
            "storage.size {} is less than the {} that the disks have; disks cannot shrink",
            spec.storage.size.0,
            quantity(limits.claims_bytes_max)
        ));
    }
    let tag = spec.pods.image.tag.as_deref().unwrap_or_default();
    mistakes.extend(limits.version.and_then(|cluster| refuse_version(tag, cluster)));
    mistakes.extend(settings::errors(
        &object.name_any(),
        spec,
        object.annotations().get(ROTATE_CA),
    ));
    mistakes.extend(pod_error("", &spec.pods));
    let flags = flags(&spec.config).unwrap_or_else(|mistake| {
        mistakes.push(mistake);
        Vec::new()
    });
    let repair_after = duration(&spec.repair.after).unwrap_or_else(|| {
        mistakes.push(format!("repair.after {:?} is not a time like 10m", spec.repair.after));
        Duration::MAX
    });
    let annotation = |key: &str| object.annotations().get(key).cloned();
    let id = |key: &str, mistakes: &mut Vec<String>| {
        let text = annotation(key)?;
        let parsed = text.parse::<Id>();
        if parsed.is_err() {
            mistakes.push(format!("annotation {key}: {text:?} is not an ID as etcdctl prints it"));
        }
        parsed.ok()
    };
    let replace_member = id(REPLACE_MEMBER, &mut mistakes);
    let recover = id(RECOVER_QUORUM, &mut mistakes);
    let wanted = Wanted {
        replicas: spec.replicas.unsigned_abs(),
        hibernated: spec.hibernated,
        template: template_hash(spec, annotation(RESTART).as_deref()),
        is_refused: !mistakes.is_empty(),
        repairs: spec.repair.enabled,
        repair_after,
        replace_member,
        recover,
    };
    Cluster {
        name: object.name_any(),
        namespace: object.namespace().unwrap_or_default(),
        uid: object.uid().unwrap_or_default(),
        spec: spec.clone(),
        flags,
        storage_bytes,
        wanted,
        adopts: annotation(ADOPT_CLAIMS),
        mistakes,
        ports: Ports::default(),
        has_https_peers: false,
    }
}

/// Returns a validation error that the API server would report without its field, or only when it creates a pod.
pub(crate) fn pod_error(prefix: &str, settings: &PodSettings) -> Option<String> {
    let PodSettings { resources, pod_template, .. } = settings;
    for (field, amounts) in [("requests", &resources.requests), ("limits", &resources.limits)] {
        if let Some((name, Quantity(text))) =
            amounts.iter().flatten().find(|(_, amount)| !is_quantity(amount))
        {
            return Some(format!(
                "{prefix}resources.{field}.{name} {text:?} is not a quantity like 500m, 1G or 1Gi"
            ));
        }
    }
    let own =
        pod_template.volumes.iter().find(|volume| OWN_VOLUMES.contains(&volume.name.as_str()))?;
    Some(format!(
        "{prefix}podTemplate.volumes: the operator uses the name {}; choose another name",
        own.name
    ))
}

fn is_quantity(Quantity(text): &Quantity) -> bool {
    let number = text.trim().trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let units =
        ["", "n", "u", "m", "k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    units.contains(&&text.trim()[number.len()..])
        && number.parse::<f64>().is_ok_and(|number| number >= 0.0)
}

/// Returns why a cluster cannot run the version of a tag.
///
/// The members of a cluster may differ by one minor version. Once all of them run a version, their data may need it.
pub fn refuse_version(tag: &str, cluster: Version) -> Option<String> {
    let (major, minor) = cluster;
    let wanted = version(tag)?;
    if wanted < cluster {
        return Some(format!(
            "image.tag {tag} is older than the version {major}.{minor} of the cluster; set a tag of {major}.{minor}, \
             or restore a backup into a new cluster"
        ));
    }
    let next = minor.saturating_add(1);
    let is_next = wanted == (major, next) || wanted == (major.saturating_add(1), 0);
    (wanted != cluster && !is_next).then(|| {
        format!(
            "image.tag {tag} skips a version, because the cluster has {major}.{minor}; update to {major}.{next} first"
        )
    })
}

/// Reads a tag like `1.2.3` or `v1.2`. Other tags name no version.
pub fn version(tag: &str) -> Option<Version> {
    let mut numbers = tag.strip_prefix('v').unwrap_or(tag).split(['.', '-', '+']);
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn flags(config: &Config) -> Result<Vec<String>, String> {
    let time = |name: &str, text: &str| {
        duration(text).ok_or_else(|| format!("config.{name} {text:?} is not a time like 100ms"))
    };
    let quota = bytes(&config.quota_bytes);
    let quota = quota.filter(|quota| *quota > 0).ok_or_else(|| {
        format!("config.quotaBytes {:?} is not a size like 2Gi", config.quota_bytes.0)
    })?;
    let heartbeat = time("heartbeatInterval", &config.heartbeat_interval)?;
    let election = time("electionTimeout", &config.election_timeout)?;
    if heartbeat.is_zero() || election < heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) {
        return Err(format!(
            "config.electionTimeout must be at least {HEARTBEATS_PER_ELECTION_MIN} times config.heartbeatInterval"
        ));
    }
    let compaction = &config.auto_compaction;
    let (mode, is_valid) = match compaction.mode {
        CompactionMode::Periodic => {
            // A number without a unit counts hours, as in etcd.
            (
                "periodic",
                compaction.retention.parse::<u32>().is_ok()
                    || duration(&compaction.retention).is_some(),
            )
        }
        CompactionMode::Revision => {
            ("revision", compaction.retention.parse::<i64>().is_ok_and(|it| it >= 0))
        }
    };
    if !is_valid {
        return Err(format!(
            "config.autoCompaction.retention {:?} does not fit the mode {mode}",
            compaction.retention
        ));
    }
    let level = json!(config.log_level);
    Ok(vec![
        format!("--quota-backend-bytes={quota}"),
        format!("--auto-compaction-mode={mode}"),
        format!("--auto-compaction-retention={}", compaction.retention),
        format!("--heartbeat-interval={}", heartbeat.as_millis()),
        format!("--election-timeout={}", election.as_millis()),
        format!("--log-level={}", level.as_str().unwrap_or("info")),
    ])
}

/// Hashes everything that a person can set about pods.
///
/// Defaults do not count. So a new version of the operator, which knows more settings and may build other templates,
/// restarts no pod.
fn template_hash(spec: &ClusterSpec, restart: Option<&str>) -> String {
    let set = |pods: &PodSettings, config: &Config, restart| json!([pods, config, restart]);
    let config = Config { snapshot_count: Config::default().snapshot_count, ..spec.config.clone() };
    let mut value = set(&spec.pods, &config, restart);
    remove_defaults(&mut value, &set(&PodSettings::default(), &Config::default(), None));
    hash(&value)
}

pub(crate) fn hash(value: &Value) -> String {
    let hash = Sha256::digest(value.to_string());
    hash.iter().take(5).map(|byte| format!("{byte:02x}")).collect()
}

/// Removes the fields that have their default value, or are empty.
fn remove_defaults(value: &mut Value, default: &Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields.iter_mut() {
                remove_defaults(field, &default[name]);
            }
            fields.retain(|name, field| *field != default[name] && !is_empty(field));
        }
        Value::Array(items) => {
            for (at, item) in items.iter_mut().enumerate() {
                remove_defaults(item, &default[at]);
            }
        }
        _ => {}
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::String(text) => text.is_empty(),
        _ => false,
    }
}

/// Returns the bytes of a quantity like `8Gi`, `1.5G` or `1000`.
pub fn bytes(quantity: &Quantity) -> Option<u64> {
    const UNITS: [(&str, f64); 13] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("Pi", 1_125_899_906_842_624.0),
        ("k", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("P", 1e15),
        ("E", 1e18),
        ("m", 1e-3),
        ("", 1.0),
    ];
    let text = quantity.0.trim();
    let (number, factor) =
        UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)))?;
    let number: f64 = number.parse().ok()?;
    // In binary, 8.3 times a billion is slightly more than 8,300 million.
    let total = (number * factor - 1e-3).ceil();
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the range is checked"
    )]
    (0.0..1e18).contains(&total).then_some(total as u64)
}

/// Writes bytes with the largest unit that divides them.
fn quantity(bytes: u64) -> String {
    let units = ["", "Ki", "Mi", "Gi", "Ti"];
    let (mut number, mut unit) = (bytes, 0);
    while number > 0 && number.is_multiple_of(1024) && unit + 1 < units.len() {
        number /= 1024;
        unit += 1;
    }
    format!("{number}{}", units[unit])
}

pub(crate) fn duration(text: &str) -> Option<Duration> {
    let parsed: kube::core::Duration = text.parse().ok()?;
    (!parsed.is_negative()).then(|| parsed.into())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ResourceRequirements, Toleration};

    use super::*;
    use crate::api::cluster::{LogLevel, TlsMode};

    fn object(change: impl FnOnce(&mut ClusterSpec)) -> QuorateCluster {
        let mut spec: ClusterSpec =
            serde_json::from_value(json!({"replicas": 3, "storage": {"size": "1Gi"}})).unwrap();
        change(&mut spec);
        QuorateCluster::new("demo", spec)
    }

    fn mistakes(change: impl FnOnce(&mut ClusterSpec)) -> String {
        let limits = Limits { claims_bytes_max: 1 << 30, version: Some((1, 2)) };
        validate(&object(change), limits).mistakes.join("; ")
    }

    #[test]
    fn mistakes_name_the_field() {
        assert_eq!(mistakes(|_| ()), "");
        let found = mistakes(|spec| spec.storage.size = Quantity("512Mi".to_owned()));
        assert_eq!(
            found,
            "storage.size 512Mi is less than the 1Gi that the disks have; disks cannot shrink"
        );
        assert!(mistakes(|spec| spec.tls.mode = TlsMode::Secrets).starts_with("tls.mode"));
        assert!(mistakes(|spec| spec.auth.enabled = true).starts_with("auth.enabled"));
        let found = mistakes(|spec| spec.config.heartbeat_interval = "300ms".to_owned());
        assert!(found.starts_with("config.electionTimeout"), "{found}");
        let found = mistakes(|spec| spec.config.auto_compaction.retention = "-1".to_owned());
        assert!(found.starts_with("config.autoCompaction.retention"), "{found}");
        let limit = |text: &str| {
            mistakes(|spec| {
                spec.pods.resources =
                    serde_json::from_value(json!({"limits": {"memory": text}})).unwrap()
            })
        };
        for text in ["1GB", "1 Gi", "1gi", "-1", "", "inf", "0,5"] {
            assert!(limit(text).starts_with("resources.limits.memory"), "{text}");
        }
        assert_eq!(["1G", ".5Gi", "1e9", "100m"].map(limit), [""; 4]);
    }

    #[test]
    fn retention_may_be_a_number() {
        for (mode, retention, flag) in [
            ("periodic", json!("1"), "1"),
            ("periodic", json!(8), "8"),
            ("periodic", json!("1.5h"), "1.5h"),
            ("revision", json!(1000), "1000"),
        ] {
            let config = json!({"autoCompaction": {"mode": mode, "retention": retention}});
            let flags = flags(&serde_json::from_value(config).unwrap()).unwrap();
            assert_eq!(flags[2], format!("--auto-compaction-retention={flag}"));
        }
    }

    #[test]
    fn versions_change_by_one_minor() {
        let refused = |tag: &str| mistakes(|spec| spec.pods.image.tag = Some(tag.to_owned()));
        for tag in ["1.2.0", "1.2.9", "v1.3.0", "1.3.0-rc.1", "2.0.0", "latest", "7", "sha-1.9"] {
            assert_eq!(refused(tag), "", "{tag}");
        }
        for tag in ["1.4.0", "2.1.0", "3.0.0"] {
            assert!(refused(tag).ends_with("update to 1.3 first"), "{tag}: {}", refused(tag));
        }
        for tag in ["1.1.9", "0.9.0"] {
            assert!(refused(tag).contains("is older than the version 1.2"), "{tag}");
        }
    }

    #[test]
    fn only_settings_of_pods_change_the_template() {
        let hash = |change: fn(&mut ClusterSpec)| {
            validate(&object(change), Limits::default()).wanted.template
        };
        let before = hash(|_| ());
        assert_eq!(hash(|spec| spec.replicas = 5), before);
        assert_eq!(hash(|spec| spec.pods.resources = ResourceRequirements::default()), before);
        assert_ne!(hash(|spec| spec.pods.image.tag = Some("2".to_owned())), before);
        assert_eq!(hash(|spec| spec.config.snapshot_count = 7), before);
        assert_ne!(hash(|spec| spec.config.log_level = LogLevel::Debug), before);
        assert_ne!(
            hash(|spec| spec.pods.scheduling.tolerations = vec![Toleration::default()]),
            before
        );
    }

    #[test]
    fn operator_upgrade_restarts_no_member() {
        let cluster =
            validate(&object(|spec| spec.config.log_level = LogLevel::Debug), Limits::default());
        // If this hash changes, the next version of the operator restarts each member.
        assert_eq!(cluster.wanted.template, "ac935afca9");
    }

    #[test]
    fn quantities_are_read_as_kubernetes_does() {
        let cases = [
            ("8Gi", 8 << 30),
            ("1.5G", 1_500_000_000),
            ("17", 17),
            ("8.3G", 8_300_000_000),
            ("1e3", 1000),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(&Quantity(text.to_owned())), Some(expected), "{text}");
        }
        assert_eq!(bytes(&Quantity("8 apples".to_owned())), None);
    }
}

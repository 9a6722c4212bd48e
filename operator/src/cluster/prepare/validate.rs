//! Turns the spec into the desired state, and finds its validation errors.
//!
//! The CRD's schema refuses most invalid specs when a user applies them, and this file checks the rest. A validation
//! error becomes a condition instead of failing the reconcile, so that a user can see it and correct the spec.

use std::time::Duration;

use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::api::keys::{
    ADOPT_CLAIMS, ADOPTED_FROM, RECOVER_QUORUM, REPLACE_MEMBER, RESTART, ROTATE_CA, SEPARATE_COPY,
};
use crate::api::v1alpha1::{
    ClientService, ClusterSpec, CompactionMode, Config, ConfigSwitches, PodSettings, QuorateCluster,
};
use crate::cluster::backend_quota::{QuotaFacts, delivery};
use crate::cluster::children::{Children, granted_bytes};
use crate::cluster::decide::evidence::{self, Running};
use crate::cluster::desired::{BackendQuota, Cluster, DesiredMembers, Ports};
use crate::cluster::observed::Id;
use crate::cluster::secure::settings;
use crate::cluster::sizing;
use crate::cluster::switches;
use crate::pods::pod_error;
use crate::values::{OLDEST_SUPPORTED, Version, duration, hash, too_old, version};

/// The server refuses shorter election timeouts.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;

/// The facts about a running cluster that limit its spec.
#[derive(Clone, Debug, Default)]
pub(crate) struct Limits {
    /// The largest size that the spec has requested and a volume has provided.
    pub(crate) granted_bytes_max: u64,
    /// The size that all bound PVCs have, even if an autoresizer has requested it.
    pub(crate) common_bytes: u64,
    /// The lowest version that the members last ran, which is the version of the cluster.
    pub(crate) version: Option<Version>,
    pub(crate) running: Running,
    /// Whether a supported release has last run on the PVC of each member, whatever its tag was.
    pub(crate) is_supported: bool,
    /// Whether such a release has run under a tag that names an older one.
    pub(crate) has_own_numbers: bool,
    pub(crate) quota: QuotaFacts,
    /// The UIDs of the clusters from which the PVCs were adopted.
    pub(crate) adopted_from: Vec<String>,
}

impl Limits {
    /// Returns the limits that the existing PVCs put on the spec: their size, the version that last ran on them, and
    /// their quota. `uid` is that of the cluster object.
    pub(crate) fn of(children: &Children, uid: &str) -> Self {
        let formers =
            children.claims.iter().filter_map(|claim| claim.annotations().get(ADOPTED_FROM));
        let noted = children.noted_releases().into_values().max();
        // Members refuse a distant peer, so a roll must not skip a release even if the PVCs name no version. That happens
        // with an old image called `latest`, and with the PVCs of the operator 0.1, which noted no tag.
        let old_release = || {
            let running = match children.running {
                Running::AtLeast(lowest) if children.has_data() => Some(lowest),
                _ => None,
            };
            noted.or(running).filter(|release| *release < OLDEST_SUPPORTED)
        };
        Self {
            granted_bytes_max: children.granted_bytes_max(uid),
            common_bytes: children.claims.iter().filter_map(granted_bytes).min().unwrap_or(0),
            version: evidence::cluster_version(children.observed_claims(uid).values())
                .or_else(old_release),
            running: children.running,
            is_supported: children.has_run_supported_release(),
            has_own_numbers: noted >= Some(OLDEST_SUPPORTED),
            quota: QuotaFacts::of(children, uid),
            adopted_from: formers.cloned().collect(),
        }
    }

    /// Returns why the members cannot change to an image tag.
    fn refuse_tag(&self, tag: &str) -> Option<String> {
        let desired = version(tag)?;
        let Some(ran) = self.version else {
            // The members ran a tag such as `latest`, or a digest.
            let leaves_support = self.is_supported && desired < OLDEST_SUPPORTED;
            return (leaves_support && !self.has_own_numbers).then(|| {
                format!(
                    "{}, but the members have run a later one; set a later image.tag, or a tag without a version if \
                     this number is your own",
                    too_old(tag)
                )
            });
        };
        // A release writes only what the release before it reads, as the upgrade tests show. But the operator knows that
        // only of its own release, and it leads no cluster to a release that it does not support. A user's own number does
        // not tell the release, so it may go back by one too. If that is too far, the roll stops at the first pod, which
        // keeps its PVC.
        let (major, minor) = ran;
        let former = (major, minor.saturating_sub(1));
        let may_go_back = former == OLDEST_SUPPORTED || self.has_own_numbers;
        self.running.refuse(tag, if desired < ran && may_go_back { former } else { ran })
    }
}

/// Reads the spec and the annotations.
pub(crate) fn validate(object: &QuorateCluster, limits: Limits) -> Cluster {
    let spec = &object.spec;
    let mut validation_errors = Vec::new();
    let sizes = sizing::choose(object, limits.common_bytes, limits.granted_bytes_max)
        .inspect_err(|error| validation_errors.push(error.clone()))
        .unwrap_or_default();
    let tag = spec.pods.image.tag.as_deref().unwrap_or_default();
    validation_errors.extend(limits.refuse_tag(tag));
    validation_errors.extend(settings::errors(
        &object.name_any(),
        spec,
        object.annotations().get(ROTATE_CA),
    ));
    validation_errors.extend(pod_error("", &spec.pods));
    validation_errors.extend(switches::errors(spec));
    let defaults = object.recorded_defaults().config;
    let Limits { quota, adopted_from, .. } = limits;
    let (quota_bytes, provisional) = quota.choose(object, sizes.storage_bytes);
    let hashed_quota = quota.delivery.hashed_quota(spec, quota_bytes);
    let flag_bytes = quota.next_flag_bytes(object, quota_bytes);
    let flags = flags(&spec.config, flag_bytes).unwrap_or_else(|error| {
        validation_errors.push(error);
        Vec::new()
    });
    let repair_after = duration(&spec.repair.after).unwrap_or_else(|| {
        validation_errors
            .push(format!("repair.after {:?} is not a time like 10m", spec.repair.after));
        Duration::MAX
    });
    let annotation = |key: &str| object.annotations().get(key).cloned();
    let replace_member = annotated_id(object, REPLACE_MEMBER, &mut validation_errors);
    let recover = annotated_id(object, RECOVER_QUORUM, &mut validation_errors);
    let desired = DesiredMembers {
        replicas: spec.replicas.unsigned_abs(),
        hibernated: spec.hibernated,
        template: template_hash(spec, &hashed_quota, defaults, annotation(RESTART).as_deref()),
        is_refused: !validation_errors.is_empty(),
        repairs: spec.repair.enabled,
        repair_after,
        replace_member,
        recover,
        separates: annotation(SEPARATE_COPY).is_some_and(|uid| adopted_from.contains(&uid)),
    };
    Cluster {
        name: object.name_any(),
        namespace: object.namespace().unwrap_or_default(),
        uid: object.uid().unwrap_or_default(),
        spec: spec.clone(),
        flags,
        switches: switches::turned_on(spec, defaults),
        quota: BackendQuota { bytes: quota_bytes, provisional, hashed: hashed_quota },
        sizes,
        desired,
        adopts: annotation(ADOPT_CLAIMS),
        validation_errors,
        ports: Ports::default(),
        has_https_peers: false,
    }
}

/// Reads the ID in an annotation. Any other text there adds a validation error.
fn annotated_id(
    object: &QuorateCluster,
    key: &str,
    validation_errors: &mut Vec<String>,
) -> Option<Id> {
    let text = object.annotations().get(key)?;
    let parsed = text.parse::<Id>();
    if parsed.is_err() {
        validation_errors
            .push(format!("annotation {key}: {text:?} is not an ID as etcdctl prints it"));
    }
    parsed.ok()
}

fn flags(config: &Config, quota_bytes: u64) -> Result<Vec<String>, String> {
    let time = |name: &str, text: &str| {
        duration(text).ok_or_else(|| format!("config.{name} {text:?} is not a time like 100ms"))
    };
    if let Some(explicit) = config.quota_bytes.as_ref().filter(|_| quota_bytes == 0) {
        return Err(format!("config.quotaBytes {:?} is not a size like 2Gi", explicit.0));
    }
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
        format!("{}{quota_bytes}", delivery::FLAG),
        format!("--auto-compaction-mode={mode}"),
        format!("--auto-compaction-retention={}", compaction.retention),
        format!("--heartbeat-interval={}", heartbeat.as_millis()),
        format!("--election-timeout={}", election.as_millis()),
        format!("--log-level={}", level.as_str().unwrap_or("info")),
    ])
}

/// Hashes all pod settings that a user can change.
///
/// The hash ignores default values. So upgrading the operator restarts no pod, although the new version knows more
/// settings and may build other templates. That includes the recorded `defaults` of the switches, which an older
/// operator does not read. It computes the same hash, so a rollback of the operator restarts no pod either,
/// unless the quota has changed without a restart: see [`delivery`].
fn template_hash(
    spec: &ClusterSpec,
    hashed_quota: &str,
    defaults: ConfigSwitches,
    restart: Option<&str>,
) -> String {
    let set = |pods: &PodSettings, config: &Config, restart| json!([pods, config, restart]);
    let config = Config {
        quota_bytes: delivery::as_field(hashed_quota),
        snapshot_count: Config::default().snapshot_count,
        ..spec.config.without(defaults)
    };
    let mut value = set(&spec.pods, &config, restart);
    remove_defaults(&mut value, &set(&PodSettings::default(), &Config::default(), None));
    let drain_s = spec.service.drain_s();
    hash(&if drain_s == ClientService::DRAIN_S_DEFAULT { value } else { json!([value, drain_s]) })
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

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ResourceRequirements, Toleration};

    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

    use super::*;
    use crate::api::v1alpha1::{LogLevel, TlsMode};

    fn object(change: impl FnOnce(&mut ClusterSpec)) -> QuorateCluster {
        let mut spec: ClusterSpec =
            serde_json::from_value(json!({"replicas": 3, "storage": {"size": "1Gi"}})).unwrap();
        change(&mut spec);
        QuorateCluster::new("demo", spec)
    }

    fn validation_errors(change: impl FnOnce(&mut ClusterSpec)) -> String {
        let limits =
            Limits { granted_bytes_max: 1 << 30, version: Some((1, 2)), ..Limits::default() };
        validate(&object(change), limits).validation_errors.join("; ")
    }

    #[test]
    fn mistakes_name_the_field() {
        assert_eq!(validation_errors(|_| ()), "");
        let found = validation_errors(|spec| spec.storage.size = Quantity("512Mi".to_owned()));
        assert_eq!(
            found,
            "storage.size 512Mi is less than the 1Gi that the disks have; disks cannot shrink"
        );
        assert!(validation_errors(|spec| spec.tls.mode = TlsMode::Secrets).starts_with("tls.mode"));
        assert_eq!(validation_errors(|spec| spec.auth.enabled = true), "");
        let found = validation_errors(|spec| {
            spec.auth.enabled = true;
            spec.tls.mode = TlsMode::Disabled;
        });
        assert!(found.starts_with("auth.enabled"), "{found}");
        let found = validation_errors(|spec| spec.config.heartbeat_interval = "300ms".to_owned());
        assert!(found.starts_with("config.electionTimeout"), "{found}");
        let found =
            validation_errors(|spec| spec.config.auto_compaction.retention = "-1".to_owned());
        assert!(found.starts_with("config.autoCompaction.retention"), "{found}");
        let limit = |text: &str| {
            validation_errors(|spec| {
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
            let flags = flags(&serde_json::from_value(config).unwrap(), 1).unwrap();
            assert_eq!(flags[2], format!("--auto-compaction-retention={flag}"));
        }
    }

    #[test]
    fn rollback_goes_only_to_the_last_release() {
        for (tag, ran, is_refused) in [
            ("0.8.0", (0, 9), false),
            ("0.9.0", (0, 9), false),
            ("0.10.0", (0, 9), false),
            ("0.7.0", (0, 9), true),
            ("0.7.0", (0, 8), true),
            ("0.1.0", (0, 2), true),
            // A roll from 0.7 that has not ended can be taken back.
            ("0.7.0", (0, 7), false),
            // This operator cannot know what a later version writes.
            ("0.9.0", (0, 10), true),
        ] {
            let limits = Limits { version: Some(ran), ..Limits::default() };
            assert_eq!(limits.refuse_tag(tag).is_some(), is_refused, "{tag} {ran:?}");
        }
    }

    #[test]
    fn versions_change_by_one_minor() {
        let refused =
            |tag: &str| validation_errors(|spec| spec.pods.image.tag = Some(tag.to_owned()));
        for tag in ["1.2.0", "1.2.9", "v1.3.0", "1.3.0-rc.1", "2.0.0", "latest", "7", "sha-1.9"] {
            assert_eq!(refused(tag), "", "{tag}");
        }
        for tag in ["1.4.0", "2.1.0", "3.0.0"] {
            assert!(refused(tag).contains("update to 1.3 first"), "{tag}: {}", refused(tag));
        }
        for tag in ["1.1.9", "0.9.0"] {
            assert!(refused(tag).contains("is older than 1.2"), "{tag}");
        }
    }

    #[test]
    fn only_settings_of_pods_change_the_template() {
        let hash = |change: fn(&mut ClusterSpec)| {
            validate(&object(change), Limits::default()).desired.template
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
        assert_eq!(cluster.desired.template, "ac935afca9");
    }
}

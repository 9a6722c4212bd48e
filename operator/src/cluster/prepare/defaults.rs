//! Chooses the image and the other defaults of a cluster once, so that an upgrade of the operator restarts no member.
//!
//! The operator stores the choices as annotations of the cluster, because `helm upgrade` refuses to change spec fields
//! that another manager has written. The StatefulSet has a copy, because `kubectl replace` drops annotations, and so
//! does creating the cluster again. One patch records all choices before any other object exists, so a crash of the
//! operator cannot leave a cluster with only some of them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::rollout;
use crate::api::keys::{
    CLUSTER_DOMAIN, COPY, DEFAULTS, IMAGE, MEMBER_ANNOTATION, RESTART, SWITCHES_ANNOTATION,
};
use crate::api::v1alpha1::{
    ClusterSpec, ConfigSwitches, Defaults, Image, QuorateCluster, RecordedDefaults,
};
use crate::cluster::children::Children;
use crate::cluster::desired::CONTAINER;
use crate::cluster::secure::names::subject_name;
use crate::cluster::switches;
use crate::context::{Context, MANAGER};
use crate::values::{OLDEST_SUPPORTED, named_release};

const REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "128Mi")];

/// Every server certificate covers this domain.
const USUAL_DOMAIN: &str = "cluster.local";

/// The DNS domain of the operator's pod, unless it is the usual one.
static OWN_DOMAIN: LazyLock<Option<String>> =
    LazyLock::new(|| unusual_domain(&std::fs::read_to_string("/etc/resolv.conf").ok()?));

type Annotations = BTreeMap<String, String>;

/// Annotates the cluster and its StatefulSet, and returns the cluster with the defaults in its spec.
pub(crate) async fn keep(
    context: &Context,
    mut object: QuorateCluster,
    children: &mut Children,
    has_fixed_user: bool,
) -> kube::Result<QuorateCluster> {
    let name = object.name_any();
    let namespace = object.namespace().unwrap_or_default();
    let params = PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };
    let mut missing = missing_records(&object, children, &context.member_image, has_fixed_user);
    // The request counts as seen only after the cluster has it. After a crash in between, the same value changes nothing.
    let request = rollout::new_request(&object.spec, children);
    let request = request.filter(|time| object.annotations().get(RESTART) != Some(time));
    missing.extend(request.map(|time| (RESTART.to_owned(), time)));
    if !missing.is_empty() {
        let metadata = json!({"uid": object.uid(), "resourceVersion": object.resource_version(), "annotations": missing});
        let api: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
        object = api.patch(&name, &params, &Patch::Merge(json!({"metadata": metadata}))).await?;
    }
    let mut copy = shaping(object.annotations().clone());
    copy.extend([rollout::seen_times(&object.spec, children)]);
    let copy = json!(copy).to_string();
    if let Some(set) =
        children.set.as_mut().filter(|set| set.annotations().get(COPY) != Some(&copy))
    {
        // With the version, the result differs from the observed StatefulSet only by the annotation.
        let patch = json!({"metadata": {"resourceVersion": set.resource_version(), "annotations": {COPY: copy}}});
        let api: Api<StatefulSet> = Api::namespaced(context.client.clone(), &namespace);
        match api.patch(&name, &params, &Patch::Merge(patch)).await {
            Ok(patched) => *set = patched,
            Err(error) => tracing::info!(%error, "the StatefulSet was not annotated"),
        }
    }
    object.spec.pods = object.pod_settings();
    Ok(object)
}

/// Returns the annotations that the cluster lacks. `image` is the operator's own.
fn missing_records(
    object: &QuorateCluster,
    children: &Children,
    image: &Image,
    has_fixed_user: bool,
) -> Annotations {
    let may_return = children.orphaned_set.is_none()
        && children.awaits_adoption(&object.uid().unwrap_or_default());
    let mut missing = if object.annotations().contains_key(IMAGE) || may_return {
        last_restart(children.set.as_ref())
    } else {
        let set = children.set.as_ref().or(children.orphaned_set.as_ref());
        set.and_then(|set| earlier(set, &object.spec)).unwrap_or_else(|| {
            let mut chosen = new(image, has_fixed_user, choose_switches(object, children));
            chosen.extend(OWN_DOMAIN.clone().map(|domain| (CLUSTER_DOMAIN.to_owned(), domain)));
            chosen
        })
    };
    missing.retain(|key, _| !object.annotations().contains_key(key));
    missing
}

/// Chooses the defaults of the switches for a cluster that has neither a record nor a StatefulSet.
///
/// Both switches are on for a new cluster, wherever its data comes from. But a cluster whose PVCs have served a member
/// continues an earlier cluster, whose owner may keep history on purpose. That cluster keeps what the PVCs note beside the
/// member, and no note means "off". A PVC without a member's ID is empty, or has data from a volume snapshot. Such data
/// may only fit its volume with compression, so it counts as new, like a backup.
///
/// An unsupported image ignores the setting of compression. It would take effect in the middle of the upgrade, and a member
/// that has compressed its store could not go back with the others.
fn choose_switches(object: &QuorateCluster, children: &Children) -> ConfigSwitches {
    let notes = |key| children.claims.iter().filter_map(move |claim| claim.annotations().get(key));
    if notes(MEMBER_ANNOTATION).next().is_some() {
        let noted = notes(SWITCHES_ANNOTATION).find_map(|text| serde_json::from_str(text).ok());
        return noted.unwrap_or_default();
    }
    let tag = object.spec.pods.image.tag.as_deref().unwrap_or_default();
    ConfigSwitches { compact_when_full: true, compress: named_release(tag) >= OLDEST_SUPPORTED }
}

/// Returns the restart request with which the pods were created.
///
/// The request is part of the template's hash. Flux removes the annotation again, and without this record the removal
/// would restart the members a second time.
fn last_restart(set: Option<&StatefulSet>) -> Annotations {
    let mut copy = set.and_then(copied).unwrap_or_default();
    copy.retain(|key, _| key == RESTART);
    copy
}

/// Reads the search list that the kubelet gives a pod: `NAMESPACE.svc.DOMAIN svc.DOMAIN DOMAIN`.
fn unusual_domain(resolv_conf: &str) -> Option<String> {
    let search = resolv_conf.lines().find_map(|line| line.strip_prefix("search"))?;
    // The first entry also begins with `svc.` in a namespace of that name.
    let domain = search.split_whitespace().skip(1).find_map(|name| name.strip_prefix("svc."))?;
    subject_name(domain).filter(|domain| domain != USUAL_DOMAIN)
}

/// Adds the names in the cluster's DNS domain to `tls.extraNames`.
pub(crate) fn add_domain(object: &mut QuorateCluster) {
    let desired = object.spec.tls.cluster_domain.as_ref();
    let domain = desired.or(object.annotations().get(CLUSTER_DOMAIN)).cloned();
    let Some(domain) = domain.filter(|domain| domain != USUAL_DOMAIN) else { return };
    let name = object.name_any();
    let namespace = object.namespace().unwrap_or_default();
    let extra = &mut object.spec.tls.extra_names;
    for host in [name.clone(), format!("{name}-peers"), format!("*.{name}-peers")] {
        let host = subject_name(&format!("{host}.{namespace}.svc.{domain}"));
        extra.extend(host.filter(|host| !extra.contains(host)));
    }
}

fn shaping(mut annotations: Annotations) -> Annotations {
    annotations.retain(|key, _| [IMAGE, DEFAULTS, RESTART, CLUSTER_DOMAIN].contains(&key.as_str()));
    annotations
}

fn new(image: &Image, has_fixed_user: bool, config: ConfigSwitches) -> Annotations {
    let requests = REQUESTS.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
    let resources = ResourceRequirements { requests: Some(requests.into()), ..Default::default() };
    let pods = Defaults { resources, fixed_user: (!has_fixed_user).then_some(false) };
    let defaults = RecordedDefaults { pods, config };
    [(IMAGE, json!(image)), (DEFAULTS, json!(defaults))]
        .map(|(key, value)| (key.to_owned(), value.to_string()))
        .into()
}

/// Returns the StatefulSet's copy of the cluster's annotations.
fn copied(set: &StatefulSet) -> Option<Annotations> {
    serde_json::from_str(set.annotations().get(COPY)?).ok().map(shaping)
}

/// Returns the annotations with which a StatefulSet was built.
///
/// A StatefulSet has no copy of them in version 0.1, and between its creation and the next reconcile. Its pod template
/// then reveals the image, and a switch that is on although the spec does not ask for that.
fn earlier(set: &StatefulSet, spec: &ClusterSpec) -> Option<Annotations> {
    if let Some(copy) = copied(set) {
        return Some(copy);
    }
    let container =
        set.spec.template.spec.as_ref()?.containers.iter().find(|it| it.name == CONTAINER)?;
    let pull_policy = serde_json::from_value(json!(container.image_pull_policy)).ok()?;
    let image = Image { pull_policy, ..Image::parse(container.image.as_ref()?)? };
    let mut annotations = Annotations::from([(IMAGE.to_owned(), json!(image).to_string())]);

    let config = switches::defaults_of(container, spec);
    if config != ConfigSwitches::default() {
        let defaults = RecordedDefaults { pods: Defaults::default(), config };
        annotations.insert(DEFAULTS.to_owned(), json!(defaults).to_string());
    }
    Some(annotations)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::api::keys::CLUSTER_UID_LABEL;
    use crate::api::v1alpha1::{Store, Target};
    use crate::backup::job::pod_of;
    use crate::cluster::manifests;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    fn own_image() -> Image {
        let image = json!({"repository": "r:5000/q", "tag": "1", "pullPolicy": "Never", "pullSecrets": [{"name": "pull"}]});
        serde_json::from_value(image).unwrap()
    }

    #[test]
    fn spec_overrides_the_chosen_defaults() {
        let mut object = object();
        object.metadata.annotations = Some(new(&own_image(), false, ConfigSwitches::default()));
        object.spec.pods.image.tag = Some("2".to_owned());
        let chosen = json!(object.pod_settings());
        assert_eq!(chosen["image"]["pullSecrets"], json!([{"name": "pull"}]));
        assert_eq!(chosen["resources"]["requests"]["memory"], "128Mi");
        assert_eq!(chosen["podTemplate"]["fixedUser"], false);
        let own = json!({
            "image": {"repository": "other", "tag": "2", "pullPolicy": "Always"},
            "resources": {"limits": {"memory": "64Mi"}},
            "podTemplate": {"fixedUser": true},
        });
        object.spec.pods = serde_json::from_value(own).unwrap();
        assert_eq!(object.pod_settings(), object.spec.pods);
    }

    #[test]
    fn removed_restart_request_is_restored() {
        let set = manifests::stateful_set(&validate(&object(), Limits::default()), 3, 0);
        let mut set: StatefulSet = serde_json::from_value(set).unwrap();
        assert!(last_restart(Some(&set)).is_empty());
        let copy = json!({IMAGE: "{}", RESTART: "noon"}).to_string();
        set.annotations_mut().insert(COPY.to_owned(), copy);
        assert_eq!(json!(last_restart(Some(&set))), json!({RESTART: "noon"}));
    }

    #[test]
    fn domain_comes_from_the_search_list() {
        for (search, expected) in [
            ("ops.svc.corp.example svc.corp.example corp.example lan", Some("corp.example")),
            ("svc.svc.corp. svc.corp. corp.", Some("corp")),
            ("ops.svc.cluster.local svc.cluster.local cluster.local", None),
            ("lan", None),
        ] {
            let text = format!("nameserver 10.96.0.10\nsearch {search}\noptions ndots:5\n");
            assert_eq!(unusual_domain(&text).as_deref(), expected);
        }
    }

    #[test]
    fn only_a_chosen_domain_adds_names() {
        let names = |chosen: Option<&str>, desired: Option<&str>| {
            let mut object = object();
            object.metadata.namespace = Some("shop".to_owned());
            object.annotations_mut().extend(chosen.map(|it| (CLUSTER_DOMAIN.into(), it.into())));
            object.spec.tls.cluster_domain = desired.map(str::to_owned);
            add_domain(&mut object);
            object.spec.tls.extra_names
        };
        assert_eq!(names(None, None), [""; 0]);
        assert_eq!(names(Some("corp"), Some("cluster.local")), [""; 0]);
        let expected =
            ["demo", "demo-peers", "*.demo-peers"].map(|it| format!("{it}.shop.svc.corp"));
        assert_eq!(names(Some("corp"), None), expected);
        assert_eq!(names(None, Some("corp")), expected);
    }

    #[test]
    fn replaced_old_cluster_keeps_its_settings() {
        let mut before = object();
        let mut replaced = object();
        before.spec.pods.image = Image { pull_secrets: Vec::new(), ..own_image() };
        let set = manifests::stateful_set(&validate(&before, Limits::default()), 3, 0);
        replaced.metadata.annotations =
            earlier(&serde_json::from_value(set).unwrap(), &replaced.spec);
        assert_eq!(replaced.pod_settings(), before.spec.pods);
    }

    /// Returns a cluster with these further fields in its spec, and without annotations.
    fn with_spec(mut spec: Value) -> QuorateCluster {
        spec["storage"] = json!({"size": "1Gi"});
        let mut object = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        object.metadata.uid = Some("own".to_owned());
        object
    }

    /// Returns the cluster as [`keep`] does.
    fn kept(mut object: QuorateCluster, children: &Children) -> QuorateCluster {
        let missing = missing_records(&object, children, &own_image(), true);
        object.annotations_mut().extend(missing);
        object.spec.pods = object.pod_settings();
        object
    }

    fn created(spec: Value) -> QuorateCluster {
        kept(with_spec(spec), &Children::default())
    }

    fn set_of(object: &QuorateCluster) -> StatefulSet {
        let cluster = validate(object, Limits::default());
        serde_json::from_value(manifests::stateful_set(&cluster, 3, 0)).unwrap()
    }

    /// Returns each value that the members get for the variable of `compactWhenFull`.
    fn variable(object: &QuorateCluster) -> Vec<String> {
        let container = set_of(object).spec.template.spec.unwrap().containers.remove(0);
        let env = container.env.unwrap().into_iter();
        env.filter(|variable| variable.name == "QUORATE_COMPACT_WHEN_FULL")
            .filter_map(|variable| variable.value)
            .collect()
    }

    fn template_hash(object: &QuorateCluster) -> String {
        validate(object, Limits::default()).desired.template
    }

    /// Returns the cluster as release 0.7 has created it, which is also all that this release reads of a later record.
    fn of_release_0_7(spec: Value) -> QuorateCluster {
        let mut object = with_spec(spec);
        let defaults = r#"{"resources":{"requests":{"cpu":"100m","memory":"128Mi"}}}"#;
        object.annotations_mut().insert(IMAGE.to_owned(), json!(own_image()).to_string());
        object.annotations_mut().insert(DEFAULTS.to_owned(), defaults.to_owned());
        kept(object, &Children::default())
    }

    #[test]
    fn new_cluster_compacts_when_full_however_it_begins() {
        let backup = json!({"fromBackup": {"backupRef": {"name": "saved"}}});
        let newest = json!({"fromNewest": {"target": {"volumeClaim": {"name": "backups"}}}});
        for (spec, expected) in [
            (json!({}), &["true"][..]),
            (json!({"bootstrap": newest}), &["true"]),
            (json!({"bootstrap": backup}), &["true"]),
            (json!({"bootstrap": backup, "config": {"compactWhenFull": false}}), &[]),
            (json!({"config": {"compactWhenFull": false}}), &[]),
        ] {
            assert_eq!(variable(&created(spec.clone())), expected, "{spec}");
        }
    }

    /// Release 0.8 has recorded "off" for a cluster with `fromBackup`. Users remove that field once the cluster runs.
    #[test]
    fn restored_cluster_of_release_0_8_keeps_its_switches_off() {
        let backup = json!({"bootstrap": {"fromBackup": {"backupRef": {"name": "saved"}}}});
        for spec in [backup, json!({})] {
            let mut object = with_spec(spec);
            object.metadata.annotations = Some(new(&own_image(), true, ConfigSwitches::default()));
            let cluster = validate(&kept(object, &Children::default()), Limits::default());
            assert_eq!(cluster.switches, ConfigSwitches::default());
        }
    }

    #[test]
    fn compression_has_the_same_defaults_and_its_own_field() {
        let compresses = |object: &QuorateCluster| {
            let container = set_of(object).spec.template.spec.unwrap().containers.remove(0);
            container.env.unwrap().iter().any(|variable| variable.name == "QUORATE_COMPRESS")
        };
        let set_to = |is_on: bool| json!({"config": {"compress": is_on}});
        let backup = json!({"bootstrap": {"fromBackup": {"backupRef": {"name": "saved"}}}});
        let old = of_release_0_7(json!({}));
        let new = created(json!({}));
        let off = created(set_to(false));
        assert!(compresses(&new) && compresses(&of_release_0_7(set_to(true))));
        assert!(compresses(&created(backup)) && !compresses(&old) && !compresses(&off));
        assert_eq!(variable(&off), ["true"], "the other switch stays");
        let with_tag = |tag: &str| compresses(&created(json!({"image": {"tag": tag}})));
        assert_eq!(["0.7.0", "0.8.0", "latest"].map(with_tag), [false, true, true]);

        assert_eq!(template_hash(&created(set_to(true))), template_hash(&new));
        assert_ne!(template_hash(&off), template_hash(&new));
        let replaced = Children { set: Some(set_of(&new)), ..Children::default() };
        assert!(compresses(&kept(with_spec(json!({})), &replaced)));
    }

    #[test]
    fn restore_job_compresses_as_its_members_do() {
        let own =
            |value| json!({"podTemplate": {"env": [{"name": switches::COMPRESS, "value": value}]}});
        for (object, expected) in [
            (created(json!({})), Some("true")),
            (created(json!({"config": {"compress": false}})), None),
            (of_release_0_7(json!({})), None),
            (of_release_0_7(own("true")), Some("true")),
            (created(own("false")), Some("false")),
        ] {
            let cluster = validate(&object, Limits::default());
            let target = Target::default();
            let mut job =
                manifests::jobs::restoring(&cluster, &object, Store::plain(&target), "saved.db");
            let container = &pod_of(job.spec.as_mut().unwrap()).containers[0];
            let env = container.env.iter().flatten();
            let found = env.filter(|variable| variable.name == switches::COMPRESS);
            let values: Vec<_> = found.filter_map(|variable| variable.value.as_deref()).collect();
            assert_eq!(values, Vec::from_iter(expected));
        }
    }

    #[test]
    fn only_a_changed_switch_restarts_members() {
        let set_to = |is_on: bool| json!({"config": {"compactWhenFull": is_on}});
        let old = of_release_0_7(json!({}));
        let new = created(json!({}));
        assert!(variable(&old).is_empty());
        assert_eq!(template_hash(&new), template_hash(&old), "a rollback would restart members");

        assert_eq!(template_hash(&of_release_0_7(set_to(false))), template_hash(&old));
        assert_ne!(template_hash(&of_release_0_7(set_to(true))), template_hash(&old));
        assert_eq!(variable(&of_release_0_7(set_to(true))), ["true"]);
        assert_eq!(template_hash(&created(set_to(true))), template_hash(&new));
        assert_ne!(template_hash(&created(set_to(false))), template_hash(&new));
    }

    #[test]
    fn replaced_cluster_keeps_its_switches() {
        for before in [created(json!({})), of_release_0_7(json!({}))] {
            let bare = set_of(&before);
            let mut annotated = bare.clone();
            annotated
                .annotations_mut()
                .insert(COPY.to_owned(), json!(before.annotations()).to_string());
            for children in [
                Children { set: Some(annotated.clone()), ..Children::default() },
                Children { orphaned_set: Some(annotated.clone()), ..Children::default() },
                Children { set: Some(bare.clone()), ..Children::default() },
            ] {
                assert_eq!(variable(&kept(with_spec(json!({})), &children)), variable(&before));
            }
        }
    }

    #[test]
    fn adopted_cluster_has_the_switches_of_its_claims() {
        let children = |made_by: &str, annotations: &Value| {
            let labels = json!({CLUSTER_UID_LABEL: made_by});
            let metadata = json!({"name": "data-demo-0", "uid": "claim", "labels": labels, "annotations": annotations});
            let claim = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            Children { claims: vec![claim], ..Children::default() }
        };
        let switched_on =
            json!({MEMBER_ANNOTATION: "a1", SWITCHES_ANNOTATION: r#"{"compactWhenFull":true}"#});
        for (annotations, compact_when_full, compress) in [
            (json!({MEMBER_ANNOTATION: "a1"}), false, false),
            (switched_on, true, false),
            // No member has served from this PVC, for example because its restore has failed.
            (json!({}), true, true),
        ] {
            let waiting = kept(with_spec(json!({})), &children("deleted", &annotations));
            assert!(!waiting.annotations().contains_key(DEFAULTS));
            let adopted =
                validate(&kept(waiting, &children("own", &annotations)), Limits::default());
            assert_eq!(adopted.switches, ConfigSwitches { compact_when_full, compress });
        }
    }

    #[test]
    fn own_variable_overrides_the_default_but_not_the_field() {
        let own = json!({"env": [{"name": switches::COMPACT_WHEN_FULL, "value": "false"}]});
        let errors = |object| validate(object, Limits::default()).validation_errors;
        let overridden = created(json!({"podTemplate": own}));
        assert_eq!(variable(&overridden), ["false"]);
        assert!(errors(&overridden).is_empty());
        let recorded = validate(&overridden, Limits::default()).switches;
        assert!(
            !recorded.compact_when_full,
            "a cluster that adopts the PVCs would get the setting"
        );
        let both = created(json!({"podTemplate": own, "config": {"compactWhenFull": true}}));
        assert!(errors(&both)[0].starts_with("config.compactWhenFull is set"));
    }
}

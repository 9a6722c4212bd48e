//! Chooses the image and the other defaults of a cluster once, so that an upgrade of the operator restarts no member.
//!
//! The choices are annotations of the cluster: `helm upgrade` refuses to change what others wrote into a spec. The
//! StatefulSet has a copy, because `kubectl replace` drops annotations, and so does creating the cluster again.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::observe::{CONTAINER, Objects};
use crate::api::cluster::{Image, QuorateCluster};
use crate::api::keys::{COPY, DEFAULTS, IMAGE, RESTART};
use crate::api::pods::Defaults;
use crate::context::{Context, MANAGER};

const REQUESTS: [(&str, &str); 2] = [("cpu", "100m"), ("memory", "128Mi")];

type Annotations = BTreeMap<String, String>;

/// Annotates the cluster and its StatefulSet, and returns the cluster with the defaults in its spec.
pub(super) async fn keep(
    context: &Context,
    mut object: QuorateCluster,
    objects: &mut Objects,
    has_fixed_user: bool,
) -> kube::Result<QuorateCluster> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let params = PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };
    let may_return = objects.orphaned_set.is_none()
        && objects.awaits_adoption(&object.uid().unwrap_or_default());
    if !object.annotations().contains_key(IMAGE) && !may_return {
        let earlier = objects.set.as_ref().or(objects.orphaned_set.as_ref()).and_then(earlier);
        let mut missing = earlier.unwrap_or_else(|| new(&context.member_image, has_fixed_user));
        missing.retain(|key, _| !object.annotations().contains_key(key));
        let metadata = json!({"uid": object.uid(), "resourceVersion": object.resource_version(), "annotations": missing});
        let api: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
        object = api.patch(&name, &params, &Patch::Merge(json!({"metadata": metadata}))).await?;
    }
    let copy = json!(shaping(object.annotations().clone())).to_string();
    if let Some(set) = objects.set.as_mut().filter(|set| set.annotations().get(COPY) != Some(&copy))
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

fn shaping(mut annotations: Annotations) -> Annotations {
    annotations.retain(|key, _| [IMAGE, DEFAULTS, RESTART].contains(&key.as_str()));
    annotations
}

fn new(image: &Image, has_fixed_user: bool) -> Annotations {
    let requests = REQUESTS.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
    let resources = ResourceRequirements { requests: Some(requests.into()), ..Default::default() };
    let defaults = Defaults { resources, fixed_user: (!has_fixed_user).then_some(false) };
    [(IMAGE, json!(image)), (DEFAULTS, json!(defaults))]
        .map(|(key, value)| (key.to_owned(), value.to_string()))
        .into()
}

/// Returns the annotations with which a StatefulSet was built. A StatefulSet of version 0.1 reveals only its image.
fn earlier(set: &StatefulSet) -> Option<Annotations> {
    if let Some(copy) = set.annotations().get(COPY).and_then(|copy| serde_json::from_str(copy).ok())
    {
        return Some(shaping(copy));
    }
    let container =
        set.spec.template.spec.as_ref()?.containers.iter().find(|it| it.name == CONTAINER)?;
    let pull_policy = serde_json::from_value(json!(container.image_pull_policy)).ok()?;
    let image = Image { pull_policy, ..Image::parse(container.image.as_ref()?)? };
    Some([(IMAGE.to_owned(), json!(image).to_string())].into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::build::{self, tests::object};
    use crate::cluster::validate::{Limits, validate};

    fn own_image() -> Image {
        let image = json!({"repository": "r:5000/q", "tag": "1", "pullPolicy": "Never", "pullSecrets": [{"name": "pull"}]});
        serde_json::from_value(image).unwrap()
    }

    #[test]
    fn spec_overrides_the_chosen_defaults() {
        let mut object = object();
        object.metadata.annotations = Some(new(&own_image(), false));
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
    fn replaced_old_cluster_keeps_its_settings() {
        let (mut before, mut replaced) = (object(), object());
        before.spec.pods.image = Image { pull_secrets: Vec::new(), ..own_image() };
        let set = build::stateful_set(&validate(&before, Limits::default()), 3);
        replaced.metadata.annotations = earlier(&serde_json::from_value(set).unwrap());
        assert_eq!(replaced.pod_settings(), before.spec.pods);
    }
}

//! Decides whether a change of the quota restarts the members.
//!
//! Each pod template has the quota as a flag, with the value of the time at which the template was built. Unless the image
//! is known to be older than 0.9, the template also mounts the file `backend-quota`, which wins over that flag.
//! A member accepts a quota up to its flag without checking for room, so a raise that still waits stays out of the flag.
//!
//! Members restart when the hash of their settings changes, and since the first release that hash covers the quota. It
//! must stay the same across an upgrade or a rollback of the operator. So the hash still covers a quota, the *hashed*
//! one, but that follows the real quota only while a member depends on the flag:
//!
//! | the members | the hashed quota is |
//! |---|---|
//! | get an image before 0.9, lack the mount, or have responded as an older release | the present quota, so a change restarts them |
//! | all read the file | the one that they already have, so a change restarts no member |
//!
//! A template with the mount names its hashed quota in the annotation [`HASHED_QUOTA`]. No crash can separate that record
//! from the hash, and each pod has a copy, which outlives the StatefulSet.
//!
//! The operator of 0.8 hashes the quota of the spec. If that is the hashed one, it restarts no member, and the file stays as
//! it is. Otherwise it restarts the members with the flag and without the mount.

use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;

use super::rule::FORMER_DEFAULT_BYTES;
use crate::api::keys::{HASHED_QUOTA, QUOTA_BY_FLAG};
use crate::api::v1alpha1::ClusterSpec;
use crate::cluster::children::Children;
use crate::cluster::desired::{CONTAINER, may_read_quota_file};
use crate::values::quantity;

/// The flag that gives a member its quota, up to the value.
pub(crate) const FLAG: &str = "--quota-backend-bytes=";

/// The way in which the present members get their quota. The default describes a cluster without pods and a template.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delivery {
    /// Whether a member, or the next pod, ignores the file or lacks it.
    needs_flag: bool,
    /// The template and then the pods, the newest last, as far as they mount the file.
    mounted: Vec<Mounted>,
}

#[derive(Clone, Debug)]
struct Mounted {
    hashed: String,
    flag_bytes: Option<u64>,
}

impl Mounted {
    fn of(metadata: Option<&ObjectMeta>, spec: Option<&PodSpec>) -> Option<Self> {
        let hashed = metadata?.annotations.as_ref()?.get(HASHED_QUOTA)?.clone();
        Some(Self { hashed, flag_bytes: spec.and_then(flag_bytes) })
    }
}

impl Delivery {
    pub(super) fn of(children: &Children) -> Self {
        let templates = children.set.iter().map(|set| &set.spec.template);
        let mut all = Vec::from_iter(
            templates
                .map(|template| Mounted::of(template.metadata.as_ref(), template.spec.as_ref())),
        );
        let mut pods = Vec::from_iter(&children.pods);
        pods.sort_by_key(|pod| pod.creation_timestamp());
        all.extend(pods.iter().map(|pod| Mounted::of(Some(&pod.metadata), pod.spec.as_ref())));

        // A tag such as `latest` says nothing, so the members' responses count. The PVCs remember them, because the hash
        // must not change back and forth while a member restarts.
        let has_old_member =
            children.claims.iter().any(|claim| claim.annotations().contains_key(QUOTA_BY_FLAG));
        let needs_flag = has_old_member || all.iter().any(Option::is_none);
        Self { needs_flag, mounted: all.into_iter().flatten().collect() }
    }

    /// Returns whether the present members and those of the next template all get their quota from the file.
    pub(super) fn is_by_file(&self, spec: &ClusterSpec) -> bool {
        may_read_quota_file(spec) && !self.needs_flag
    }

    /// Returns the quota that the hash of the next template covers. The hash depends on the text, and not only on the size.
    pub(crate) fn hashed_quota(&self, spec: &ClusterSpec, quota_bytes: u64) -> String {
        let explicit_or = |bytes| match &spec.config.quota_bytes {
            Some(Quantity(text)) => text.clone(),
            None => quantity(bytes),
        };
        if !may_read_quota_file(spec) {
            explicit_or(quota_bytes)
        } else if self.needs_flag {
            self.with_current_flag(explicit_or(quota_bytes), quota_bytes)
        } else if let Some(newest) = self.mounted.last() {
            // A StatefulSet that was created again around running pods could only guess their value, so a pod comes first.
            newest.hashed.clone()
        } else {
            // The operator of 0.8 would compute the same hash.
            explicit_or(FORMER_DEFAULT_BYTES)
        }
    }

    /// Returns the `usual` text of a quota, unless pods with an outdated flag already have that hashed quota.
    ///
    /// For example, a cluster with an old image named `stable` starts with the flag 819Mi and the hashed quota 2Gi. If its
    /// quota becomes 2Gi before a member has responded, the usual text would restart no member. Another text does, and stays
    /// in use so that the hash does not return.
    fn with_current_flag(&self, usual: String, quota_bytes: u64) -> String {
        let other = format!("{quota_bytes} bytes");
        let is_outdated =
            |pod: &Mounted| pod.hashed == usual && pod.flag_bytes != Some(quota_bytes);
        let needs_other = self.mounted.iter().any(|pod| is_outdated(pod) || pod.hashed == other);
        if needs_other { other } else { usual }
    }
}

/// Returns the quota in the flag of a member's pod.
pub(crate) fn flag_bytes(pod: &PodSpec) -> Option<u64> {
    let server = pod.containers.iter().find(|container| container.name == CONTAINER)?;
    server.args.iter().flatten().find_map(|arg| arg.strip_prefix(FLAG)?.parse().ok())
}

/// Returns a hashed quota as the field of `Config`. The hash has always left out the former default.
pub(crate) fn as_field(hashed: &str) -> Option<Quantity> {
    (hashed != quantity(FORMER_DEFAULT_BYTES)).then(|| Quantity(hashed.to_owned()))
}

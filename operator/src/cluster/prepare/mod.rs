//! Turns a stored cluster into the desired state. The two writes that must precede all other work happen here:
//!
//! - `defaults` records the operator's choices for a new cluster, such as its image, because the desired state
//!   depends on them. The same write passes on a restart that `rollout` has found.
//! - `adopt` takes over the objects of a deleted or copied cluster, because the other phases would not see them.

pub(super) mod adopt;
mod defaults;
pub(super) mod rollout;
pub(crate) mod validate;

use kube::ResourceExt as _;

use self::validate::{Limits, validate};
use super::children::Children;
use super::state::Subject;
use crate::api::v1alpha1::QuorateCluster;
use crate::context::Context;

/// Returns the cluster to work on. Returns `None` if an adoption has changed its children, so that they must be read
/// again.
///
/// `has_fixed_user` is the default of `podTemplate.fixedUser` for a new cluster.
pub(crate) async fn prepare(
    context: &Context,
    object: QuorateCluster,
    mut children: Children,
    has_fixed_user: bool,
) -> kube::Result<Option<Subject>> {
    let mut object = defaults::keep(context, object, &mut children, has_fixed_user).await?;
    defaults::add_domain(&mut object);
    adopt::add_request_of_copy(&mut object, &children);
    let cluster = validate(&object, Limits::of(&children, &object.uid().unwrap_or_default()));
    let has_changed = adopt::adopt(&context.client, &cluster, &children).await?;
    Ok((!has_changed).then_some(Subject { object, children, cluster }))
}

//! Applies the objects that cannot affect the quorum. If one change fails, the other changes and any repair go ahead.
//!
//! | file | keeps |
//! |---|---|
//! | `objects` | the Services and other small objects, and the labels and annotations of pods and PVCs |
//! | `sizes` | the requests of the PVCs |
//! | `backend_quota` | the file with the quota of the store |
//! | `relabel` | `spec.commonMetadata` on existing objects, and the `secretMetadata` of users |
//! | `slow_disks`, `departures`, `partitions` | the choice of pods in the client Service |
//! | `forecast` | the Job that tries `bootstrap.fromNewest` while the cluster lives |
//! | `search` | the Jobs that look for backups before a cluster starts empty |
//! | `edits` | the StatefulSet's pod template; this runs right after `prepare` |
//! | `recreate` | nothing in this phase: a dry run tells `decide` whether the StatefulSet can be recreated |

mod backend_quota;
pub(super) mod departures;
pub(super) mod edits;
pub(super) mod forecast;
pub(super) mod objects;
mod partitions;
pub(super) mod recreate;
mod relabel;
mod search;
pub(super) mod sizes;
pub(super) mod slow_disks;

use kube::Client;

use super::secure::Security;
use super::state::{Applied, Observation, Subject};
use crate::pods;

/// Applies the objects, and returns what the status has to say about them.
pub(crate) async fn apply(
    client: &Client,
    subject: &Subject,
    seen: &Observation,
    security: &Security,
) -> Applied {
    let Subject { object, children, cluster } = subject;
    let of_members = Box::pin(async {
        let unlabelled = relabel::relabel(client, cluster, children, security.own_secrets()).await;
        let admits_clients =
            security.admits_clients(cluster) && seen.observed.founding.gate.withheld.is_none();
        let mut failures = objects::apply(client, cluster, children, seen, admits_clients).await;
        failures.extend(backend_quota::deliver(client, cluster, children, seen).await.err());
        failures.extend(unlabelled.failures);
        failures.extend(search::keep(client, subject, &seen.start.searches).await);
        let unresized = sizes::resize(client, cluster, children, &mut failures).await;
        let job_error = || pods::pod_error("jobs.", cluster.spec.jobs.as_ref()?);
        let hint = unresized.first.or_else(job_error).or(unlabelled.refusal);
        let hint = hint.or_else(|| cluster.spec.common_metadata.hint("commonMetadata"));
        (failures, hint, unresized.expansion)
    });
    let of_backups = async {
        let schedules = forecast::read_schedules(client, cluster).await;
        (forecast::keep(client, object, cluster, &schedules).await, schedules.ok())
    };
    let ((failures, hint, refused_expansion), (forecast, schedules)) =
        tokio::join!(of_members, of_backups);
    let is_due = recreate::is_due(client, cluster, children, &seen.observed).await;
    Applied {
        failures,
        is_set_outdated: is_due == Ok(true),
        hint: is_due.err().or(hint),
        refused_expansion,
        forecast,
        schedules,
    }
}

//! Builds `status.requests`, by which a script waits for the request in an annotation.
//!
//! An annotation does not raise `metadata.generation`. So `kubectl wait` cannot tell that a true `Ready` is older than the
//! request, and returns at once. The status therefore repeats the value of a request once its work is done and the cluster
//! is ready. A script waits for its own value, which no older status has.
//!
//! Some annotations vanish before their work is done: the operator removes `recover-quorum`, and Flux removes any. The
//! list of pending requests remembers those.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt as _;

use super::situation::Inputs;
use crate::api::keys::{
    ACCEPT_BOOTSTRAP, ADOPT_CLAIMS, ADOPTED_FROM, CLUSTER_UID_LABEL, RECOVER_QUORUM,
    REPLACE_MEMBER, RESTART, RESTORE, ROTATE_CA, SEPARATE_COPY, START_FROM,
};
use crate::api::v1alpha1::{ClusterStatus, Phase, RequestsStatus, SecurityStatus};
use crate::cluster::decide::gate::WITHHELD;
use crate::cluster::observed::Id;
use crate::cluster::secure::settings::fingerprints;

/// How far the operator has got with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The request is mistyped or outdated, or has failed.
    Void,
    /// The work has not begun, so removing the annotation cancels the request.
    Waiting,
    Running,
    /// The request is complete as soon as the cluster is ready.
    Done,
}

struct Request<'a> {
    value: &'a str,
    /// Whether the previous status has listed this value as pending.
    was_pending: bool,
    inputs: &'a Inputs<'a>,
    old: &'a ClusterStatus,
}

type Rule = fn(&Request) -> Stage;

const RULES: [(&str, Rule); 9] = [
    (RESTART, restart),
    (REPLACE_MEMBER, replacement),
    (RECOVER_QUORUM, recovery),
    (ROTATE_CA, rotation),
    (ADOPT_CLAIMS, adoption),
    (SEPARATE_COPY, adoption),
    (RESTORE, restore),
    (START_FROM, start),
    (ACCEPT_BOOTSTRAP, acceptance),
];

/// Returns the key of an annotation in the status. It lacks the domain, whose dot would need an escape in a JSONPath.
fn short_name(annotation: &str) -> &str {
    annotation.rsplit('/').next().unwrap_or(annotation)
}

/// Returns whether `replace-member` names a member whose replacement is complete. After a restore, the cluster no longer
/// knows that member, although its ID is not mistyped.
pub(super) fn is_replacement_complete(old: &ClusterStatus, id: Option<Id>) -> bool {
    let completed = old.requests.completed.get(short_name(REPLACE_MEMBER));
    id.is_some() && completed.and_then(|value| value.parse().ok()) == id
}

/// `conditions` are those of the new status.
pub(super) fn next(
    inputs: &Inputs,
    old: &ClusterStatus,
    conditions: &[Condition],
) -> RequestsStatus {
    let is_ready = conditions.iter().any(|found| found.type_ == "Ready" && found.status == "True");
    let mut completed = old.requests.completed.clone();
    // A recovery that proved needless leaves the cluster its ID. The next loss of the quorum needs the same value again.
    let observed = &inputs.seen.observed;
    completed.retain(|name, value| {
        let may_repeat =
            name == short_name(RECOVER_QUORUM) && value.parse().ok() == observed.cluster_id;
        !may_repeat || observed.has_quorum
    });

    let mut new = RequestsStatus { completed, ..RequestsStatus::default() };
    for (annotation, rule) in RULES {
        let name = short_name(annotation);
        let annotated = inputs.subject.object.annotations().get(annotation);
        let pending = old.requests.pending.get(name);
        let Some(value) = annotated.or(pending) else { continue };
        if new.completed.get(name) == Some(value) {
            continue;
        }
        let stage = rule(&Request { value, was_pending: pending == Some(value), inputs, old });
        if stage == Stage::Void || (stage == Stage::Waiting && annotated.is_none()) {
            continue;
        }
        // A script may use the earlier value again, and must then wait for the new work.
        new.completed.remove(name);
        let is_complete = stage == Stage::Done && is_ready;
        let list = if is_complete { &mut new.completed } else { &mut new.pending };
        list.insert(name.to_owned(), value.clone());
    }
    new
}

/// The value is part of the template's hash. A paused cluster is ready although its pods are outdated.
fn restart(Request { inputs, .. }: &Request) -> Stage {
    let desired = &inputs.subject.cluster.desired.template;
    let is_done = inputs.seen.observed.pods.values().all(|pod| pod.template == *desired);
    if is_done { Stage::Done } else { Stage::Waiting }
}

fn replacement(Request { value, inputs, .. }: &Request) -> Stage {
    let observed = &inputs.seen.observed;
    match value.parse::<Id>() {
        Err(_) => Stage::Void,
        // Only a confirmed member list tells.
        Ok(_) if !observed.has_quorum => Stage::Running,
        Ok(id) if observed.members.iter().any(|member| member.id == id) => Stage::Waiting,
        Ok(_) if inputs.seen.is_named_member_unknown => Stage::Void,
        Ok(_) => Stage::Done,
    }
}

/// A recovery gives the cluster a new ID. If the old quorum returns first, the request is spent, and done as well.
fn recovery(Request { value, was_pending, inputs, .. }: &Request) -> Stage {
    let observed = &inputs.seen.observed;
    let is_named = value.parse::<Id>().is_ok_and(|id| Some(id) == observed.cluster_id);
    match is_named {
        true if observed.has_quorum => Stage::Done,
        true if observed.recovery.is_some() => Stage::Running,
        true => Stage::Waiting,
        false if *was_pending => Stage::Done,
        false => Stage::Void,
    }
}

/// The reconcile that finds the request also replaces the CA, so only the previous status has the named fingerprint.
fn rotation(Request { value, was_pending, inputs, old }: &Request) -> Stage {
    let named = fingerprints(Some(&(*value).to_owned()));
    let has_named_ca = |security: &SecurityStatus| {
        security.peer_ca.iter().chain(&security.client_ca).any(|ca| named.contains(ca))
    };
    match &inputs.security {
        security if has_named_ca(security) => Stage::Waiting,
        _ if !was_pending && !has_named_ca(&old.security) => Stage::Void,
        security if security.rotation.is_some() => Stage::Running,
        _ => Stage::Done,
    }
}

/// A copy is not ready before it is independent, so the same rule serves for both annotations.
fn adoption(Request { value, inputs, .. }: &Request) -> Stage {
    let claims = || inputs.subject.children.claims.iter();
    let is_named = |uid: Option<&String>| uid.is_some_and(|uid| uid == value);
    if claims().any(|claim| is_named(claim.annotations().get(ADOPTED_FROM))) {
        return Stage::Done;
    }
    let is_left = claims().any(|claim| is_named(claim.labels().get(CLUSTER_UID_LABEL)));
    if is_left && *value != inputs.subject.cluster.uid { Stage::Waiting } else { Stage::Void }
}

fn restore(Request { value, inputs, .. }: &Request) -> Stage {
    let status = inputs.choice.restore.as_ref().filter(|status| status.request == *value);
    match status.map(|status| status.phase) {
        Some(Phase::Complete) => Stage::Done,
        Some(phase) if !phase.is_final() => Stage::Running,
        _ => Stage::Void,
    }
}

/// The choice has no effect on a cluster that has formed before it, unless that cluster is withheld from its clients.
fn start(Request { value, was_pending, inputs, old }: &Request) -> Stage {
    let uid = value.split_once('/').map(|(uid, _)| uid);
    match inputs.seen.observed.cluster_id {
        _ if uid != Some(&inputs.subject.cluster.uid) => Stage::Void,
        None => Stage::Waiting,
        Some(_) if *was_pending || old.is(WITHHELD) => Stage::Done,
        Some(_) => Stage::Void,
    }
}

fn acceptance(Request { value, inputs, .. }: &Request) -> Stage {
    if *value == inputs.subject.cluster.uid { Stage::Done } else { Stage::Void }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::api::v1alpha1::{QuorateCluster, RestoreStatus};
    use crate::cluster::children::Children;
    use crate::cluster::decide::Choice;
    use crate::cluster::decide::step::{Plan, Step};
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::state::{Applied, Observation, Subject};
    use crate::cluster::status::build;
    use crate::cluster::status::tests::outdated;
    use crate::conditions::Finding;

    /// A ready cluster with the UID `own` and the ID 9, on which a user has set one annotation.
    struct Case {
        annotation: &'static str,
        object: QuorateCluster,
        seen: Observation,
        claim_metadata: serde_json::Value,
        security: SecurityStatus,
        choice: Choice,
    }

    const BUSY: Plan = Plan::Do(Step::OfferTemplate);
    const PENDING: &str = "pending";
    const COMPLETED: &str = "completed";
    const ABSENT: &str = "absent";

    impl Case {
        fn new(annotation: &'static str, value: &str) -> Self {
            let mut object = object();
            object.metadata.uid = Some("own".to_owned());
            object.annotations_mut().insert(annotation.to_owned(), value.to_owned());
            Self {
                annotation,
                object,
                seen: Observation { observed: outdated(), ..Observation::default() },
                claim_metadata: json!({}),
                security: SecurityStatus::default(),
                choice: Choice { plan: Plan::Settled, preparation: None, restore: None },
            }
        }

        /// Makes a change, builds the next status, and returns the list that has the request.
        fn after(&mut self, change: impl FnOnce(&mut Self)) -> &'static str {
            change(self);
            let claim = serde_json::from_value(json!({"metadata": self.claim_metadata})).unwrap();
            let subject = Subject {
                object: self.object.clone(),
                children: Children { claims: vec![claim], ..Children::default() },
                cluster: validate(&self.object, Limits::default()),
            };
            let status = build(&Inputs {
                subject: &subject,
                seen: &self.seen,
                security: self.security.clone(),
                secure: Finding::no("", ""),
                applied: &Applied::default(),
                choice: &self.choice,
                operator: "",
                now: Timestamp::UNIX_EPOCH,
            });
            let RequestsStatus { pending, completed } = &self.object.status.insert(status).requests;
            let name = short_name(self.annotation);
            match (pending.contains_key(name), completed.contains_key(name)) {
                (true, false) => PENDING,
                (false, true) => COMPLETED,
                (false, false) => ABSENT,
                (true, true) => panic!("{name} is in both lists"),
            }
        }

        fn annotate(&mut self, value: &str) {
            self.object.annotations_mut().insert(self.annotation.to_owned(), value.to_owned());
        }

        fn remove_annotation(&mut self) {
            self.object.annotations_mut().remove(self.annotation);
        }

        fn renew_pods(&mut self) {
            let template = validate(&self.object, Limits::default()).desired.template;
            self.seen.observed.pods.values_mut().for_each(|pod| pod.template.clone_from(&template));
        }

        fn replace_member(&mut self) {
            self.seen.observed.members[1].id = Id(7);
            self.seen.observed.reports.get_mut(&1).unwrap().member = Id(7);
        }

        fn message(&self) -> String {
            self.object.status_or_default().conditions.remove(0).message
        }
    }

    #[test]
    fn restart_is_complete_once_all_new_pods_serve() {
        let mut case = Case::new(RESTART, "noon");
        assert_eq!(case.after(|_| ()), PENDING, "a paused cluster is ready with its old pods");
        case.choice.plan = BUSY;
        assert_eq!(case.after(Case::renew_pods), PENDING);
        assert_eq!(case.after(|case| case.choice.plan = Plan::Settled), COMPLETED);
        assert_eq!(case.after(|case| case.seen.observed = outdated()), COMPLETED, "a later roll");
        assert_eq!(case.after(|case| case.annotate("evening")), PENDING);
        assert_eq!(case.after(|case| case.annotate("noon")), PENDING);
    }

    #[test]
    fn replacement_outlasts_its_annotation_once_it_has_begun() {
        let mut cancelled = Case::new(REPLACE_MEMBER, "1");
        assert_eq!(cancelled.after(|_| ()), PENDING);
        assert_eq!(cancelled.after(Case::remove_annotation), ABSENT);

        let mut case = Case::new(REPLACE_MEMBER, "1");
        case.choice.plan = BUSY;
        assert_eq!(case.after(Case::replace_member), PENDING);
        assert_eq!(case.after(Case::remove_annotation), PENDING);
        assert_eq!(case.after(|case| case.choice.plan = Plan::Settled), COMPLETED);
    }

    #[test]
    fn complete_replacement_stays_quiet_after_a_restore() {
        let mut case = Case::new(REPLACE_MEMBER, "1");
        assert_eq!(case.after(Case::replace_member), COMPLETED);
        assert_eq!(case.after(|case| case.seen.is_named_member_unknown = true), COMPLETED);
        assert_eq!(case.message(), "all 3 members serve");
        case.after(|case| case.annotate("bad"));
        assert!(case.message().contains("never had a member bad"), "{}", case.message());
        assert_eq!(case.object.status_or_default().requests.completed["replace-member"], "1");
    }

    #[test]
    fn recovery_is_complete_under_the_new_id() {
        assert_eq!(Case::new(RECOVER_QUORUM, "bad").after(|_| ()), ABSENT);
        let mut case = Case::new(RECOVER_QUORUM, "8");
        case.seen.observed.cluster_id = Some(Id(8));
        assert_eq!(case.after(|case| case.seen.observed.has_quorum = false), PENDING);
        case.choice.plan = BUSY;
        assert_eq!(case.after(|case| case.seen.observed = outdated()), PENDING);
        assert_eq!(case.after(Case::remove_annotation), PENDING);
        assert_eq!(case.after(|case| case.choice.plan = Plan::Settled), COMPLETED);
    }

    #[test]
    fn needless_recovery_does_not_count_for_the_next_one() {
        let mut case = Case::new(RECOVER_QUORUM, "9");
        assert_eq!(case.after(|case| case.choice.plan = BUSY), PENDING);
        case.choice.plan = Plan::Settled;
        assert_eq!(case.after(Case::remove_annotation), COMPLETED);
        assert_eq!(case.after(|case| case.seen.observed.has_quorum = false), ABSENT);
    }

    #[test]
    fn rotation_is_complete_after_its_last_stage() {
        let (old, new) = ("a".repeat(64), "b".repeat(64));
        let mut case = Case::new(ROTATE_CA, &"c".repeat(64));
        assert_eq!(case.after(|case| case.security.peer_ca = Some(old.clone())), ABSENT);
        case.annotate(&old);
        case.security.rotation = Some("stage 1".to_owned());
        assert_eq!(case.after(|case| case.security.peer_ca = Some(new)), PENDING);
        assert_eq!(case.after(|_| ()), PENDING);
        assert_eq!(case.after(|case| case.security.rotation = None), COMPLETED);
    }

    #[test]
    fn adoption_is_complete_once_the_claims_serve() {
        for annotation in [ADOPT_CLAIMS, SEPARATE_COPY] {
            let mut case = Case::new(annotation, "former");
            assert_eq!(case.after(|_| ()), ABSENT);
            let left = json!({"labels": {CLUSTER_UID_LABEL: "former"}});
            assert_eq!(case.after(|case| case.claim_metadata = left), PENDING);
            case.claim_metadata = json!({"annotations": {ADOPTED_FROM: "former"}});
            assert_eq!(case.after(|case| case.choice.plan = BUSY), PENDING);
            assert_eq!(case.after(|case| case.choice.plan = Plan::Settled), COMPLETED);
        }
    }

    #[test]
    fn only_a_successful_restore_is_complete() {
        for (request, phase, expected) in [
            ("this", Phase::Restoring, PENDING),
            ("this", Phase::Complete, COMPLETED),
            ("this", Phase::Failed, ABSENT),
            ("earlier", Phase::Complete, ABSENT),
        ] {
            let status = RestoreStatus {
                request: request.to_owned(),
                phase,
                message: String::new(),
                deadline: None,
            };
            let found = Case::new(RESTORE, "this").after(|case| case.choice.restore = Some(status));
            assert_eq!(found, expected, "{request} {phase:?}");
        }
    }

    #[test]
    fn choice_counts_for_a_cluster_that_formed_while_it_was_withheld() {
        let withheld = json!({
            "type": WITHHELD, "status": "True", "reason": "", "message": "", "lastTransitionTime": Timestamp::UNIX_EPOCH,
        });
        let old = serde_json::from_value(json!({"conditions": [withheld]})).unwrap();
        assert_eq!(
            Case::new(START_FROM, "own/empty").after(|case| case.object.status = old),
            COMPLETED
        );
    }

    #[test]
    fn choices_count_only_for_their_own_cluster() {
        assert_eq!(Case::new(ACCEPT_BOOTSTRAP, "own").after(|_| ()), COMPLETED);
        assert_eq!(Case::new(ACCEPT_BOOTSTRAP, "other").after(|_| ()), ABSENT);
        assert_eq!(Case::new(START_FROM, "own/empty").after(|_| ()), ABSENT, "it comes too late");
        for (value, expected) in [("own/empty", [PENDING, COMPLETED]), ("other/empty", [ABSENT; 2])]
        {
            let mut case = Case::new(START_FROM, value);
            let new = case.after(|case| case.seen = Observation::default());
            assert_eq!([new, case.after(|case| case.seen.observed = outdated())], expected);
        }
    }
}

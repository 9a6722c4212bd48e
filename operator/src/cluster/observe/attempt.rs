//! Turns a Job that runs `resume`, for a start, a search or a forecast, into the state of its attempt.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use quorate_proto::jobs::Fault;

use crate::backup::Outcome;
use crate::cluster::decide::bootstrap::AttemptState;
use crate::job_state::End;

pub(crate) fn state_of(job: &Job, outcome: Outcome) -> AttemptState {
    let Outcome { end, message, remark, is_stuck, fault, failure, success, .. } = outcome;
    match end {
        None if is_stuck => AttemptState::Stuck(remark.or(message).unwrap_or_default()),
        None => AttemptState::Running,
        Some(End::Complete) => AttemptState::Succeeded(success.unwrap_or_default()),
        Some(_) => {
            let mut report = failure.unwrap_or_default();
            report.fault = fault.or(Some(Fault::Other));
            report.message = message;
            let conditions = job.status.iter().flat_map(|it| it.conditions.iter().flatten());
            let changes = conditions.filter_map(|condition| condition.last_transition_time.clone());
            let time = changes.chain(job.creation_timestamp()).map(|time| time.0).max();
            AttemptState::Failed(time.unwrap_or(Timestamp::UNIX_EPOCH), report)
        }
    }
}

//! Searches for a shorter history that leads to a difference as well.
//!
//! Each attempt starts both servers on empty stores, brings them to the revision and the compaction at which a part of
//! the history began, and runs that part. The search has three steps:
//!
//! 1. It tries the end of the history, from the last operation to the last 3,000.
//! 2. It leaves out smaller and smaller parts.
//! 3. It leaves out parts of the last transaction.

use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{RequestOp, TxnRequest};

use super::operation::Operation;
use super::run::{ClusterPair, Contest, Difference, Step};

const TIME_MAX: Duration = Duration::from_secs(120);
/// Lengths of the ends to try.
const ENDS: [usize; 6] = [1, 10, 50, 200, 1001, 3000];

/// A short history with the difference at its last operation.
#[derive(Debug)]
pub struct Shrunk {
    pub steps: Vec<Step>,
    pub difference: Difference,
    /// The revision of the stores at the start.
    pub revision: i64,
    /// The compacted revision of the stores at the start, or 0.
    pub compacted: i64,
}

/// Searches for at most two minutes. Returns `None` if no end of the history leads to a difference.
pub async fn shrink(contest: &Contest, steps: &[Step]) -> anyhow::Result<Option<Shrunk>> {
    let deadline = Instant::now() + TIME_MAX;
    let Some(mut best) = shortest_end(contest, steps, deadline).await? else { return Ok(None) };
    let mut parts = 2;
    while best.steps.len() > 1 && parts <= best.steps.len() && Instant::now() < deadline {
        match without_one_part(contest, &best, parts, deadline).await? {
            Some(better) => best = better,
            None => parts *= 2,
        }
        parts = parts.max(2);
    }
    while let Some(better) = with_smaller_last_step(contest, &best, deadline).await? {
        best = better;
    }
    Ok(Some(best))
}

async fn with_smaller_last_step(
    contest: &Contest,
    best: &Shrunk,
    deadline: Instant,
) -> anyhow::Result<Option<Shrunk>> {
    let Some((last, before)) = best.steps.split_last() else { return Ok(None) };
    for operation in smaller(&last.operation) {
        if Instant::now() > deadline {
            break;
        }
        let steps = [before, &[Step { operation, ..last.clone() }]].concat();
        let found = replay(contest, &steps, best.revision, best.compacted).await?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

async fn shortest_end(
    contest: &Contest,
    steps: &[Step],
    deadline: Instant,
) -> anyhow::Result<Option<Shrunk>> {
    for length in ENDS {
        let (start, end) = steps.split_at(steps.len().saturating_sub(length));
        // The end depends on the users and roles of the whole history.
        let auth =
            start.iter().filter(|step| matches!(step.operation.request(), Operation::Auth(_)));
        let part: Vec<Step> = auth.chain(end).cloned().collect();
        let found = replay(contest, &part, end[0].revision, end[0].compacted).await?;
        if found.is_some() || end.len() == steps.len() || Instant::now() > deadline {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Divides the history into parts, and leaves out one after the other until the rest leads to a difference.
async fn without_one_part(
    contest: &Contest,
    best: &Shrunk,
    parts: usize,
    deadline: Instant,
) -> anyhow::Result<Option<Shrunk>> {
    let size = best.steps.len().div_ceil(parts);
    // The last step has the difference, so it stays.
    let removable = best.steps.len() - 1;
    for start in (0..removable).step_by(size) {
        if Instant::now() > deadline {
            break;
        }
        let end = (start + size).min(removable);
        let left: Vec<Step> = [&best.steps[..start], &best.steps[end..]].concat();
        let found = replay(contest, &left, best.revision, best.compacted).await?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

async fn replay(
    contest: &Contest,
    steps: &[Step],
    revision: i64,
    compacted: i64,
) -> anyhow::Result<Option<Shrunk>> {
    let mut pair = ClusterPair::start(contest).await?;
    pair.fill(revision, compacted).await?;
    for (number, step) in steps.iter().enumerate() {
        if let Some(difference) = pair.run(&step.operation, step.member).await? {
            let difference = Difference { number, ..difference };
            let steps = steps[..=number].to_vec();
            return Ok(Some(Shrunk { steps, difference, revision, compacted }));
        }
    }
    Ok(None)
}

/// Returns all transactions with one compare or one operation less. Other operations have no smaller form.
fn smaller(operation: &Operation) -> Vec<Operation> {
    match operation {
        Operation::Txn(txn) => smaller_txns(txn).into_iter().map(Operation::Txn).collect(),
        Operation::As(user, request) => {
            smaller(request).into_iter().map(|one| Operation::As(user, Box::new(one))).collect()
        }
        _ => Vec::new(),
    }
}

fn smaller_txns(txn: &TxnRequest) -> Vec<TxnRequest> {
    let compares = without_each(&txn.compare).map(|compare| TxnRequest { compare, ..txn.clone() });
    let success =
        smaller_branches(&txn.success).map(|success| TxnRequest { success, ..txn.clone() });
    let failure =
        smaller_branches(&txn.failure).map(|failure| TxnRequest { failure, ..txn.clone() });
    success.chain(failure).chain(compares).collect()
}

fn smaller_branches(branch: &[RequestOp]) -> impl Iterator<Item = Vec<RequestOp>> {
    let inner = branch.iter().enumerate().flat_map(move |(index, op)| {
        let txns = match &op.request {
            Some(Request::RequestTxn(txn)) => smaller_txns(txn),
            _ => Vec::new(),
        };
        txns.into_iter().map(move |txn| {
            let mut branch = branch.to_vec();
            branch[index].request = Some(Request::RequestTxn(txn));
            branch
        })
    });
    without_each(branch).chain(inner)
}

fn without_each<T: Clone>(items: &[T]) -> impl Iterator<Item = Vec<T>> {
    (0..items.len()).map(|index| [&items[..index], &items[index + 1..]].concat())
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::Compare;

    use super::*;

    #[test]
    fn each_part_is_left_out_once() {
        let op = |request| RequestOp { request };
        let inner = TxnRequest { success: vec![op(None), op(None)], ..Default::default() };
        let outer = TxnRequest {
            compare: vec![Compare::default()],
            success: vec![op(Some(Request::RequestTxn(inner)))],
            failure: vec![op(None)],
        };
        // Without the inner transaction, each of its operations, the operation of `failure`, and the compare.
        assert_eq!(smaller(&Operation::Txn(outer)).len(), 5);
        assert_eq!(smaller(&Operation::Status(Default::default())).len(), 0);
    }
}

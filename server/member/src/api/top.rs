//! `Insight.Top`: returns this member's summaries of its load. The client merges those of all members.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::insightpb::{
    LoadCounts, LoadLevel, LoadRow, LoadTree, LoadWindow, TopRequest, TopResponse,
};
use tonic::Status;

use super::caller::Caller;
use super::errors::Refusal;
use super::insight::InsightService;
use super::load::LoadTrees;
use crate::load::{Counts, Measure, Row, Summary, Tree, WINDOW_SECONDS_MAX};

const WINDOWS_MAX: usize = 4;

impl InsightService {
    pub(super) async fn top(
        &self,
        caller: &Caller,
        request: TopRequest,
    ) -> Result<TopResponse, Status> {
        let is_valid = |seconds: &u32| (1..=WINDOW_SECONDS_MAX).contains(&u64::from(*seconds));
        let window_seconds = request.window_seconds;
        if window_seconds.len() > WINDOWS_MAX || !window_seconds.iter().all(is_valid) {
            return Err(Status::invalid_argument(format!(
                "top takes at most {WINDOWS_MAX} windows, each of 1 to {WINDOW_SECONDS_MAX} seconds"
            )));
        }
        // Merging five minutes or counting many watchers would delay the other clients of this thread.
        // The permits for reads are no option, because a stalled disk keeps them.
        let turn = Arc::clone(&self.context.load().merging).lock_owned().await;
        let context = self.context.clone();
        let merge = move || {
            let _turn = turn;
            let windows = context.load().windows(context.handle().watches().hub(), &window_seconds);
            windows.iter().map(encode_window).collect()
        };
        let windows = tokio::task::spawn_blocking(merge).await.map_err(|_| Refusal::STOPPED)?;
        // The caller may have lost the role meanwhile.
        self.context.judge(caller, |rights| rights.root())?;
        Ok(TopResponse { header: Some(self.context.current_header()), windows })
    }
}

fn encode_window(trees: &LoadTrees) -> LoadWindow {
    LoadWindow {
        length_ms: u64::try_from(trees.length.as_millis()).unwrap_or(u64::MAX),
        prefixes: Some(encode_tree(&trees.prefixes)),
        clients: Some(encode_tree(&trees.clients)),
    }
}

fn encode_tree(tree: &Tree) -> LoadTree {
    let row = |row: &Row| LoadRow {
        name: Bytes::copy_from_slice(&row.name),
        counts: encode_counts(row.counts),
        missed: encode_counts(row.missed),
    };
    let level = |summary: &Summary| LoadLevel {
        rows: summary.rows().iter().map(row).collect(),
        floor: encode_counts(summary.floor()),
    };
    LoadTree { total: encode_counts(tree.total), levels: tree.levels.iter().map(level).collect() }
}

fn encode_counts(counts: Counts) -> Option<LoadCounts> {
    (!counts.is_zero()).then(|| LoadCounts {
        requests: counts[Measure::Requests],
        read_bytes: counts[Measure::ReadBytes],
        written_bytes: counts[Measure::WrittenBytes],
        watchers: counts[Measure::Watchers],
        events: counts[Measure::Events],
        errors: counts[Measure::Errors],
        slow_requests: counts[Measure::SlowRequests],
    })
}

//! The tasks that use the archive: they upload chunks, take bases, and list what the archive has.

use std::fs::File;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::recorder::Sealed;
use super::state::{Backoff, Context, Part, Source, log};
use crate::backup::archive::{
    ArchiveError, BaseName, Catalog, Identity, Reason, TimelineId, blocking, now_ms,
};
use crate::backup::location::LocalFile;

pub(super) const RETRY_MAX: Duration = Duration::from_secs(5);
/// Each attempt may cost the cluster a whole snapshot.
const BASE_RETRY_MAX: Duration = Duration::from_secs(60);
/// The archiver lists the bases once in this many intervals. It lists all chunks only if the bases have changed.
const INTERVALS_PER_SURVEY: u32 = 12;
const SURVEY_AGE_MAX: Duration = Duration::from_secs(60 * 60);
/// The time in which the archiver normally reaches the revision of a saved snapshot.
const CATCH_UP_MS: i64 = 10 * 60 * 1000;

/// Uploads chunks in their order, so that a kill leaves no hole. Ends when the queue is closed.
pub(super) async fn upload(context: &Context, mut queue: mpsc::Receiver<Sealed>) {
    let (archive, mut announced) = (&context.archive, None);
    while let Some(Sealed { timeline, name, content }) = queue.recv().await {
        let bytes = blocking(move || content.encode(timeline.id, &name)).await;
        let store = async || {
            if announced != Some(timeline) {
                archive.add_timeline(&timeline).await?;
            }
            archive.add_chunk(timeline.id, &name, bytes.clone()).await
        };
        if retry(context, Part::Upload, store).await.is_none() {
            return log(
                "warning: the last revisions are not archived; the next archiver resumes from the archive",
            );
        }
        announced = Some(timeline);
        let mut state = context.state.borrow_mut();
        state.note(timeline, &[name], &[]);
        state.chunk_bytes += bytes.len() as u64;
    }
}

/// Repeats a write until it succeeds. Gives up only when the archiver is stopping.
async fn retry(
    context: &Context,
    part: Part,
    write: impl AsyncFn() -> Result<(), ArchiveError>,
) -> Option<()> {
    let mut backoff = Backoff::up_to(RETRY_MAX);
    loop {
        let is_last = context.is_stopping();
        let Err(error) = write().await else {
            context.succeed(part);
            return Some(());
        };
        context.fail_to_store(part, &error);
        if is_last || context.is_stopping() && part == Part::Base {
            return None;
        }
        backoff.wait(context).await;
    }
}

/// Takes a snapshot whenever no base leads to the newest revision. The session goes on meanwhile.
///
/// `resumed` is the timeline that the archive had at the start. Only a survey shows whether it has a base.
pub(super) async fn take_bases(context: &Context, resumed: Option<TimelineId>) {
    let mut backoff = Backoff::up_to(BASE_RETRY_MAX);
    while !context.is_stopping() {
        tokio::select! {
            () = context.confirmed.notified() => {}
            () = context.stopped() => return,
        }
        let source = {
            let state = context.state.borrow();
            let is_known = |id| state.is_surveyed || Some(id) != resumed;
            let lacks_base = |id| is_known(id) && !state.catalog.reaches_end(id);
            state.source.as_ref().filter(|source| lacks_base(source.timeline.id)).cloned()
        };
        let Some(source) = source else {
            context.succeed(Part::Base);
            continue;
        };
        let timeline = source.timeline;
        let announce = async || {
            context.archive.mark().await?;
            context.archive.add_timeline(&timeline).await
        };
        let taken = tokio::select! {
            taken = async { retry(context, Part::Base, announce).await; download(context, timeline.id).await } => taken,
            () = context.stopped() => return,
        };
        match taken {
            Ok(Some((name, file))) => {
                let store = async || context.archive.add_base(&name, file.path()).await;
                // A signal aborts an upload to a bucket only if it arrives during the upload.
                if !context.is_stopping() && retry(context, Part::Base, store).await.is_some() {
                    log(&format!(
                        "stored a base of revision {} in timeline {}",
                        name.identity.revision, timeline.id
                    ));
                    context.state.borrow_mut().note(timeline, &[], &[name]);
                    backoff.reset();
                    continue;
                }
            }
            Ok(None) => {}
            Err(reason) => {
                let remedy = "check the free space in TMPDIR, and that the archiver's user has the role root";
                context
                    .fail(Part::Base, format!("cannot take a base snapshot: {reason}; {remedy}"));
            }
        }
        backoff.wait(context).await;
    }
}

/// Returns a checked snapshot, or `None` if the cluster has left the timeline.
async fn download(
    context: &Context,
    id: TimelineId,
) -> Result<Option<(BaseName, LocalFile)>, String> {
    let source = context.state.borrow().source.clone();
    let Some(Source { member, timeline, revision }) = source.filter(|it| it.timeline.id == id)
    else {
        return Ok(None);
    };
    let local = LocalFile::unnamed().map_err(|error| error.to_string())?;
    let file = File::create(local.path()).map_err(|error| error.to_string())?;
    let cluster = member.cluster_id().await?;
    let (_, time_ms) = member.snapshot(&file, &mut |_, _| {}).await?;
    let identity = Identity::of_file(local.path(), "the snapshot").await;
    let identity = identity.map_err(|error| error.to_string())?;
    let fits = (cluster, identity.users) == (timeline.cluster, timeline.users);
    let name = BaseName { time_ms, identity, cluster, timeline: id, is_saved: false };
    Ok((fits && identity.revision >= revision).then_some((name, local)))
}

/// Keeps the catalog in the state up to date with the deletions and bases of other processes. Never ends.
pub(super) async fn survey(context: &Context) {
    let mut surveyed: Option<Instant> = None;
    loop {
        let refresh = async {
            let is_fresh = surveyed.is_some_and(|at| at.elapsed() < SURVEY_AGE_MAX);
            if is_fresh
                && is_current(&context.archive.bases().await?, &context.state.borrow().catalog)
            {
                return Ok(());
            }
            context.state.borrow_mut().recent = Catalog::default();
            let mut catalog = context.archive.catalog().await?;
            let mut state = context.state.borrow_mut();
            catalog.merge(&state.recent);
            (state.catalog, state.is_surveyed, surveyed) = (catalog, true, Some(Instant::now()));
            Ok(())
        };
        match refresh.await {
            Ok(()) => context.succeed(Part::Survey),
            Err(error) => context.fail_to_store(Part::Survey, &error),
        }
        sleep(context.interval * INTERVALS_PER_SURVEY).await;
    }
}

fn is_current(bases: &[BaseName], catalog: &Catalog) -> bool {
    // A new snapshot is a range of its own until the chunks have reached it.
    let is_ahead = (catalog.ranges().iter())
        .any(|it| it.timeline.reason == Reason::Saved && now_ms() - it.span.to_ms < CATCH_UP_MS);
    bases == catalog.bases && !is_ahead
}

//! Knows the true states in each stored object, and each object that a fault has hit.
//!
//! The writers report their snapshots to the [`Ledger`], and the model derives the content of each object from that and
//! from the object's name. It calls no reader of the product, so a bug in a reader cannot also hide in the expectation.

use std::cell::Ref;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::MARKER;
use super::cluster::{Cluster, State, Users};
use super::process::Shared;
use super::store::{Condition, Stored};
use crate::archive::{BaseName, Span, TimelineId, time_text};
use crate::location::manifest_of;

/// The snapshot with which a save or a connection of an archiver begins.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Reading {
    pub(super) period: usize,
    pub(super) compacted: i64,
    pub(super) has_quorum: bool,
    /// The writer has listed each object that was stored before this position of the journal.
    pub(super) listed_tick: usize,
    /// The time by the writer's clock.
    pub(super) time_ms: i64,
    pub(super) machine: usize,
    /// Whether the writer is of a release up to 0.4, which stores no order notes.
    pub(super) is_released: bool,
}

impl Reading {
    pub(super) fn of(
        shared: &Shared,
        has_quorum: bool,
        listed_tick: usize,
        machine: usize,
    ) -> Self {
        let (period, compacted) = shared.cluster.borrow().member(has_quorum);
        let time_ms = shared.clocks.borrow().moment(machine).time_ms + 1;
        let is_released = shared.store.release.get().is_some();
        Self { period, compacted, has_quorum, listed_tick, time_ms, machine, is_released }
    }
}

/// The truth about a chunk or a base.
pub(super) struct Content {
    pub(super) path: String,
    pub(super) timeline: TimelineId,
    pub(super) reading: Reading,
    pub(super) cluster: u64,
    pub(super) users: Users,
    /// A base has one state. A chunk begins with the state before its first revision.
    pub(super) states: Vec<Rc<State>>,
    /// Only a chunk has a writer and a span.
    pub(super) writer: Option<u32>,
    pub(super) span: Span,
    /// The location of a link's snapshot.
    pub(super) snapshot: Option<String>,
}

impl Content {
    pub(super) fn last(&self) -> &Rc<State> {
        self.states.last().expect("an object has a state")
    }
}

/// A snapshot that a member has sent to one attempt of a save.
pub(super) struct Download {
    /// The truth about the snapshot, if this attempt's manifest describes it.
    pub(super) file: Rc<Content>,
    /// The attempt's random number, which its link has in its name.
    random: u32,
    bytes: Vec<u8>,
}

impl Download {
    pub(super) fn has(&self, bytes: &[u8]) -> bool {
        self.bytes == bytes
    }

    pub(super) fn is_described_by(&self, manifest: &Stored) -> bool {
        let text = String::from_utf8_lossy(&manifest.bytes);
        let Reading { time_ms, has_quorum, .. } = self.file.reading;
        text.contains(&time_text(time_ms)) && text.contains("without_quorum") != has_quorum
    }

    pub(super) fn is_linked_by(&self, path: &str) -> bool {
        let Reading { time_ms, has_quorum, .. } = self.file.reading;
        let is_own = |timeline: TimelineId| {
            timeline == TimelineId::above(None, timeline.rank().cast_signed(), self.random)
        };
        timeline_of_link(path).is_some_and(is_own)
            && path.starts_with(&format!("bases/{time_ms}-"))
            && path.ends_with(".link") == has_quorum
    }
}

fn timeline_of_link(path: &str) -> Option<TimelineId> {
    let stem = path.strip_suffix(".link").or_else(|| path.strip_suffix(".stale"))?;
    stem.strip_prefix("bases/")?.rsplit_once('-')?.1.parse().ok()
}

#[derive(Default)]
pub(super) struct Ledger {
    timelines: BTreeMap<TimelineId, Reading>,
    writers: BTreeMap<u32, Reading>,
    contents: BTreeMap<String, Rc<Content>>,
    /// The downloads of each save, by the location of its snapshot.
    downloads: BTreeMap<String, Vec<Download>>,
    /// The links before this position of the journal are in `contents`.
    read_tick: usize,
    /// The objects that a fault has removed or made unreadable.
    pub(super) hit: Vec<String>,
    /// The highest revision at which `resume` has started a cluster.
    pub(super) start_revision: i64,
    /// The notes that a fault has removed.
    pub(super) lost_notes: Vec<String>,
    /// The position of the journal at which `resume` has started each cluster.
    pub(super) starts: BTreeMap<u64, usize>,
}

impl Ledger {
    pub(super) fn add_timeline(&mut self, id: TimelineId, reading: Reading) {
        self.timelines.insert(id, reading);
    }

    pub(super) fn add_writer(&mut self, writer: u32, reading: Reading) {
        self.writers.insert(writer, reading);
    }

    pub(super) fn add_base(&mut self, cluster: &Cluster, name: &BaseName, reading: Reading) {
        self.contents
            .insert(name.path(), Rc::new(base(cluster, name.path(), name.timeline, reading)));
    }

    pub(super) fn add_download(
        &mut self,
        cluster: &Cluster,
        location: &str,
        reading: Reading,
        random: u32,
    ) {
        let timeline = TimelineId::above(None, reading.time_ms, random);
        let snapshot = Some(location.to_owned());
        let file = Content { snapshot, ..base(cluster, location.to_owned(), timeline, reading) };
        let bytes = cluster.snapshot(reading.has_quorum);
        let download = Download { file: Rc::new(file), random, bytes };
        self.downloads.entry(location.to_owned()).or_default().push(download);
    }

    pub(super) fn downloads_of(&self, location: &str) -> &[Download] {
        self.downloads.get(location).map_or(&[], Vec::as_slice)
    }

    /// Learns each link that was ever stored, because the copy of a snapshot outlives its link.
    fn read_links(&mut self, cluster: &Cluster, journal: &[(char, String)]) {
        for (_, path) in &journal[std::mem::replace(&mut self.read_tick, journal.len())..] {
            if timeline_of_link(path).is_some() {
                self.content(cluster, path);
            }
        }
    }

    /// Returns the truth about a chunk or a base, also if a merge or retention has stored it.
    fn content(&mut self, cluster: &Cluster, path: &str) -> Option<Rc<Content>> {
        if let Some(known) = self.contents.get(path) {
            return Some(Rc::clone(known));
        }
        let content = match path.split_once('/')? {
            ("chunks", _) => self.chunk(cluster, path),
            ("bases", _) if let Some(timeline) = timeline_of_link(path) => {
                self.link(cluster, path, timeline)
            }
            ("bases", _) => self.copy(cluster, path),
            _ => return None,
        };
        let content = Rc::new(content.expect("each object comes from a known writer"));
        self.contents.insert(path.to_owned(), Rc::clone(&content));
        Some(content)
    }

    fn chunk(&self, cluster: &Cluster, path: &str) -> Option<Content> {
        let fields: Vec<&str> = path.split(['/', '-']).collect();
        let [_, timeline, last, after, _, from_ms, to_ms, writer] = fields[..] else { return None };
        let timeline = timeline.parse().ok()?;
        let writer = u32::from_str_radix(writer, 16).ok()?;
        let reading = *self.writers.get(&writer)?;
        let epoch = cluster.periods[reading.period].epoch;
        let end = cluster.periods.iter().rfind(|period| period.epoch == epoch)?;
        let revisions = after.parse().ok()?..=last.parse().ok()?;
        let states = end.state.history().filter(|state| revisions.contains(&state.revision));
        let mut states: Vec<Rc<State>> = states.cloned().collect();
        states.reverse();
        Some(Content {
            users: cluster.periods[self.timelines.get(&timeline)?.period].users,
            states,
            writer: Some(writer),
            span: Span { from_ms: from_ms.parse().ok()?, to_ms: to_ms.parse().ok()? },
            ..base(cluster, path.to_owned(), timeline, reading)
        })
    }

    fn link(&self, cluster: &Cluster, path: &str, timeline: TimelineId) -> Option<Content> {
        let mut downloads = self.downloads.values().flatten();
        let file = &downloads.find(|download| download.is_linked_by(path))?.file;
        let snapshot = file.snapshot.clone();
        Some(Content { snapshot, ..base(cluster, path.to_owned(), timeline, file.reading) })
    }

    /// A copy has the name of its link, up to the timeline.
    fn copy(&self, cluster: &Cluster, path: &str) -> Option<Content> {
        let (stem, timeline) = path.strip_suffix(".db")?.rsplit_once('-')?;
        let link =
            self.contents.values().find(|it| it.snapshot.is_some() && it.path.starts_with(stem))?;
        Some(base(cluster, path.to_owned(), timeline.parse().ok()?, link.reading))
    }
}

fn base(cluster: &Cluster, path: String, timeline: TimelineId, reading: Reading) -> Content {
    let period = &cluster.periods[reading.period];
    Content {
        path,
        timeline,
        reading,
        cluster: period.id,
        users: period.users,
        states: vec![Rc::clone(&period.state)],
        writer: None,
        span: Span::default(),
        snapshot: None,
    }
}

/// Whether a corrupt link of release 0.2 still looks valid, because it has no checksum and its location is intact. If
/// no snapshot lies at that location, a reader takes it for the link to a deleted snapshot, and never uses the rest.
fn is_valid_without_checksum(link: &Stored, snapshot: Option<&str>) -> bool {
    let is_valid = |it: serde_json::Value| {
        let is_whole = it["size_bytes"].is_u64() && it["sha256"].is_string();
        is_whole && it["location"].as_str() == snapshot && it["crc32c"].is_null()
    };
    link.condition == Condition::Corrupt && serde_json::from_slice(&link.bytes).is_ok_and(is_valid)
}

/// A chunk or a base in the store.
pub(super) struct Object {
    content: Rc<Content>,
    /// A link is intact only together with its snapshot.
    pub(super) is_intact: bool,
    /// Whether the object's timeline lacks its object in `timelines/`.
    pub(super) is_orphan: bool,
    /// Whether the object is a damaged link, which hides that its snapshot is deleted.
    pub(super) is_void: bool,
    pub(super) tick: usize,
}

impl std::ops::Deref for Object {
    type Target = Content;

    fn deref(&self) -> &Content {
        &self.content
    }
}

/// States by their timelines and their IDs. The ID of a link is a timeline, too.
pub(super) type Reach = BTreeSet<(TimelineId, usize)>;

/// The archive at one moment.
pub(super) struct Model<'a> {
    pub(super) shared: &'a Shared,
    pub(super) cluster: Ref<'a, Cluster>,
    /// Ascending by their first revision.
    pub(super) objects: Vec<Object>,
    /// The cluster's snapshots that have a manifest, with or without a link.
    pub(super) files: Vec<Object>,
    pub(super) has_marker: bool,
    /// The states to which intact objects lead by their true history.
    pub(super) restorable: Reach,
}

impl<'a> Model<'a> {
    pub(super) fn of(shared: &'a Shared) -> Self {
        Self::with(shared, |object| object.condition == Condition::Intact)
    }

    /// Returns the archive after a user has brought all offline objects back.
    pub(super) fn thawed(shared: &'a Shared) -> Self {
        Self::with(shared, |object| object.condition != Condition::Corrupt)
    }

    fn with(shared: &'a Shared, is_intact: fn(&Stored) -> bool) -> Self {
        let cluster = shared.cluster.borrow();
        let stored = shared.store.objects.borrow();
        let mut ledger = shared.ledger.borrow_mut();
        ledger.read_links(&cluster, &shared.store.journal.borrow());
        let id_in =
            |path: &String| path.strip_prefix("timelines/")?.split('-').next()?.parse().ok();
        let named: BTreeSet<TimelineId> = stored.keys().filter_map(id_in).collect();

        let mut objects = Vec::new();
        for (path, object) in stored.iter() {
            let Some(content) = ledger.content(&cluster, path) else { continue };
            let data = content.snapshot.as_ref().map_or(Some(object), |it| stored.get(it));
            // Leave out a readable link whose snapshot a user has deleted, as the product does. A damaged link stays,
            // because a reader cannot tell that its snapshot is gone.
            if data.is_some()
                || !is_intact(object)
                    && !is_valid_without_checksum(object, content.snapshot.as_deref())
            {
                objects.push(Object {
                    is_intact: is_intact(object) && data.is_some_and(is_intact),
                    is_orphan: content.snapshot.is_none() && !named.contains(&content.timeline),
                    is_void: data.is_none(),
                    tick: object.tick,
                    content,
                });
            }
        }
        objects.sort_by_key(|object| object.states[0].revision);
        let files = ledger.downloads.iter().filter_map(|(location, downloads)| {
            let file = stored.get(location)?;
            let manifest = stored.get(&manifest_of(location))?;
            let tick = manifest.tick;
            // The manifest of release 0.2 has no time, but its save has only one attempt.
            let described = downloads.iter().find(|download| download.is_described_by(manifest));
            let released = downloads.first().filter(|download| download.file.reading.is_released);
            let download = described.or(released).expect("a manifest describes a download");
            let content = Rc::clone(&download.file);
            Some(Object {
                content,
                is_intact: is_intact(file),
                is_orphan: false,
                is_void: false,
                tick,
            })
        });
        let files = files.collect();
        let has_marker = stored.contains_key(MARKER);
        let mut model =
            Self { shared, cluster, objects, files, has_marker, restorable: Reach::new() };
        model.restorable = model.reach(|state| state.id);
        model
    }

    /// Returns the states to which intact objects lead. Two objects join at states with the same `key`.
    pub(super) fn reach(&self, key: fn(&State) -> usize) -> Reach {
        let usable = || self.objects.iter().filter(|it| it.is_intact && !it.is_orphan);
        let bases = || usable().filter(|it| it.writer.is_none());
        let mut reach: Reach = bases().map(|base| (base.timeline, key(base.last()))).collect();
        let links: Vec<&Object> =
            bases().filter(|it| it.snapshot.is_some() && it.reading.has_quorum).collect();
        for chunk in usable().filter(|it| it.writer.is_some()) {
            let is_start = |state: &Rc<State>| {
                let is_saved = |link: &&Object| {
                    key(link.last()) == key(state)
                        && (link.cluster, link.users) == (chunk.cluster, chunk.users)
                };
                reach.contains(&(chunk.timeline, key(state))) || links.iter().any(is_saved)
            };
            if let Some(start) = chunk.states.iter().position(is_start) {
                reach.extend(chunk.states[start..].iter().map(|it| (chunk.timeline, key(it))));
            }
        }
        reach
    }

    pub(super) fn state(&self, id: usize) -> &Rc<State> {
        &self.cluster.periods[id].state
    }

    pub(super) fn epoch(&self, object: &Object) -> u32 {
        self.cluster.periods[object.reading.period].epoch
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &Object> {
        self.objects.iter().filter(|object| object.writer.is_some())
    }

    pub(super) fn bases(&self) -> impl Iterator<Item = &Object> {
        self.objects.iter().filter(|object| object.writer.is_none())
    }

    /// Returns each base, and the last chunk of each connection in each timeline.
    pub(super) fn ends(&self) -> Vec<&Object> {
        self.ends_among(|_| true)
    }

    pub(super) fn ends_among(&self, is_meant: impl Fn(&&Object) -> bool) -> Vec<&Object> {
        let mut chunks: Vec<&Object> = self.chunks().filter(&is_meant).collect();
        chunks.sort_by_key(|chunk| (chunk.last().revision, chunk.span.to_ms));
        let lasts: BTreeMap<_, _> =
            chunks.into_iter().map(|it| ((it.timeline, it.writer), it)).collect();
        lasts.into_values().chain(self.bases().filter(is_meant)).collect()
    }

    /// Whether an object reaches the snapshot of its writer. An archiver first catches up.
    pub(super) fn is_caught_up(&self, object: &Object) -> bool {
        object.last().revision >= self.state(object.reading.period).revision
    }

    /// Returns the latest period in which the object's writer has seen the cluster begin or have its last state.
    pub(super) fn period_of(&self, object: &Object) -> usize {
        match object.reading.has_quorum && self.is_caught_up(object) {
            true => object.last().id.max(object.reading.period),
            false => object.last().content,
        }
    }

    pub(super) fn is_restorable(&self, object: &Object) -> bool {
        object.is_intact && self.restorable.contains(&(object.timeline, object.last().id))
    }

    /// Returns the journal's position of the first order note that a writer still has.
    pub(super) fn note_tick(&self, writer: u32) -> Option<usize> {
        let stored = self.shared.store.objects.borrow();
        let field = format!("-{writer:08x}-");
        let own = stored
            .iter()
            .filter(|(name, _)| name.starts_with("notes/order-") && name.contains(&field));
        own.map(|(_, note)| note.tick).min()
    }

    /// Whether a fault has removed the last order note of an object's writer, which then looks like a release.
    pub(super) fn has_lost_notes(&self, object: &Object) -> bool {
        let field = match object.writer {
            Some(writer) => format!("-{writer:08x}-"),
            None => format!("-{}", object.reading.time_ms),
        };
        let is_own = |name: &String| name.starts_with("notes/order-") && name.contains(&field);
        let has_note = self.shared.store.objects.borrow().keys().any(is_own);
        !has_note && self.shared.ledger.borrow().lost_notes.iter().any(is_own)
    }

    pub(super) fn has_true_clocks(&self) -> bool {
        self.shared.clocks.borrow().jumps.is_empty()
    }
}

//! Checks that a restore asks a person if, and only if, the newest state comes from no earlier backup.

use std::rc::Rc;

use quorate_logic::mvcc::stored;

use super::cluster::State;
use super::invariants::{UNREFUSED, at_once};
use super::model::{Model, Object};
use super::readers::{self, Restored};
use super::{Violation, World};
use crate::archive::{ArchiveError, Reader, Stretch, Target};

const UNRELATED: &str = "a cluster that began empty does not pass for the newest state";

/// Returns the ID of the empty state with which a history began.
fn root(state: &Rc<State>) -> usize {
    state.history().last().expect("a history has its state").id
}

impl Model<'_> {
    /// Returns the objects with a write that were read from the cluster before its `epoch` began.
    fn before(&self, epoch: u32) -> impl Iterator<Item = &Object> {
        self.objects.iter().filter(move |object| {
            object.reading.has_quorum && self.epoch(object) < epoch && object.last().revision > 1
        })
    }

    /// Whether a base comes from no restorable state of an earlier epoch, or has kept no trace of such a state.
    pub(super) fn lacks_origin(&self, base: &Object) -> bool {
        let earlier = || self.before(self.epoch(base));
        let restorable = earlier().flat_map(|object| {
            let states = object.states.iter();
            states.filter(move |state| self.restorable.contains(&(object.timeline, state.id)))
        });
        let sources = restorable.filter(|it| it.revision > 1 && base.last().descends_from(it));
        let Some(source) = sources.map(|state| state.revision).max() else {
            return earlier().next().is_some();
        };
        let mut rows = base.last().keys.values().filter_map(stored::decode);
        base.reading.compacted > 2 && rows.all(|row| row.numbers.create_revision > source)
    }

    /// Whether the history of a state has a base that lacks an origin.
    fn may_be_unrelated(&self, restored: &Restored) -> bool {
        let periods = self.cluster.periods.iter().filter(|period| restored.is(&period.state));
        let roots: Vec<usize> = periods.map(|period| root(&period.state)).collect();
        let mut own = self.bases().filter(|base| roots.contains(&root(base.last())));
        own.any(|base| base.reading.has_quorum && self.lacks_origin(base))
    }

    /// Whether the cluster has begun empty, and intact objects show that beyond doubt.
    fn is_provably_unrelated(&self, restored: &Restored) -> bool {
        let now = self.cluster.now();
        let earlier: Vec<&Object> = self.before(now.epoch).collect();
        let mut own: Vec<&Object> = self.objects.iter().collect();
        own.retain(|object| object.reading.has_quorum && self.epoch(object) == now.epoch);

        let has_begun_empty = self.cluster.periods[root(&now.state)].epoch == now.epoch;
        let has_all_evidence = self.shared.ledger.borrow().hit.is_empty()
            && self.objects.iter().all(|object| !object.reading.is_released)
            && own.iter().all(|object| object.reading.compacted <= 1);
        let is_recorded_later = own
            .iter()
            .all(|object| earlier.iter().all(|other| other.tick < object.reading.listed_tick));
        // The model has so few keys and values that a new cluster may repeat a state of the lost one.
        let mut written = now.state.history().filter(|state| state.revision > 1);
        let repeats_state = written.any(|state| state.content != state.id);
        let is_own = own.iter().any(|object| restored.is(object.last()));
        let has_choice = earlier.iter().any(|object| self.is_restorable(object));
        has_begun_empty
            && has_all_evidence
            && is_recorded_later
            && !repeats_state
            && is_own
            && has_choice
    }
}

impl World<'_> {
    /// Restores the newest state. If the model allows a doubt about its origin, returns that state all the same, so
    /// that the other checks still apply to it.
    pub(super) fn restore_newest(
        &self,
        model: &Model<'_>,
    ) -> Result<Result<Restored, ArchiveError>, Violation> {
        let doubt = match self.restore(Target::Newest, None) {
            Ok(restored) if model.is_provably_unrelated(&restored) => {
                return Err(Violation { invariant: UNRELATED, text: format!("{restored:?}") });
            }
            Err(doubt @ ArchiveError::Doubt(_)) => doubt,
            result => return Ok(result),
        };
        // An undo begins at the newest state whatever its origin, and refuses each other doubt.
        let archive = self.reader();
        let newest = at_once(async {
            let stretches = Stretch::all(&Reader::list(&archive).await?, None).await?;
            readers::replay(&stretches[0].end).await
        });
        match newest {
            Ok(restored) if !model.may_be_unrelated(&restored) => {
                Err(Violation { invariant: UNREFUSED, text: format!("the newest state: {doubt}") })
            }
            newest => Ok(newest),
        }
    }
}

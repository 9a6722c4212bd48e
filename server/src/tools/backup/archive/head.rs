//! Finds the newest state of an archive, of one cluster ID or of one timeline.
//!
//! The notes of [`order`](super::order) decide. Only if a release has written an open end, the rules of
//! [`newest`](super::newest) choose among the timelines.

use super::graph::{Answer, Graph, State};
use super::order::{End, Verdict};
use super::planner::ANY_BASE;
use super::{Archive, ArchiveError, Catalog, Point, TimelineId};

const UNORDERED: &str = "it has several ends, and no writer has recorded which is the newest";
const STALE_BEYOND: &str =
    "a snapshot that was saved without a quorum goes beyond the other backups";

pub(super) enum Head {
    /// The archive has no end.
    Nothing,
    /// The newest state. It may lack a path.
    Found(State),
    /// The reason why the newest state has no name.
    Lost(String),
    /// The reason, and the candidates.
    Doubt(&'static str, Vec<End>),
}

impl Archive {
    pub(super) async fn head(&self, catalog: &Catalog) -> Result<Head, ArchiveError> {
        let by_notes = |graph: &Graph| {
            let open = graph.open(graph.ends_of(catalog.cluster))?;
            let (stale, current): (Vec<End>, Vec<End>) =
                open.into_iter().partition(End::may_be_stale);
            match current.is_empty() || current.iter().any(|end| graph.sequence(end).is_none()) {
                true => Ok(Err(current)),
                false => graph.head_of(graph.newest_among(&current)?, &stale).map(Ok),
            }
        };
        match self.ask(&catalog.known, by_notes).await? {
            Ok(head) => Ok(head),
            Err(open) => self.head_without_notes(catalog, &open).await,
        }
    }

    async fn head_without_notes(
        &self,
        catalog: &Catalog,
        open: &[End],
    ) -> Result<Head, ArchiveError> {
        catalog.check_key()?;
        let order = self.order(catalog).await?;
        let Some(&newest) = order.timelines.first() else { return Ok(Head::Nothing) };
        if let Some(defect) = catalog.lost_end(newest) {
            return Ok(Head::Lost(defect));
        }
        self.ask(&catalog.known, |graph| {
            let ends_in = |id| graph.ends.iter().copied().filter(move |end| end.timeline() == id);
            if let Some(rival) = order.rival {
                let ends = [newest, rival].map(|it| ends_in(it.name.id).max_by_key(End::revision));
                let reason = match rival.may_be_stale() {
                    true => STALE_BEYOND,
                    false => "ranks and clocks disagree on its newest timeline",
                };
                return Ok(Head::Doubt(reason, ends.into_iter().flatten().collect()));
            }
            let verdict =
                graph.newest_without_notes(&graph.open(ends_in(newest.name.id).collect())?)?;
            let Ok(found) = &verdict else { return graph.head_of(verdict, &[]) };

            // These rules may overrule an end with a note only in favour of a release that began later.
            let mut noted = open.to_vec();
            noted.retain(|end| graph.sequence(end).is_some());
            if graph.sequence(&found[0]).is_some() && !noted.is_empty() {
                // Retention may have deleted the note of a writer that was only slow. So a further end counts without one.
                let mut ends = open.to_vec();
                ends.retain(|end| {
                    noted.contains(end) || graph.position(end) > graph.position(&found[0])
                });
                return graph.head_of(graph.newest_among(&ends)?, &[]);
            }
            for end in noted.iter().filter(|end| end.timeline().rank() >= newest.name.id.rank()) {
                if graph.comes_from(found, end)? == Some(false) {
                    return Ok(Head::Doubt(UNORDERED, vec![found[0], *end]));
                }
            }
            graph.head_of(verdict, &[])
        })
        .await
    }

    /// Returns the newest state in the timeline or the branch that a user has named.
    pub(super) async fn head_in(
        &self,
        catalog: &Catalog,
        chosen: TimelineId,
    ) -> Result<Head, ArchiveError> {
        self.ask(&catalog.known, |graph| {
            let mut ends = graph.ends.clone();
            ends.retain(|end| graph.state_of(end).is_some_and(|state| state.is_in(chosen)));
            let open = graph.open(ends)?;
            let verdict = match open.iter().all(|end| graph.sequence(end).is_some()) {
                true => graph.newest_among(&open)?,
                false => graph.newest_without_notes(&open)?,
            };
            Ok(match verdict {
                Ok(ends) => graph.state_of(&ends[0]).map_or(Head::Nothing, Head::Found),
                Err(ends) => Head::Doubt(UNORDERED, ends),
            })
        })
        .await
    }

    /// Returns the point from which `resume` starts the cluster of [`Catalog::retain_cluster`].
    ///
    /// A person's choice passes each doubt and each defect. It gives the last restorable state, and a warning.
    pub(crate) async fn point_to_resume<'a>(
        &self,
        catalog: &'a Catalog,
        is_chosen: bool,
    ) -> Result<(Point<'a>, Option<String>), ArchiveError> {
        let newest = async {
            let point = self.locate(catalog, super::Target::Newest, None).await?;
            self.refuse_unexplained_rollback(&point).await?;
            let has_path = |graph: &Graph| Ok(graph.prove(point.state, ANY_BASE)?.is_some());
            match !is_chosen || self.ask(&catalog.known, has_path).await? {
                true => Ok(point),
                false => Err(self.unreachable(catalog, point.state).await?),
            }
        };
        match newest.await {
            Ok(point) => Ok((point, None)),
            // A missing key has a remedy that loses no write.
            Err(error) if !is_chosen || matches!(error.cause(), ArchiveError::Key { .. }) => {
                Err(error)
            }
            Err(
                error
                @ (ArchiveError::Refused(_) | ArchiveError::Doubt(_) | ArchiveError::Known(_)),
            ) => {
                let last =
                    self.ask(&catalog.known, |it| it.last_restorable(catalog.cluster)).await?;
                let Some(state) = last else { return Err(error) };
                let warning = format!(
                    "its revisions after {} cannot be restored, or are in doubt: {error}",
                    state.revision()
                );
                Ok((self.point(catalog, state).await?, Some(warning)))
            }
            Err(error) => Err(error),
        }
    }

    /// No person watches an automatic start. So only a note or a recorded break lets it pass over higher revisions.
    async fn refuse_unexplained_rollback(&self, point: &Point<'_>) -> Result<(), ArchiveError> {
        let Point { catalog, timeline, revision, .. } = *point;
        let mut open = self.ask(&catalog.known, |it| it.open(it.ends_of(catalog.cluster))).await?;
        open.retain(|end| {
            let is_past =
                catalog.named(end.timeline()).is_none_or(|it| catalog.has_break(it, timeline));
            end.revision() > revision && !end.may_be_stale() && !is_past
        });
        match open.iter().map(End::revision).max() {
            Some(end) => Err(ArchiveError::Refused(format!(
                "its revisions after {revision}, up to {end}, cannot be restored"
            ))),
            None => Ok(()),
        }
    }
}

impl Graph {
    /// Names the state of a verdict. A snapshot without a quorum may have any age, so it can only add a doubt.
    fn head_of(&self, verdict: Verdict, stale: &[End]) -> Answer<Head> {
        let ends = match verdict {
            Ok(ends) => ends,
            Err(candidates) => return Ok(Head::Doubt(UNORDERED, candidates)),
        };
        for end in stale.iter().rev() {
            if self.comes_from(&ends, end)? == Some(false) {
                return Ok(Head::Doubt(STALE_BEYOND, vec![ends[0], *end]));
            }
        }
        // Users know a state by its timeline, and that has other bases if a snapshot is corrupt.
        let mut names = Vec::new();
        for state in ends.iter().filter_map(|end| self.state_of(end)) {
            let homes = match state {
                State::Base(link) if link.is_saved => self.homes(&link)?,
                _ => Vec::new(),
            };
            names.extend(if homes.is_empty() { vec![state] } else { homes });
        }
        let lack =
            || format!("the newest timeline {} lacks its object in timelines/", ends[0].timeline());
        let state = match (self.first_restorable(&names)?, names.first()) {
            (None, Some(&lost)) => Some(self.restorable_twin(lost)?.unwrap_or(lost)),
            (found, _) => found,
        };
        Ok(state.map_or_else(|| Head::Lost(lack()), Head::Found))
    }

    /// Returns another end with the same keys and users as a state. A covered end will do, because its data is equal.
    fn restorable_twin(&self, state: State) -> Answer<Option<State>> {
        let mut twins = Vec::new();
        for other in
            self.ends.iter().filter(|it| !it.may_be_stale()).filter_map(|it| self.state_of(it))
        {
            if other != state && self.have_equal_keys(state, other)? {
                twins.push(other);
            }
        }
        self.first_restorable(&twins)
    }

    /// Returns the first of some states that has a path. Reads that path only if a defect could change the choice.
    pub(super) fn first_restorable(&self, states: &[State]) -> Answer<Option<State>> {
        for (position, &state) in states.iter().enumerate() {
            let shares_paths = |other: &State| {
                let is_followed =
                    matches!((state, other), (State::Followed(..), State::Followed(..)));
                is_followed
                    && (other.timeline(), other.revision()) == (state.timeline(), state.revision())
            };
            let path = match states[position + 1..].iter().all(shares_paths) {
                true => self.plan(state, ANY_BASE)?,
                false => self.prove(state, ANY_BASE)?,
            };
            if path.is_some() && self.lock(state)?.is_none() {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }

    /// Returns the newest state that has an intact path. In doubt, takes the writer that began last.
    fn last_restorable(&self, cluster: Option<u64>) -> Answer<Option<State>> {
        let mut ends = self.restorable_ends(ANY_BASE)?;
        ends.retain(|end| self.state_of(end).map(State::cluster) == cluster);
        let mut open = self.open(ends)?;
        let is_noted = open.iter().all(|end| self.sequence(end).is_some());
        if is_noted {
            open = self.newest_among(&open)?.unwrap_or_else(|candidates| candidates);
        }
        let age = |end: &&End| {
            (
                self.sequence(end).filter(|_| is_noted),
                self.break_rank(end),
                self.position(end),
                end.timeline(),
            )
        };
        let Some(state) = open.iter().max_by_key(age).and_then(|end| self.state_of(end)) else {
            return Ok(None);
        };
        Ok(self.prove(state, ANY_BASE)?.map(|_| state))
    }
}

//! Which request made which revision.
//!
//! Several requests without a reply can fit one revision, for example two deletions of one key. But each request
//! makes at most one revision. So there must be a different request for each revision, and [`Explanations`] always
//! has such a choice. Each answer can change it:
//!
//! ```text
//! revision 5 deletes a      requests 1 and 2 fit     chosen: 1
//! revision 7 deletes a      requests 1 and 2 fit     chosen: 2
//! request 1 got 7           only 2 is left for 5     chosen: 2 for 5
//! request 2 was refused     nothing explains 5       a request was executed twice
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::RequestId;
use crate::model::Reply;

#[derive(Debug, Default)]
pub(super) struct Explanations {
    /// For each revision without a reply: the requests whose whole effect it is, with the reply that each must get.
    fitting: BTreeMap<i64, BTreeMap<RequestId, Reply>>,
    chosen: BTreeMap<RequestId, i64>,
}

impl Explanations {
    /// Adds a revision. Returns whether there is still a different request for each revision.
    pub(super) fn add(&mut self, revision: i64, fitting: BTreeMap<RequestId, Reply>) -> bool {
        self.fitting.insert(revision, fitting);
        self.choose(revision, &mut BTreeSet::new())
    }

    /// Settles that a request made `revision`, and returns the reply that the request must get. Returns `None` if the
    /// request does not fit.
    pub(super) fn settle(&mut self, id: RequestId, revision: i64) -> Option<Reply> {
        let reply = self.fitting.get_mut(&revision)?.remove(&id)?;
        self.fitting.remove(&revision);
        self.chosen.retain(|_, chosen| *chosen != revision);
        Some(reply)
    }

    /// Settles that a request made none of the revisions without a reply. Returns a revision for which no request is
    /// left.
    pub(super) fn exclude(&mut self, id: RequestId) -> Option<i64> {
        for fitting in self.fitting.values_mut() {
            fitting.remove(&id);
        }
        let revision = self.chosen.remove(&id)?;
        (!self.choose(revision, &mut BTreeSet::new())).then_some(revision)
    }

    /// Chooses a request for `revision`. If it is chosen for another revision, that one gets a new choice first.
    fn choose(&mut self, revision: i64, tried: &mut BTreeSet<RequestId>) -> bool {
        let fitting: Vec<RequestId> = self.fitting[&revision].keys().copied().collect();
        for id in fitting {
            if !tried.insert(id) {
                continue;
            }
            let other = self.chosen.get(&id).copied();
            if other.is_none_or(|other| self.choose(other, tried)) {
                self.chosen.insert(id, revision);
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::DeleteRangeResponse;

    use super::*;

    fn fitting(ids: &[RequestId]) -> BTreeMap<RequestId, Reply> {
        let reply = |deleted| DeleteRangeResponse { deleted, ..DeleteRangeResponse::default() };
        ids.iter().map(|&id| (id, Reply::DeleteRange(reply(1)))).collect()
    }

    #[test]
    fn each_revision_needs_request_of_its_own() {
        let mut explanations = Explanations::default();
        assert!(explanations.add(5, fitting(&[1, 2])));
        assert!(explanations.add(7, fitting(&[1, 2])));
        assert!(explanations.add(8, fitting(&[1, 3])));
        assert!(!explanations.add(9, fitting(&[1, 2, 3])), "three requests made four revisions");
    }

    #[test]
    fn answers_change_the_choice() {
        let mut explanations = Explanations::default();
        assert!(explanations.add(5, fitting(&[1, 2])) && explanations.add(7, fitting(&[1, 2])));
        assert_eq!(explanations.settle(3, 7), None);
        assert!(explanations.settle(1, 7).is_some());
        assert_eq!(explanations.exclude(1), None);
        assert_eq!(explanations.exclude(2), Some(5));
    }
}

//! The peers that a survivor asks: those of `--join`, of its stored member list, and of the lists that peers return.

use std::collections::BTreeSet;

use quorate_logic::replica::PeerRound;
use quorate_logic::state_machine::Member;
use quorate_member::config::{Url, is_same_address};
use quorate_member::peer::Search;
use quorate_storage::recovery::Setup;

/// The most listed URLs that a survivor asks. The stored list comes first.
const URLS_MAX: usize = 256;

pub(super) struct Roster<'a> {
    setup: &'a Setup,
    join_urls: &'a [Url],
    /// Each peer URL of any list, with the ID of its member.
    listed: BTreeSet<(u64, Url)>,
    stored_voters: Vec<u64>,
}

impl<'a> Roster<'a> {
    pub(super) fn new(setup: &'a Setup, join_urls: &'a [Url], stored: &[Member]) -> Self {
        let voters = stored.iter().filter(|member| !member.is_learner);
        let stored_voters = voters.map(|member| member.id).collect();
        let mut roster = Self { setup, join_urls, listed: BTreeSet::new(), stored_voters };
        roster.add(stored);
        roster
    }

    /// Asks all known peers once. The next round also asks the members that their lists name.
    pub(super) async fn ask(&mut self, search: &mut Search) -> PeerRound {
        let listed = self.listed.iter().map(|(_, url)| url);
        let urls: BTreeSet<Url> = listed.chain(self.join_urls).cloned().collect();
        let survey = search.survey(&Vec::from_iter(urls), self.setup.cluster_id).await;
        let mut round = PeerRound {
            states: survey.states,
            voters: self.stored_voters.clone(),
            has_other_url: self.has_other_url(),
            ..PeerRound::default()
        };
        for (address, url) in &survey.targets {
            if self.join_urls.contains(url) {
                round.joined.insert(address.to_string());
            }
            let members = self.listed.iter().filter(|(_, listed)| listed == url);
            round.listed.extend(members.map(|(id, _)| (*id, address.to_string())));
        }
        self.add(&survey.members);
        round
    }

    fn add(&mut self, members: &[Member]) {
        for member in members {
            for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
                if self.listed.len() < URLS_MAX {
                    self.listed.insert((member.id, url));
                }
            }
        }
    }

    fn has_other_url(&self) -> bool {
        let own = &self.setup.member;
        let is_advertised =
            |url: &Url| own.peer_urls.iter().any(|flag| is_same_address(flag, url.as_str()));
        let mut listed = self.listed.iter().filter(|(id, _)| *id == own.id).peekable();
        listed.peek().is_some() && !listed.any(|(_, url)| is_advertised(url))
    }
}

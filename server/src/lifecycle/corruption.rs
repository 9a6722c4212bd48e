//! Compares the keys of the members, as `--corrupt-check-time` and two feature gates of etcd ask for.
//!
//! The leader hashes its keys at a revision, and asks the other members for their hash at the same revision. A member
//! that differs from the majority gets the alarm CORRUPT, which refuses writes, but no reads, until a person
//! disarms it. Without a majority the alarm names no member.
//!
//! Two hashes can be compared only if both members hashed after the same compaction. Other members are left out until
//! the next comparison.
//!
//! A member also compares its keys without any setting, before others rely on them: after its store was sealed, and after
//! it has received a state snapshot. These comparisons raise no alarm.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_logic::auth::{Author, ROOT};
use quorate_logic::replica::{CopyCheck, Event};
use quorate_logic::state_machine::{Alarm, AlarmKind, internal, with_author};
use quorate_member::config::CorruptionChecks;
use quorate_member::peer::Peers;
use quorate_member::runtime::handle::{Answer, Handle, Hash, Question};
use tokio::task::JoinSet;

/// The longest wait for the hash of another member.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait at the start of a member, as in etcd.
const START_TIMEOUT: Duration = Duration::from_secs(7);
/// The pause before a new seal is compared, which doubles after each comparison that does not confirm it.
const SEAL_PAUSE: Duration = Duration::from_secs(1);
const SEAL_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The time between two looks for peers with which a state snapshot can be compared.
const COPY_POLL: Duration = Duration::from_millis(200);
/// The member of an alarm for the whole cluster.
const ALL_MEMBERS: u64 = 0;

/// Compares the keys of the members whenever it is due and this member leads.
pub(super) async fn run(handle: Handle, checks: CorruptionChecks) {
    let after_compactions = async {
        let Some(interval) = checks.after_compactions else { return };
        let mut checked = handle.view().compact_revision();
        loop {
            tokio::time::sleep(interval).await;
            let compacted = handle.view().compact_revision();
            if handle.is_leader() && compacted > checked {
                compare(&handle, compacted).await;
                checked = compacted;
            }
        }
    };
    let regular = async {
        let Some(interval) = checks.interval else { return };
        loop {
            tokio::time::sleep(interval).await;
            if handle.is_leader() {
                compare(&handle, handle.view().current_revision()).await;
            }
        }
    };
    tokio::join!(after_compactions, regular, confirm_copy(&handle));
}

/// Compares the keys from a state snapshot with those of each other voter. Until then, this member would only repeat its
/// donor's vote, so it does not count against that voter.
async fn confirm_copy(handle: &Handle) {
    let mut pause = COPY_POLL;
    loop {
        tokio::time::sleep(COPY_POLL).await;
        let Some(CopyCheck { revision, peers }) = handle.copy_check() else { return };
        if !peers.is_empty() && compare_copy(handle, revision, &peers).await < peers.len() {
            // Each attempt reads all keys. It fails if a peer lags, or if a compaction falls between the two hashes.
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(SEAL_PAUSE_MAX);
        }
    }
}

/// Returns the number of `peers` that could be compared.
async fn compare_copy(handle: &Handle, revision: i64, peers: &[u64]) -> usize {
    let Some(own) = handle.hash_kv(revision).await else { return 0 };
    let mut compared = 0;
    // For the revision of a compaction, a peer would return the hash that it has kept from before that compaction.
    let revision = if own.revision == own.compact_revision { 0 } else { own.revision };
    for &id in peers {
        let asked = handle.peers().ask(id, Question::Hash { revision });
        if let Ok(Ok(Answer::Hash(theirs))) = tokio::time::timeout(SEAL_PAUSE_MAX, asked).await
            && theirs.revision == own.revision
            && theirs.compact_revision == own.compact_revision
        {
            handle.queue().push_event(Event::CopyCompared { id, is_equal: theirs == own });
            compared += 1;
        }
    }
    compared
}

/// Returns whether this member, which starts, has the keys of the other members.
pub(super) async fn is_intact(handle: &Handle) -> bool {
    let own_id = handle.status().member_id.load(Ordering::Relaxed);
    let revision = handle.view().current_revision();
    let wrong = wrong_members(&hashes(handle, revision, START_TIMEOUT).await);
    !wrong.contains(&own_id) && !wrong.contains(&ALL_MEMBERS)
}

/// Lets a store that was sealed after an upgrade donate, once a peer has the same keys.
pub(super) async fn confirm_seal(handle: Handle, peers: Peers) {
    let Some(store) = handle.store() else { return };
    let mut pause = SEAL_PAUSE;
    while !store.is_confirmed() && !handle.has_wrong_bytes() {
        tokio::time::sleep(pause).await;
        let mut reports = peers.store_reports().await;
        reports.retain(|_, report| report.is_serving && !report.is_damaged);
        if reports.is_empty() || handle.damage().is_some() {
            continue;
        }
        pause = (2 * pause).min(SEAL_PAUSE_MAX);
        let Some(own) = handle.hash_kv(0).await else { continue };
        for id in reports.into_keys() {
            let asked = handle.peers().ask(id, Question::Hash { revision: own.revision });
            let answer = tokio::time::timeout(SEAL_PAUSE_MAX, asked).await;
            let Ok(Ok(Answer::Hash(theirs))) = answer else { continue };
            let peer_id = format!("{id:x}");
            if theirs == own {
                tracing::info!(
                    peer_id,
                    "a peer has the same keys, so this member can repair others"
                );
                return store.confirm();
            }
            if theirs.compact_revision == own.compact_revision {
                tracing::error!(
                    peer_id,
                    "the keys of a peer differ; compare `etcdctl endpoint hashkv --cluster`"
                );
            }
        }
    }
}

async fn compare(handle: &Handle, revision: i64) {
    let hashes = hashes(handle, revision, TIMEOUT).await;
    for member_id in wrong_members(&hashes) {
        let alarm = Alarm { member_id, kind: AlarmKind::Corrupt };
        tracing::error!(
            member_id = format_args!("{member_id:x}"),
            ?hashes,
            "the keys of the members differ; replace the member that the alarm names, and disarm it"
        );
        // The user `root` exists whenever authentication is enabled.
        let name = if handle.auth().is_enabled() { ROOT } else { "" };
        let author = Author { name: name.to_owned(), revision: 0 };
        // The next comparison raises the alarm if this fails.
        let _ = handle.propose(with_author(internal::raise(alarm), author)).await;
    }
}

/// Returns the hash of each member that can be compared with this one.
async fn hashes(handle: &Handle, revision: i64, timeout: Duration) -> BTreeMap<u64, u32> {
    let own_id = handle.status().member_id.load(Ordering::Relaxed);
    let Some(own) = handle.hash_kv(revision).await else { return BTreeMap::new() };
    let mut asked = JoinSet::new();
    for id in handle.members().iter().map(|member| member.id).filter(|id| *id != own_id) {
        let answer = handle.peers().ask(id, Question::Hash { revision: own.revision });
        asked.spawn(async move { (id, tokio::time::timeout(timeout, answer).await) });
    }
    let mut hashes = BTreeMap::from([(own_id, own.hash)]);
    for (id, answer) in asked.join_all().await {
        match answer {
            Ok(Ok(Answer::Hash(Hash { hash, compact_revision, .. })))
                if compact_revision == own.compact_revision =>
            {
                hashes.insert(id, hash);
            }
            answer => {
                let member_id = format_args!("{id:x}");
                tracing::debug!(member_id, ?answer, "the keys of a member are not compared");
            }
        }
    }
    hashes
}

/// Returns the members whose hash is not that of the majority.
fn wrong_members(hashes: &BTreeMap<u64, u32>) -> Vec<u64> {
    let is_common =
        |hash: &u32| hashes.values().filter(|other| *other == hash).count() * 2 > hashes.len();
    if hashes.is_empty() {
        return Vec::new();
    }
    match hashes.values().find(|hash| is_common(hash)) {
        Some(common) => {
            hashes.iter().filter(|(_, hash)| *hash != common).map(|(id, _)| *id).collect()
        }
        None => vec![ALL_MEMBERS],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_is_wrong() {
        let wrong = |hashes: &[u32]| {
            wrong_members(&(1..).zip(hashes.iter().copied()).collect::<BTreeMap<u64, u32>>())
        };
        assert!(wrong(&[]).is_empty());
        assert!(wrong(&[5]).is_empty());
        assert!(wrong(&[5, 5, 5]).is_empty());
        assert_eq!(wrong(&[4, 5, 5]), [1]);
        assert_eq!(wrong(&[5, 5, 4, 3, 5]), [3, 4]);
        assert_eq!(wrong(&[4, 5]), [ALL_MEMBERS]);
        assert_eq!(wrong(&[4, 5, 6]), [ALL_MEMBERS]);
    }
}

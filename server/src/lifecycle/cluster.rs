//! Decides to which cluster a member belongs.
//!
//! | data directory | settings | the member |
//! |---|---|---|
//! | of a member | are ignored, as in etcd | continues |
//! | of a lost cluster | `--force-new-cluster` for the first time, or `--start-dir` has a file `recover` with the ID of that cluster and the member's name, which [`RecoverFile`] accepts | starts a new cluster alone, with everything that it has |
//! | empty | `--start-dir` has a file `seed` with the member's name | forms a new cluster alone |
//! | empty | `--join`, or `--initial-cluster-state=existing` | joins a cluster, and waits until that lists the member |
//! | empty | `--initial-cluster` names no other member | forms a new cluster alone, unless members of a running cluster dial it |
//! | empty | others | forms a new cluster with the members of `--initial-cluster`, once all of them are there |
//!
//! A data directory whose `member` was deleted counts as empty.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_logic::state_machine::Member;
use quorate_member::config::{Config, host_of};
use quorate_member::peer::{EMPTY_ORIGIN, Listed, PeerServer, Search};
use quorate_storage::data_dir::{DataDir, Identity};
use quorate_storage::recovery::{Progress, RecoverError, Setup, bump};

use super::recover_file::{RecoverFile, read_file};
use super::{ServerError, lost_data, options};

/// The time for which a member listens for its peers if they can only be on the same machine. They dial every 100 ms.
const LOCAL_LISTEN_TIME: Duration = Duration::from_millis(500);

/// Sets the cluster and the ID of the member in `setup`, which has those of the flags.
///
/// # Errors
/// [`ServerError`]: the process must end.
pub(super) async fn find(
    setup: &mut Setup,
    config: &Config,
    peer_server: &PeerServer,
    progress: &Arc<Progress>,
) -> Result<(), ServerError> {
    let found = DataDir::identity_at(&setup.fs, &setup.data_dir, setup.wal_dir.as_deref());
    let found = found.map_err(RecoverError::from)?;
    // The operator decides by these exit codes whether it replaces the volume. So they stay those of release 0.1.
    if config.join.start_dir.is_some() {
        DataDir::check_same_member(&setup.fs, &setup.data_dir, found.as_ref())
            .map_err(RecoverError::from)?;
    }
    peer_server.report_data(found.as_ref().map(|identity| identity.cluster_id));
    if let Some(identity) = found {
        // Only a first start resolves or discovers members, so these flags say nothing about the cluster yet.
        if config.join.first_start.is_none() {
            log_ignored_flags(setup, &identity);
        }
        setup.cluster_id = identity.cluster_id;
        setup.member.id = identity.member_id;
        setup.member.incarnation = identity.incarnation;
        setup.survival.is_survivor = is_survivor(setup, config, &identity, peer_server).await?;
        if setup.survival.is_survivor {
            setup.cluster_id = bump::survivor_cluster_id(options::random()?);
        }
        return lost_data::check(setup, Some(identity.incarnation));
    }
    if setup.survival.is_forced {
        tracing::warn!("ignoring --force-new-cluster, because the data directory is empty");
    }
    match find_place(setup, config, peer_server, progress).await? {
        Some(listed) => {
            setup.cluster_id = listed.cluster_id;
            setup.creation.cluster_origin = listed.origin;
            setup.member = Member { id: listed.member.id, ..setup.member.clone() };
            // The log of the cluster adds all members.
            setup.initial_members.clear();
        }
        None => {
            setup.creation.cluster_origin = Some(EMPTY_ORIGIN.to_owned());
            let own_id = setup.member.id;
            let (own, others) =
                setup.initial_members.drain(..).partition(|member| member.id == own_id);
            (setup.initial_members, setup.joining_members) = (own, others);
        }
    }
    Ok(())
}

/// Returns the entry of a member without data in a running cluster, or `None` if the member has to form the cluster.
async fn find_place(
    setup: &Setup,
    config: &Config,
    peer_server: &PeerServer,
    progress: &Arc<Progress>,
) -> Result<Option<Listed>, ServerError> {
    let (initial, urls) = (&config.cluster, &config.join.urls);
    let search = || peer_server.search().reporting_to(progress);
    if initial.is_new && initial.members.len() == 1 {
        return find_by_callers(setup, config, peer_server, search().for_member(config)).await;
    }
    let forms = if initial.is_new {
        peer_server.wait_as_new(setup.cluster_id);
        // All initial members know which one forms the cluster: that with the lowest ID.
        let is_founder = initial.members.iter().all(|member| member.id >= setup.member.id);
        is_founder && search().for_member(config).are_all_new(initial, urls).await
    } else {
        let is_seed =
            || read(config, "seed").map(|seed| seed.as_ref() == Some(&config.member.name));
        // The seed of an earlier start may still be there. Two clusters would be worse than a member that waits.
        // The search may wait for long, and the file may name another member by then.
        is_seed()? && !search().has_cluster(urls).await && is_seed()?
    };
    if forms {
        return Ok(None);
    }
    if urls.is_empty() {
        return Err(ServerError::NothingToJoin { data_dir: setup.data_dir.clone() });
    }
    Ok(Some(search().for_member(config).join(urls, &setup.member.peer_urls).await?))
}

/// As [`find_place`], for a member whose flags name no other member. Its cluster may have grown since they were written.
async fn find_by_callers(
    setup: &Setup,
    config: &Config,
    peer_server: &PeerServer,
    search: Search,
) -> Result<Option<Listed>, ServerError> {
    let own_urls = &setup.member.peer_urls;
    let listen_time = match own_urls.iter().all(|url| is_local(url)) {
        true => LOCAL_LISTEN_TIME,
        false => options::election_timeout(config).max(LOCAL_LISTEN_TIME),
    };
    let found =
        search.follow_callers(peer_server.listen_for_callers(), listen_time, own_urls).await;
    let found = found.inspect_err(|_| lost_data::mark(setup, None))?;
    if found.is_none() {
        lost_data::check(setup, None)?;
        peer_server.wait_as_new(setup.cluster_id);
    }
    Ok(found)
}

/// Returns whether a URL is a Unix socket or a loopback address.
pub(crate) fn is_local(url: &str) -> bool {
    host_of(url).is_none_or(|host| {
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}

/// Returns whether the member has to leave its cluster, which has lost a majority of its members.
async fn is_survivor(
    setup: &Setup,
    config: &Config,
    identity: &Identity,
    peer_server: &PeerServer,
) -> Result<bool, ServerError> {
    let is_done = identity.survivor.is_some_and(|survivor| survivor.is_still_forced);
    let is_forced = config.member.force_new_cluster && !is_done;
    if let Some(file) = RecoverFile::new(config, setup)
        && let Some(leaves) = file.decide(config, setup, peer_server, is_forced).await?
    {
        return Ok(leaves);
    }
    if config.member.force_new_cluster && is_done {
        tracing::warn!(
            "ignoring --force-new-cluster, because it has started the new cluster already; start this member without it"
        );
    }
    Ok(is_forced)
}

/// Reads a file of `--start-dir`, without white space at its ends.
fn read(config: &Config, name: &str) -> Result<Option<String>, ServerError> {
    let Some(folder) = &config.join.start_dir else { return Ok(None) };
    Ok(read_file(&folder.join(name))?.map(|(text, _)| text))
}

/// Tells people who start a member with other flags than before.
fn log_ignored_flags(setup: &Setup, identity: &Identity) {
    let flags = (setup.cluster_id, setup.member.id);
    if let Some(made_with) = &identity.made_with
        && *made_with != setup.creation.made_with
        && flags != (identity.cluster_id, identity.member_id)
    {
        tracing::warn!(
            data_dir = %setup.data_dir.display(),
            %made_with,
            "ignoring the flags of the cluster, because the data directory belongs to a member already"
        );
    }
}

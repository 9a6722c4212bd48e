//! Finds and checks the initial members before the first start of a member.
//!
//! | settings | the initial members |
//! |---|---|
//! | `--initial-cluster` with other URLs than the advertised ones | are the listed members, if the URLs have the same addresses |
//! | `--discovery-srv` | are the targets of SRV records; see `srv` |
//! | `--discovery-endpoints` | register at another cluster; see `registry` |
//!
//! The result stands for `--initial-cluster`, so the cluster forms as it does with that flag.

mod dns;
mod registry;
mod srv;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_member::config::{
    Config, ConfigError, FirstStart, MemberSource, Members, Url, host_of,
};
use tokio::time::Instant;

use super::common::start_checks;
use crate::lifecycle::StopSignals;

/// The longest wait for the DNS record of a new host or pod. As in etcd.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Checks and completes `config` if the data directory is empty. Returns `false` if SIGTERM or SIGINT ended the wait.
///
/// # Errors
/// Returns the reason why the member cannot start.
pub fn complete(config: &mut Config) -> Result<bool, ConfigError> {
    let is_first_start = start_checks::lacks_member(config);
    start_checks::check(config, is_first_start)?;
    let first_start = &config.join.first_start;
    if !is_first_start {
        if let Some(FirstStart { source: MemberSource::Invalid(error), .. }) = first_start {
            tracing::warn!(%error, "ignoring the initial members, because the data directory is not empty");
        }
        return Ok(true);
    }
    if first_start.is_none() {
        return Ok(true);
    }
    let failed = |error| ConfigError(format!("cannot start: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let result = runtime.block_on(async {
        let mut signals = StopSignals::new().map_err(failed)?;
        tokio::select! {
            found = find_members(config) => found.map(|()| true),
            () = signals.received() => Ok(false),
        }
    });
    // A name lookup cannot be interrupted.
    runtime.shutdown_background();
    result
}

/// Sets the initial members in `config`, unless the settings have given them.
pub(super) async fn find_members(config: &mut Config) -> Result<(), ConfigError> {
    let Some(FirstStart { source, advertised, is_new }) = config.join.first_start.clone() else {
        return Ok(());
    };
    let name = &config.member.name;
    let members: Members = match source {
        MemberSource::Invalid(error) => return Err(error),
        MemberSource::Listed { members, mismatch } => {
            let compared = compare_addresses(&members[name], &advertised).await;
            compared.map_err(|why| ConfigError(format!("{mismatch}: {why}")))?;
            members
        }
        MemberSource::Srv(srv) => {
            let found =
                async { srv::members(&dns::Resolver::of_system()?, &srv, name, &advertised).await };
            found.await.map_err(|why| ConfigError(format!("--discovery-srv failed: {why}")))?
        }
        MemberSource::Registry(_) if !is_new => {
            let rule = "only forms new clusters; join a running cluster with --join";
            return Err(ConfigError(format!("--discovery-endpoints {rule}")));
        }
        MemberSource::Registry(registry) => registry::members(&registry, &config.cluster)
            .await
            .map_err(|why| ConfigError(format!("--discovery-endpoints failed: {why}")))?,
    };
    config.set_members(members).map_err(|why| ConfigError(format!("the found cluster {why}")))?;
    tracing::info!(members = config.cluster.to_flag(), "found the initial members");
    Ok(())
}

/// Checks that each URL of one list has the scheme and an address of a URL in the other list.
async fn compare_addresses(listed: &[Url], advertised: &[Url]) -> Result<(), String> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    for (urls, others) in [(listed, advertised), (advertised, listed)] {
        'urls: for url in urls.iter().filter(|url| !others.contains(url)) {
            let port = |url: &Url| url.as_str().rsplit(':').next().map(str::to_owned);
            let is_alike =
                |other: &&Url| other.is_tls() == url.is_tls() && port(other) == port(url);
            for other in others.iter().filter(is_alike) {
                let addresses = resolve(url, deadline).await?;
                if !addresses.is_disjoint(&resolve(other, deadline).await?) {
                    continue 'urls;
                }
            }
            let others: Vec<&str> = others.iter().map(Url::as_str).collect();
            return Err(format!("{url} leads elsewhere than {}", others.join(",")));
        }
    }
    Ok(())
}

/// Returns the addresses of a URL, and repeats a failed lookup until `deadline`. A Unix socket has no address.
async fn resolve(url: &Url, deadline: Instant) -> Result<BTreeSet<SocketAddr>, String> {
    let (Some(host), Some((_, address))) = (host_of(url.as_str()), url.as_str().split_once("://"))
    else {
        return Ok(BTreeSet::new());
    };
    let mut is_logged = false;
    loop {
        match tokio::net::lookup_host(address).await {
            Ok(addresses) => return Ok(addresses.collect()),
            Err(error) if Instant::now() >= deadline => {
                return Err(format!("cannot resolve {host}: {error}"));
            }
            Err(error) if !is_logged => tracing::warn!(host, %error, "waiting for a DNS record"),
            Err(_) => {}
        }
        is_logged = true;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

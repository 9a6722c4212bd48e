//! A cluster under a real `kube-apiserver`: few requests in flight, values of some KB, and a small store.
//!
//! - [`secrets`]: clients create Secrets, update each twice, and list them. Then the API server restarts, and reads all
//!   objects again.
//! - [`script`]: Python threads do the same writes. They are slower, so the members get smaller batches.
//! - [`steady`]: one write at a time, as in a small cluster. Timers and wake-ups take most of the CPU time.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorate_harness::process::Program;
use quorate_harness::process::api_server::{ApiClient, ApiServer};
use quorate_harness::process::cluster::Cluster;
use serde::Deserialize;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use super::sample::{Sample, Scale, memory_per_member, usage};

const CLIENTS: usize = 16;
const SECRETS: u64 = 3000;
const SECRET_BYTES: usize = 8000;
const UPDATES: usize = 2;
/// The page size of `kubectl` and of informers.
const PAGE_SECRETS: usize = 500;
const NAMESPACE: &str = r#"{"metadata":{"name":"compare"}}"#;
const SECRETS_PATH: &str = "/api/v1/namespaces/compare/secrets";
/// The time between the end of the workload and the measurement of memory. The API server keeps running.
const MEMORY_DELAY: Duration = Duration::from_secs(10);
const STEADY_SECRETS: u64 = 200;
/// 40 writes a second, for 30 s.
const STEADY_INTERVAL: Duration = Duration::from_millis(25);
const STEADY_WRITES: u64 = 1200;

#[derive(Debug, PartialEq, Deserialize)]
struct Secret {
    metadata: Metadata,
    data: Data,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: String,
    resource_version: String,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Data {
    /// Random bytes in Base64.
    value: String,
}

#[derive(Deserialize)]
struct Page {
    metadata: PageMetadata,
    items: Vec<Secret>,
}

#[derive(Deserialize)]
struct PageMetadata {
    /// The token of the next page, which is safe in a URL.
    #[serde(default, rename = "continue")]
    next: String,
}

/// Measures the CPU time of all members from the first start of the API server until it is ready again, and then memory.
pub fn secrets(program: &Program, scale: &Scale, kube_apiserver: &Path) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let runtime = new_runtime()?;

    let before = usage(&mut cluster)?;
    let mut api_server = ApiServer::spawn(kube_apiserver, &cluster.urls())?;
    let written = runtime.block_on(write_and_list(&mut api_server, SECRETS / scale.divisor));
    cluster.check_running()?;
    written?;

    // The API server waits for open connections before it exits. They close with their runtime.
    drop(runtime);
    api_server.respawn()?;
    let runtime = new_runtime()?;
    runtime.block_on(api_server.wait_ready())?;
    let cpu = usage(&mut cluster)?.cpu.saturating_sub(before.cpu);

    std::thread::sleep(MEMORY_DELAY);
    let memory = memory_per_member(&mut cluster)?;
    Ok(Sample::from([
        ("api_server_cpu", cpu.as_secs_f64()),
        ("api_server_anonymous", memory.anonymous_mib),
        ("api_server_resident", memory.resident_mib),
    ]))
}

/// Counts the syncs of all members for the writes of [`secrets`]. Without `strace`, the sample is empty.
pub fn syncs(program: &Program, scale: &Scale, kube_apiserver: &Path) -> anyhow::Result<Sample> {
    let counted = super::syncs::of_cluster(program, scale.members, |cluster| {
        let mut api_server = ApiServer::spawn(kube_apiserver, &cluster.urls())?;
        new_runtime()?.block_on(write_and_list(&mut api_server, SECRETS / scale.divisor))
    })?;
    Ok(Sample::from_iter(counted.map(|count| ("api_server_syncs", count as f64))))
}

/// Measures the CPU time of all members from their start until `write_secrets.py` exits.
pub fn script(program: &Program, scale: &Scale, kube_apiserver: &Path) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let mut api_server = ApiServer::spawn(kube_apiserver, &cluster.urls())?;
    new_runtime()?.block_on(create_namespace(&mut api_server))?;

    let count = (SECRETS / scale.divisor).to_string();
    let ran = run_script(include_str!("write_secrets.py"), &api_server, &[count]);
    cluster.check_running()?;
    ran?;
    Ok(Sample::from([("script_cpu", usage(&mut cluster)?.cpu.as_secs_f64())]))
}

/// Measures the CPU time of all members while one client updates Secrets at a fixed rate.
pub fn steady(program: &Program, scale: &Scale, kube_apiserver: &Path) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let mut api_server = ApiServer::spawn(kube_apiserver, &cluster.urls())?;
    new_runtime()?.block_on(async {
        create_namespace(&mut api_server).await?;
        let mut client = api_server.client().await?;
        let mut secrets = Vec::new();
        for number in 0..STEADY_SECRETS {
            secrets.push(write(&mut client, &format!("secret-{number}"), None).await?);
        }

        let before = usage(&mut cluster)?;
        let mut ticks = tokio::time::interval(STEADY_INTERVAL);
        let start = ticks.tick().await;
        for number in 0..STEADY_WRITES / scale.divisor {
            update(&mut client, &mut secrets[(number % STEADY_SECRETS) as usize]).await?;
            ticks.tick().await;
        }
        let cpu = usage(&mut cluster)?.cpu.saturating_sub(before.cpu);
        Ok(Sample::from([("steady_cpu", cpu.div_duration_f64(start.elapsed()) * 60.0)]))
    })
}

/// Runs Python source, whose first arguments tell it how to reach the API server.
pub(super) fn run_script(
    source: &str,
    api_server: &ApiServer,
    arguments: &[String],
) -> anyhow::Result<()> {
    let status = Command::new("python3")
        .args(["-I", "-c", source])
        .args(api_server.script_arguments())
        .args(arguments)
        .status()
        .context("cannot run python3")?;
    ensure!(status.success(), "the Python client of kube-apiserver failed with {status}");
    Ok(())
}

pub(super) fn new_runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

pub(super) async fn create_namespace(api_server: &mut ApiServer) -> anyhow::Result<()> {
    api_server.wait_ready().await?;
    api_server.client().await?.create("/api/v1/namespaces", NAMESPACE.to_owned()).await?;
    Ok(())
}

async fn write_and_list(api_server: &mut ApiServer, count: u64) -> anyhow::Result<()> {
    create_namespace(api_server).await?;

    let mut writers = JoinSet::new();
    for first in 0..CLIENTS as u64 {
        let names = (first..count).step_by(CLIENTS).map(|number| format!("secret-{number}"));
        writers.spawn(create_and_update(api_server.client().await?, names.collect()));
    }
    let mut written = BTreeMap::new();
    while let Some(secrets) = writers.join_next().await {
        written.extend(secrets??.into_iter().map(|it| (it.metadata.name.clone(), it)));
    }
    check_list(api_server.client().await?, written).await
}

/// Creates all Secrets, and then updates them in rounds. Returns their last versions.
async fn create_and_update(
    mut client: ApiClient,
    names: Vec<String>,
) -> anyhow::Result<Vec<Secret>> {
    let mut secrets = Vec::new();
    for name in names {
        secrets.push(write(&mut client, &name, None).await?);
    }
    for _ in 0..UPDATES {
        for secret in &mut secrets {
            update(&mut client, secret).await?;
        }
    }
    Ok(secrets)
}

async fn update(client: &mut ApiClient, secret: &mut Secret) -> anyhow::Result<()> {
    let Metadata { name, resource_version } = &secret.metadata;
    *secret = write(client, name, Some(resource_version)).await?;
    Ok(())
}

/// Writes new random data. Replaces the Secret if `old_version` is given, and creates the Secret otherwise.
async fn write(
    client: &mut ApiClient,
    name: &str,
    old_version: Option<&str>,
) -> anyhow::Result<Secret> {
    let mut bytes = [0; SECRET_BYTES];
    fastrand::fill(&mut bytes);
    let value = BASE64_STANDARD.encode(bytes);
    let version = old_version.unwrap_or_default();
    let json = format!(
        r#"{{"metadata":{{"name":"{name}","resourceVersion":"{version}"}},"data":{{"value":"{value}"}}}}"#
    );
    let response = match old_version {
        Some(_) => client.update(&format!("{SECRETS_PATH}/{name}"), json).await?,
        None => client.create(SECRETS_PATH, json).await?,
    };

    let secret: Secret = serde_json::from_str(&response).context("a response is no Secret")?;
    let is_as_sent = secret.metadata.name == name && secret.data.value == value;
    ensure!(is_as_sent, "the response to a write of {name} differs from the request");
    ensure!(secret.metadata.resource_version != version, "a write of {name} kept its version");
    Ok(secret)
}

/// Lists the Secrets in pages. Fails unless the list has exactly the `expected` ones.
async fn check_list(
    mut client: ApiClient,
    mut expected: BTreeMap<String, Secret>,
) -> anyhow::Result<()> {
    let mut next = String::new();
    loop {
        let path = format!("{SECRETS_PATH}?limit={PAGE_SECRETS}&continue={next}");
        let response = client.get(&path).await?;
        let page: Page = serde_json::from_str(&response).context("a response is no list")?;
        for listed in &page.items {
            let name = &listed.metadata.name;
            let is_as_written = expected.remove(name).as_ref() == Some(listed);
            ensure!(is_as_written, "the list has {name} twice, or not as it was last written");
        }
        next = page.metadata.next;
        if next.is_empty() {
            ensure!(expected.is_empty(), "the list lacks {} Secrets", expected.len());
            return Ok(());
        }
    }
}

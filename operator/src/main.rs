//! `quorate-operator`: runs the operator, or writes its CustomResourceDefinitions.

mod admission;
mod connections;
mod kubeconfig;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use k8s_openapi::api::core::v1::LocalObjectReference;
use kube::runtime::events::{Recorder, Reporter};
use opentelemetry_sdk::trace::SdkTracerProvider;
use quorate_operator::api::v1alpha1::{Image, PullPolicy};
use quorate_operator::context::Context;
use quorate_operator::lease::WorkLease;
use quorate_operator::{api, controller, metrics, rights, telemetry};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Reconciles mostly build and drop JSON trees. The allocator of glibc needs a quarter of their CPU time.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Each thread keeps a stack and an arena. Without this limit, the operator would need more memory on a larger node.
const THREADS_MAX: usize = 4;

/// Without optimization, a reconcile that recreates a StatefulSet exceeds the default of 2 MiB. Unused pages cost nothing.
const STACK_BYTES: usize = 8 << 20;

/// The time for the last reconciles after SIGTERM. The rest of the pod's 30 s is for releasing the Lease.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);

/// Runs Quorate clusters on Kubernetes.
#[derive(Parser)]
#[command(name = "quorate-operator", version, about)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Watches all QuorateClusters and keeps them as their specs say.
    Run(Box<RunArgs>),
    /// Writes the CustomResourceDefinitions as YAML files.
    Crds {
        /// The directory for the files. It must exist.
        directory: PathBuf,
    },
}

#[derive(clap::Args)]
struct RunArgs {
    /// Image for members of clusters that name none, as REPOSITORY:TAG.
    #[arg(long, env = "MEMBER_IMAGE", value_parser = parse_image)]
    member_image: Image,
    /// Pull policy of that image: Always, IfNotPresent or Never.
    #[arg(long, env = "MEMBER_PULL_POLICY", value_parser = parse_policy)]
    member_pull_policy: Option<PullPolicy>,
    /// Pull Secrets of that image, separated by commas. Each namespace with a cluster needs them.
    #[arg(long, env = "MEMBER_PULL_SECRETS", value_delimiter = ',')]
    member_pull_secrets: Vec<String>,
    /// Whether new clusters run as user 65532. With false, the platform assigns the user.
    #[arg(long, env = "MEMBER_FIXED_USER", default_value_t = true, action = clap::ArgAction::Set)]
    member_fixed_user: bool,
    /// Name of the operator's pod, for Events.
    #[arg(long, env = "POD_NAME", default_value = "quorate-operator")]
    pod_name: String,
    /// Namespace of the Lease that lets one of several operator processes work.
    #[arg(long, env = "POD_NAMESPACE", default_value = "default")]
    pod_namespace: String,
    /// The only namespace whose clusters this operator runs. Default: all namespaces.
    #[arg(long, env = "WATCH_NAMESPACE")]
    watch_namespace: Option<String>,
    /// Address for /healthz and /metrics.
    #[arg(long, env = "HTTP_ADDRESS", default_value = "0.0.0.0:8080")]
    http_address: SocketAddr,
    /// OpenTelemetry collector that takes traces by OTLP over gRPC, such as https://collector:4317. Default: the variable
    /// OTEL_EXPORTER_OTLP_ENDPOINT, or no traces.
    #[arg(long)]
    traces_endpoint: Option<String>,
}

fn parse_image(text: &str) -> Result<Image, &'static str> {
    Image::parse(text).ok_or("it has no tag")
}

fn parse_policy(text: &str) -> Result<PullPolicy, serde_json::Error> {
    serde_json::from_value(text.into())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    match Args::parse().command {
        Command::Run(args) => {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            runtime.worker_threads(cores.min(THREADS_MAX));
            runtime.thread_stack_size(STACK_BYTES).enable_all().build()?.block_on(run(*args))
        }
        Command::Crds { directory } => write_crds(&directory),
    }
}

fn write_crds(directory: &Path) -> Result<(), Box<dyn std::error::Error>> {
    for (file, yaml) in api::crds() {
        std::fs::write(directory.join(file), yaml)?;
    }
    Ok(())
}

/// The operator keeps a connection to each member. A soft limit of 1,024 open files would end near 300 clusters.
fn raise_file_limit() {
    let files = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }) {
        tracing::warn!(%error, limit = files.current, "the operator cannot raise its limit of open files");
    }
}

/// Starts the log and the traces. Pods often get OpenTelemetry's variables from a webhook, so no value of these variables
/// may keep the operator from running its clusters.
fn start_telemetry(flag: Option<&str>) -> Option<SdkTracerProvider> {
    let traces = telemetry::collector_url(flag).map(|url| telemetry::traces_to(&url)).transpose();
    telemetry::subscriber(traces.as_ref().ok().and_then(Option::as_ref)).init();
    traces.unwrap_or_else(|error| {
        tracing::warn!(%error, "the operator runs without traces");
        None
    })
}

async fn run(args: RunArgs) -> Result<(), Box<dyn std::error::Error>> {
    let traces = start_telemetry(args.traces_endpoint.as_deref());
    raise_file_limit();
    let config = kubeconfig::read().await?;
    let client = connections::renewing(move || config.clone().try_into())?;
    let pull_secrets = args.member_pull_secrets.into_iter().filter(|name| !name.is_empty());
    let started = k8s_openapi::jiff::Timestamp::now().as_millisecond();
    let reporter = Reporter {
        controller: "quorate-operator".to_owned(),
        instance: Some(args.pod_name.clone()),
    };
    let context = Context {
        events: Recorder::new(client.clone(), reporter),
        client,
        member_image: Image {
            pull_policy: args.member_pull_policy,
            pull_secrets: pull_secrets.map(|name| LocalObjectReference { name }).collect(),
            ..args.member_image
        },
        watch_namespace: args.watch_namespace.filter(|namespace| !namespace.is_empty()),
        identity: format!("{}/{started}", args.pod_name),
    };
    let context = Arc::new(context);
    metrics::ACTIVE.set(0);
    let lease = WorkLease::new(&context, &args.pod_namespace);
    tracing::info!(operator = context.identity, "the operator started");
    tokio::select! {
        served = metrics::serve(args.http_address) => served?,
        never = rights::watch(&context, &args.pod_namespace) => match never {},
        result = work(context.clone(), &lease, &args.pod_namespace, args.member_fixed_user) => result?,
    }
    lease.release().await;
    if let Some(Err(error)) = traces.map(|traces| traces.shutdown()) {
        tracing::warn!(%error, "the last traces were not sent");
    }
    Ok(())
}

/// Reconciles clusters whenever this process has the Lease, until Kubernetes asks the process to end.
async fn work(
    context: Arc<Context>,
    lease: &WorkLease,
    namespace: &str,
    has_fixed_user: bool,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => return Ok(()),
        () = admission::await_cluster_kind(&context.client, namespace) => {}
    }
    loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => return Ok(()),
            () = lease.acquire() => {}
        }
        tracing::info!("this operator process works now");
        metrics::ACTIVE.set(1);
        let mut is_stopping = false;
        let stop = async {
            terminate.recv().await;
            is_stopping = true;
            sleep(STOP_TIME_MAX).await;
        };
        // In a task of their own, busy controllers cannot delay a renewal. Dropping the set ends them.
        let mut controllers = JoinSet::new();
        controllers.spawn(controller::run_with(context.clone(), has_fixed_user));
        tokio::select! {
            // After the signal, the controllers finish their reconciles.
            Some(ended) = controllers.join_next() => return Ok(ended?),
            // A signal right after the start may have passed the controllers.
            () = stop => {}
            () = lease.keep() => {}
        }
        controllers.shutdown().await;
        if is_stopping {
            return Ok(());
        }
        metrics::stand_by();
        tracing::warn!("this operator process has stopped working, and waits for the Lease");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_of_member_image_keeps_its_digest() {
        let parsed = parse_image("registry:5000/quorate:0.1.0@sha256:abc").unwrap();
        assert_eq!(parsed.repository.unwrap(), "registry:5000/quorate");
        assert_eq!(parsed.tag.unwrap(), "0.1.0@sha256:abc");
    }
}

//! Measures the rows of the table, and prints each row as soon as it is known.

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use kube::api::DeleteParams;
use parking_lot::Mutex;
use rustix::process::{Signal, kill_process};
use tokio::time::sleep;

use crate::fleet::{ClusterName, Fleet, KEY_SECRET, Scenario};
use crate::members::{Outage, REPLICAS};
use crate::operator::{self, Usage};
use crate::proxy::{Counts, Proxy, RequestClass, Verb};
use crate::workloads::{Namespaced, Workloads};
use crate::{Args, Row, wait_until};

/// The requests a minute that `--check` allows an idle cluster. Seven of them poll objects that cannot be watched.
const IDLE_REQUESTS_MAX: f64 = 12.0;
const DELAYS: [Duration; 2] = [Duration::from_millis(1600), Duration::from_secs(3)];
/// The operator polls members at this interval. The failures are spread over one interval.
const MEMBER_POLL: Duration = Duration::from_secs(10);

pub(crate) struct Benchmark<'a> {
    pub(crate) args: &'a Args,
    pub(crate) fleet: Fleet,
    pub(crate) workloads: &'a Workloads,
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) usage: Arc<Mutex<Usage>>,
    pub(crate) idle: Vec<ClusterName>,
}

/// The operator's costs during some time.
struct Window {
    counts: Counts,
    minutes: f64,
    cpu: Duration,
}

impl Window {
    /// Returns the requests a minute in the namespaces of a scenario, with one verb or with any.
    fn rate(&self, scenario: Option<Scenario>, verb: Option<Verb>) -> f64 {
        let counted = self.counts.iter().filter(|(class, _)| {
            class.scenario == scenario && verb.is_none_or(|verb| verb == class.verb)
        });
        f64::from(counted.map(|(_, count)| count).sum::<u32>()) / self.minutes
    }

    fn describe(&self, scenario: Option<Scenario>, clusters: u32) -> String {
        let [all, lists, writes] = [None, Some(Verb::List), Some(Verb::Write)]
            .map(|verb| self.rate(scenario, verb) / f64::from(clusters));
        format!("{all:.1}, with {lists:.1} lists and {writes:.1} writes")
    }

    fn cpu_ms_per_minute(&self) -> f64 {
        self.cpu.as_secs_f64() * 1000.0 / self.minutes
    }
}

fn print_row(name: impl Display, value: impl Display) {
    println!("| {name} | {value} |");
}

impl Benchmark<'_> {
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        let has = |row| self.args.rows.contains(&row);
        self.wait_active().await?;
        sleep(operator::SAMPLE_INTERVAL * 2).await;
        let empty = self.usage();
        let mut created = 0;
        for &count in &self.args.clusters {
            println!("\n| | {count} clusters |\n|---|---|");
            self.create(&self.idle[created..count as usize]).await?;
            created = count as usize;
            self.wait_for_last_job().await?;
            if has(Row::Idle) {
                self.measure_idle(count, empty).await?;
            }
        }

        if has(Row::Failure) {
            self.measure_failures("alone").await?;
        }
        if has(Row::Takeover) {
            self.measure_takeover().await?;
        }
        if has(Row::Secret) {
            self.measure_secrets().await?;
        }
        if has(Row::Stuck) {
            self.measure_stuck().await?;
        }
        if has(Row::Stuck) && has(Row::Failure) {
            self.measure_failures(&format!("beside {} stuck clusters", self.args.stuck)).await?;
        }
        if has(Row::Slow) {
            self.measure_slow_api().await?;
        }
        if has(Row::Blind) {
            self.measure_silent_api().await?;
        }
        if has(Row::Users) {
            self.measure_users().await?;
        }

        let usage = self.usage();
        let denied = self.proxy.denied.lock().clone();
        print_row("peak RSS of the whole run", format!("{:.0} MiB", usage.rss_mib_max));
        print_row("operator exits in the whole run", usage.exits);
        ensure!(denied.is_empty(), "the chart's RBAC rules denied these requests: {denied:?}");
        ensure!(!self.args.check || usage.exits == 0, "the operator exited");
        Ok(())
    }

    fn usage(&self) -> Usage {
        *self.usage.lock()
    }

    async fn wait_active(&self) -> anyhow::Result<Duration> {
        wait_until("the start of the operator", self.args.times.timeout, operator::is_active).await
    }

    async fn create(&self, clusters: &[ClusterName]) -> anyhow::Result<()> {
        self.proxy.counts.lock().clear();
        let started = Instant::now();
        self.fleet.create(clusters).await?;
        let waited = self.fleet.wait_ready(clusters, self.args.times.timeout).await;
        let usage = self.usage();
        let requests: u32 = self.proxy.counts.lock().values().sum();
        print_row("created at once: operator exits", usage.exits);
        print_row("created at once: peak RSS", format!("{:.0} MiB", usage.rss_mib_max));
        self.print_counts();
        waited?;
        print_row(
            "created at once: time until all are ready",
            format!("{:.0?}", started.elapsed()),
        );
        print_row(
            "created at once: all requests, for each new cluster",
            requests as usize / clusters.len(),
        );
        Ok(())
    }

    /// Waits until the operator has stopped writing Jobs. A forecast Job follows the first backup of a ready cluster.
    async fn wait_for_last_job(&self) -> anyhow::Result<Duration> {
        let scenario = Some(Scenario::Idle);
        let class = RequestClass { scenario, verb: Verb::Write, resource: "jobs".to_owned() };
        let writes = || self.proxy.counts.lock().get(&class).copied();
        wait_until("the last Job", self.args.times.timeout, async || {
            let before = writes();
            sleep(self.args.times.settle).await;
            writes() == before
        })
        .await
    }

    fn print_counts(&self) {
        if self.args.verbose {
            for (class, count) in &*self.proxy.counts.lock() {
                let scenario = class.scenario.map_or("fixed", Scenario::name);
                eprintln!("{count:>8} {scenario} {:?} {}", class.verb, class.resource);
            }
        }
    }

    async fn observe(&self) -> Window {
        self.proxy.counts.lock().clear();
        let cpu_before = self.usage().cpu;
        let started = Instant::now();
        sleep(self.args.times.window).await;
        let counts = self.proxy.counts.lock().clone();
        let minutes = started.elapsed().as_secs_f64() / 60.0;
        self.print_counts();
        Window { counts, minutes, cpu: self.usage().cpu - cpu_before }
    }

    /// `empty` is the usage of the operator without clusters.
    async fn measure_idle(&self, count: u32, empty: Usage) -> anyhow::Result<()> {
        let names = &self.idle[..count as usize];
        let window = self.observe().await;
        let clusters = f64::from(count);
        let idle = Some(Scenario::Idle);
        print_row("requests a minute for each idle cluster", window.describe(idle, count));
        print_row("requests a minute for the operator itself", window.describe(None, 1));
        let rss_mib = self.usage().rss_mib;
        print_row("RSS without clusters", format!("{:.0} MiB", empty.rss_mib));
        print_row("steady RSS", format!("{rss_mib:.0} MiB"));
        let cpu_ms = window.cpu_ms_per_minute() / clusters;
        print_row("CPU time a minute for each idle cluster", format!("{cpu_ms:.1} ms"));

        // A cluster that has stopped working would make the figures meaningless.
        print_row("clusters that are still ready", self.fleet.count_ready(names));
        if !self.args.check {
            return Ok(());
        }
        self.fleet.wait_ready(names, Duration::ZERO).await?;
        let requests = window.rate(idle, None) / clusters;
        ensure!(
            requests <= IDLE_REQUESTS_MAX,
            "an idle cluster costs {requests:.1} requests a minute, but at most {IDLE_REQUESTS_MAX} are allowed"
        );
        Ok(())
    }

    async fn measure_stuck(&self) -> anyhow::Result<()> {
        // The first scenarios get the remainder.
        let counts = [2, 1, 0].map(|extra| (self.args.stuck + extra) / 3);
        for (scenario, count) in Scenario::STUCK.into_iter().zip(counts) {
            let clusters = scenario.clusters(count, self.args.one_namespace);
            self.fleet.create(&clusters).await?;
            if scenario == Scenario::Unreachable {
                self.fleet.wait_ready(&clusters, self.args.times.timeout).await?;
                for cluster in &clusters {
                    let address = |ordinal| self.workloads.members.address(cluster, ordinal);
                    (0..REPLICAS).try_for_each(|at| Outage::PacketLoss.begin(address(at)))?;
                }
            }
        }
        sleep(self.args.times.stuck_for).await;

        let window = self.observe().await;
        for (scenario, count) in Scenario::STUCK.into_iter().zip(counts) {
            let example = &scenario.clusters(1, self.args.one_namespace)[0];
            let name = format!(
                "requests a minute for each {} cluster after {:?} ({})",
                scenario.name(),
                self.args.times.stuck_for,
                self.fleet.unready_reason(example),
            );
            print_row(name, window.describe(Some(scenario), count));
        }
        let cpu_ms = window.cpu_ms_per_minute();
        print_row("CPU time a minute for all clusters, idle and stuck", format!("{cpu_ms:.0} ms"));
        Ok(())
    }

    fn samples(&self) -> impl Iterator<Item = &ClusterName> {
        self.idle.iter().take(self.args.samples as usize)
    }

    async fn measure_failures(&self, circumstances: &str) -> anyhow::Result<()> {
        for (outage, name) in
            [(Outage::Crash, "crash and pod event"), (Outage::PacketLoss, "silence")]
        {
            let failures = self.samples().zip(0..).map(|(cluster, index)| async move {
                sleep(MEMBER_POLL * index / self.args.samples).await;
                self.fail_member(cluster, outage).await
            });
            let times = summarize(try_join_all(failures).await?);
            print_row(format!("from a member's {name} to the status, {circumstances}"), times);
            sleep(self.args.times.settle).await;
        }
        Ok(())
    }

    /// Lets a follower fail and recover. Returns the time until the status of its cluster showed the failure.
    async fn fail_member(&self, cluster: &ClusterName, outage: Outage) -> anyhow::Result<Duration> {
        let timeout = self.args.times.timeout;
        let ordinal = REPLICAS - 1;
        let address = self.workloads.members.address(cluster, ordinal);
        let is_whole = || self.fleet.clusters.is(&cluster.namespace, &cluster.name, "Ready");
        wait_until("a ready cluster", timeout, async || is_whole()).await?;

        outage.begin(address)?;
        let failed = Instant::now();
        if outage == Outage::Crash {
            self.workloads.set_ready(cluster, ordinal, false).await?;
        }
        wait_until("the report of a failed member", timeout, async || !is_whole()).await?;
        let elapsed = failed.elapsed();

        outage.end(address)?;
        if outage == Outage::Crash {
            self.workloads.set_ready(cluster, ordinal, true).await?;
        }
        wait_until("the recovery of a member", timeout, async || is_whole()).await?;
        Ok(elapsed)
    }

    async fn measure_takeover(&self) -> anyhow::Result<()> {
        let timeout = self.args.times.timeout;
        let pid = self.usage.lock().pid.take().context("the operator does not run")?;
        kill_process(pid, Signal::TERM)?;
        wait_until("a new operator", timeout, async || self.usage().pid.is_some()).await?;
        self.wait_active().await?;

        // The operator lists the clusters by name, so this one has the last turn.
        let last = self.idle.iter().max_by_key(|it| it.to_string()).context("no cluster exists")?;
        let failure = async {
            sleep(MEMBER_POLL).await;
            self.fail_member(last, Outage::Crash).await
        };
        let all = wait_until("the first pass of each cluster", timeout, async || {
            // The page grows with the number of clusters.
            sleep(Duration::from_secs(1)).await;
            operator::count_reconciled().await >= self.idle.len()
        });
        let (failure, all) = tokio::try_join!(failure, all)?;
        print_row("takeover: time until all clusters are reconciled", format!("{all:.0?}"));
        print_row("takeover: from a crash after 10 s to the status", format!("{failure:.2?}"));
        sleep(self.args.times.settle).await;
        Ok(())
    }

    async fn measure_secrets(&self) -> anyhow::Result<()> {
        let times = try_join_all(self.samples().map(|it| self.delete_certificate(it))).await?;
        print_row("from the deletion of a certificate's Secret to its return", summarize(times));
        let times = try_join_all(self.samples().map(|it| self.correct_key(it))).await?;
        print_row("from a corrected backup key to a ready schedule", summarize(times));
        sleep(self.args.times.settle).await;
        Ok(())
    }

    async fn delete_certificate(&self, cluster: &ClusterName) -> anyhow::Result<Duration> {
        self.delete::<Secret>(cluster, &format!("{}-client", cluster.name)).await
    }

    /// Deletes an object of the operator, and returns the time until the operator has written the object again.
    async fn delete<K: Namespaced>(
        &self,
        cluster: &ClusterName,
        name: &str,
    ) -> anyhow::Result<Duration> {
        let api = self.workloads.api::<K>(&cluster.namespace);
        api.delete(name, &DeleteParams::default()).await?;
        wait_until(&format!("the return of {name}"), self.args.times.timeout, async || {
            // Each poll is a request, and must not load the API server.
            sleep(Duration::from_millis(500)).await;
            api.get_metadata(name).await.is_ok()
        })
        .await
    }

    async fn measure_silent_api(&self) -> anyhow::Result<()> {
        let cluster = &self.idle[0];
        let quotas = format!("{}-quotas", cluster.name);
        self.proxy.power_cut.notify_waiters();
        let (service, file) = tokio::try_join!(
            self.delete::<Service>(cluster, &cluster.name),
            self.delete::<ConfigMap>(cluster, &quotas)
        )?;
        print_row(
            "silent connections: return of a Service · the quota file",
            format!("{service:.0?} · {file:.0?}"),
        );
        Ok(())
    }

    async fn measure_users(&self) -> anyhow::Result<()> {
        let cluster = &self.idle[0];
        for added in [0, 199] {
            let names = Vec::from_iter((0..added).map(|number| format!("user{number}")));
            try_join_all(
                names
                    .iter()
                    .map(|name| self.fleet.add_user(cluster, name, self.args.times.timeout)),
            )
            .await?;
            sleep(self.args.times.settle).await;
            if let Some(name) = names.last() {
                let returned = self.delete::<Secret>(cluster, name).await?;
                print_row("200 users: return of a user's Secret", format!("{returned:.0?}"));
                sleep(self.args.times.settle).await;
            }
            *self.proxy.delay.lock() = DELAYS[1];
            let shown = self.fail_member(cluster, Outage::Crash).await?;
            *self.proxy.delay.lock() = Duration::ZERO;
            let name = format!(
                "{} users, and each request takes 3 s: from a crash to the status",
                added + 1
            );
            print_row(name, format!("{shown:.0?}"));
        }
        Ok(())
    }

    /// Removes the backup key for a while. Returns the time from its return until the schedule is ready.
    async fn correct_key(&self, cluster: &ClusterName) -> anyhow::Result<Duration> {
        let timeout = self.args.times.timeout;
        let is_ready = || self.fleet.schedules.is(&cluster.namespace, &cluster.name, "Ready");
        let secrets = self.workloads.api::<Secret>(&cluster.namespace);
        // The clusters of one namespace share the key, so another sample may have deleted it.
        let _ = secrets.delete(KEY_SECRET, &DeleteParams::default()).await;
        wait_until("the report of a missing key", timeout, async || !is_ready()).await?;
        sleep(self.args.times.stuck_for).await;
        self.fleet.create_key(cluster).await?;
        wait_until("a ready schedule", timeout, async || is_ready()).await
    }

    async fn measure_slow_api(&self) -> anyhow::Result<()> {
        for delay in DELAYS {
            self.wait_active().await?;
            let exits = self.usage().exits;
            let window = self.args.times.window;
            *self.proxy.delay.lock() = delay;
            let exited = wait_until("an exit", window, async || self.usage().exits > exits).await;
            let outcome = match exited {
                Ok(elapsed) => format!("exits after {elapsed:.0?}"),
                Err(_) if operator::is_active().await => {
                    format!("holds the Lease after {window:?}")
                }
                Err(_) => format!("runs without the Lease after {window:?}"),
            };
            *self.proxy.delay.lock() = Duration::ZERO;
            print_row(format!("each request takes {delay:?}"), outcome);
        }
        Ok(())
    }
}

fn summarize(mut times: Vec<Duration>) -> String {
    times.sort();
    let [median, longest] = [times.len() / 2, times.len() - 1].map(|at| times[at].as_secs_f64());
    format!("median {median:.2} s, at most {longest:.2} s")
}

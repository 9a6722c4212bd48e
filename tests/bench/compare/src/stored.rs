//! Reads and updates of a store of 1 GiB, which is far larger than the caches of the servers.
//!
//! Small and large values alternate in the store, and neighbouring keys are far apart in it. The page cache is warm.

use quorate_harness::load::{Keys, Plan, WatchStream, Work, connect};
use quorate_harness::login::Login;
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::WatchCreateRequest;
use tonic::metadata::AsciiMetadataValue;

use super::cache::CachedFile;
use super::sample::{
    KEY_BYTES, Sample, Scale, ThreadTimes, VALUE_BYTES, measure, run_on, settle, usage, value,
};

/// The number of small values, and of large values.
const KEYS: u64 = 245_000;
const OBJECT_BYTES: usize = 4000;
const HUGE_BYTES: usize = 10_000;
const GETS: u64 = 80_000;
/// The values that all ranges of one size read together.
const RANGE_VALUES: u64 = 200_000;
const SWAPS: u64 = 10_000;
/// The watch streams of the Kubernetes mix, as of three API servers.
const WATCHES: usize = 3;

struct Store {
    cluster: Cluster,
    urls: Vec<String>,
    small: Keys,
    objects: Keys,
    divisor: u64,
    sample: Sample,
    cached: Vec<CachedFile>,
}

/// Measures the CPU time of reads, in microseconds per operation.
pub fn reads(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut store = Store::fill(program, scale)?;
    store.gets(["get_cpu", "get_busiest_thread", "get_serial_share"], None)?;
    for (names, count) in [
        (["range_100_cpu", "range_100_busiest_thread", "range_100_serial_share"], 100),
        (["range_500_cpu", "range_500_busiest_thread", "range_500_serial_share"], 500),
    ] {
        let work = Work::Get { keys: store.objects.clone(), count, token: None };
        store.read(names, RANGE_VALUES / count, work)?;
    }
    for member in 0..scale.members {
        store.cluster.terminate(member)?;
        store.cluster.restart(member)?;
    }
    store.urls = store.cluster.urls_from_leader()?;
    store.gets(
        ["restarted_get_cpu", "restarted_get_busiest_thread", "restarted_get_serial_share"],
        None,
    )?;
    Login::secure(&store.urls[0])?;
    let token = Login::of("shop", &store.urls[0])?.token.parse()?;
    store
        .gets(["user_get_cpu", "user_get_busiest_thread", "user_get_serial_share"], Some(token))?;
    Ok(store.sample)
}

/// Measures the CPU time of updates with their flushes, in microseconds per operation.
pub fn updates(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut store = Store::fill(program, scale)?;
    let (keys, object) = (store.objects.clone(), value(OBJECT_BYTES));
    store.write("swap_cpu", Work::Swap { keys: keys.clone(), value: object.clone() })?;
    store
        .write("huge_put_cpu", Work::Put { keys: store.small.clone(), value: value(HUGE_BYTES) })?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (key, range_end) = ("registry/".into(), "registry0".into());
    let create = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let mut watches = tokio::task::JoinSet::new();
    for url in store.urls.iter().cycle().take(WATCHES) {
        let open = async { WatchStream::open_with(connect(url).await?, &create, 1).await };
        let mut stream = runtime.block_on(open)?;
        watches.spawn_on(async move { stream.take(SWAPS / store.divisor).await }, runtime.handle());
    }
    let watching = std::thread::spawn(move || runtime.block_on(watches.join_all()));
    store.write("kubernetes_cpu", Work::Kubernetes { keys, value: object })?;
    watching.join().expect("the watches do not panic").into_iter().collect::<Result<(), _>>()?;
    Ok(store.sample)
}

impl Store {
    fn fill(program: &Program, scale: &Scale) -> anyhow::Result<Self> {
        let program = program.clone().with(&["--quota-backend-bytes=8589934592"]);
        let mut cluster = Cluster::start_direct(&program, scale.members)?;
        let urls = cluster.urls_from_leader()?;
        let [small, objects] = ["shop/", "registry/"]
            .map(|prefix| Keys::below(prefix, KEYS / scale.divisor, KEY_BYTES));
        let sets =
            vec![(small.clone(), value(VALUE_BYTES)), (objects.clone(), value(OBJECT_BYTES))];
        let (operations, work) = (Work::fills(&small), Work::Fill { sets });
        run_on(&mut cluster, &Plan { urls: &urls, clients: 8, connections: 8, operations, work })?;
        settle(&mut cluster)?;
        let (sample, cached) = (Sample::new(), Vec::new());
        Ok(Self { cluster, urls, small, objects, divisor: scale.divisor, sample, cached })
    }

    /// Locks the state stores into the page cache, as far as they have grown.
    fn warm(&mut self) -> anyhow::Result<()> {
        let cached =
            self.cluster.as_mut().iter().map(|server| CachedFile::of(&server.state_path()));
        self.cached = cached.collect::<anyhow::Result<_>>()?;
        Ok(())
    }

    fn gets(
        &mut self,
        names: [&'static str; 3],
        token: Option<AsciiMetadataValue>,
    ) -> anyhow::Result<()> {
        self.read(names, GETS, Work::Get { keys: self.small.clone(), count: 1, token })
    }

    fn read(
        &mut self,
        [cpu, shares @ ..]: [&'static str; 3],
        operations: u64,
        work: Work,
    ) -> anyhow::Result<()> {
        self.warm()?;
        let plan = plan(&self.urls, operations / self.divisor, work);
        let (before, threads) = (usage(&mut self.cluster)?.cpu, ThreadTimes::of(&self.cluster[0])?);
        run_on(&mut self.cluster, &plan)?;
        let used = usage(&mut self.cluster)?.cpu.saturating_sub(before);
        self.sample.insert(cpu, used.as_secs_f64() * 1e6 / plan.operations as f64);
        self.sample.extend(shares.into_iter().zip(threads.shares(&self.cluster[0])?));
        Ok(())
    }

    fn write(&mut self, cpu: &'static str, work: Work) -> anyhow::Result<()> {
        self.warm()?;
        let plan = plan(&self.urls, SWAPS / self.divisor, work);
        let (_, used) = measure(&mut self.cluster, &plan)?;
        self.sample.insert(cpu, used.cpu.as_secs_f64() * 1e6 / plan.operations as f64);
        Ok(())
    }
}

fn plan(urls: &[String], operations: u64, work: Work) -> Plan<'_> {
    Plan { urls, clients: 64, connections: 8, operations, work }
}

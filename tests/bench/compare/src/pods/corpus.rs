//! Gets the values of the large Pods from a real `kube-apiserver`, so that they compress as those of a cluster do.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_harness::load::Session;
use quorate_harness::load::pods::{Corpus, PREFIX, PREFIX_END};
use quorate_harness::process::api_server::{Additions, ApiServer};
use quorate_harness::process::{Program, Server};
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::mvccpb::KeyValue;

use crate::kubernetes::{create_namespace, new_runtime, run_script};

const FLAGS: [&str; 2] = [
    // No controller runs, so nothing creates the objects that these plugins look up.
    "--disable-admission-plugins=ServiceAccount,Priority",
    "--etcd-compaction-interval=0",
];

/// Makes the corpus at the first call. Later calls return the same one, so that both servers get the same values.
pub(super) fn shared(program: &Program, kube_apiserver: &Path) -> anyhow::Result<Arc<Corpus>> {
    static SHARED: Mutex<Option<Arc<Corpus>>> = Mutex::new(None);
    let mut shared = SHARED.lock();
    let corpus = match shared.take() {
        Some(corpus) => corpus,
        None => Arc::new(make(program, kube_apiserver)?),
    };
    Ok(Arc::clone(shared.insert(corpus)))
}

fn make(program: &Program, kube_apiserver: &Path) -> anyhow::Result<Corpus> {
    let server = Server::start(program)?;
    let additions = Additions { flags: &FLAGS, ..Additions::default() };
    let mut api_server = ApiServer::spawn_with(kube_apiserver, &[server.url()], &additions)?;
    new_runtime()?.block_on(create_namespace(&mut api_server))?;
    run_script(include_str!("write_pods.py"), &api_server, &[])?;

    let mut session = Session::open(&server.url())?;
    let all =
        RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..Default::default() };
    let pods = session.range(all)?.0.kvs.into_iter();
    let pods = pods.map(|last| versions(&mut session, KeyValue::decode(last)?));
    Ok(Corpus::new(pods.collect::<anyhow::Result<_>>()?))
}

/// Returns all values that a key has had, from its creation on.
fn versions(session: &mut Session, mut pair: KeyValue) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut values = vec![pair.value.to_vec()];
    while pair.version > 1 {
        let revision = pair.mod_revision - 1;
        let mut found =
            session.range(RangeRequest { key: pair.key, revision, ..Default::default() })?.0;
        pair =
            KeyValue::decode(found.kvs.pop().context("an earlier version of a Pod is missing")?)?;
        values.push(pair.value.to_vec());
    }
    values.reverse();
    Ok(values)
}

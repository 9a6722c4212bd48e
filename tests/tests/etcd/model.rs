//! The model that judges the simulator's members answers as a real etcd does: random requests get equal replies.

use anyhow::{Context as _, ensure};
use quorate_harness::diff::normal::{omit_keys_only_leases, visit_ranges};
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use quorate_seeds::Rng;
use quorate_simulator::model::{Model, Reply, Request};
use quorate_simulator::workload::{Shape, Workload};
use tonic::transport::Channel;

use super::{Outcome, etcd, runtime};

const SEEDS: std::ops::Range<u64> = 1..4;
const REQUESTS: usize = 4000;
/// The leases that puts name.
const LEASES: i64 = 8;

struct Clients {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
}

impl Clients {
    async fn call(&mut self, request: Request) -> Result<Reply, tonic::Status> {
        let reply = match request {
            Request::Range(request) => Reply::Range(self.kv.range(request).await?.into_inner()),
            Request::Put(request) => Reply::Put(self.kv.put(request).await?.into_inner()),
            Request::DeleteRange(request) => {
                Reply::DeleteRange(self.kv.delete_range(request).await?.into_inner())
            }
            Request::Txn(request) => Reply::Txn(self.kv.txn(request).await?.into_inner()),
            Request::Compact(request) => {
                Reply::Compact(self.kv.compact(request).await?.into_inner())
            }
            Request::HashKv(request) => {
                Reply::HashKv(self.maintenance.hash_kv(request).await?.into_inner())
            }
            Request::LeaseRevoke(request) => {
                Reply::LeaseRevoke(self.lease.lease_revoke(request).await?.into_inner())
            }
        };
        Ok(reply.normalized())
    }
}

#[test]
fn model_answers_as_etcd() -> Outcome {
    let etcd = etcd()?.with(&["--unsafe-no-fsync"]);
    for seed in SEEDS.map(quorate_seeds::seed) {
        let server = Server::start(&etcd)?;
        let compared = runtime()?.block_on(async {
            let channel = connect(&server.url()).await?;
            let kv = KvClient::new(channel.clone());
            let lease = LeaseClient::new(channel.clone());
            let maintenance = MaintenanceClient::new(channel);
            compare(&mut Clients { kv, lease, maintenance }, seed).await
        });
        compared.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

fn compacted_or_hashed(request: &Request, model: &Model) -> Option<i64> {
    match request {
        Request::Compact(compaction) => Some(compaction.revision),
        Request::HashKv(hash) if hash.revision == 0 => Some(model.revision()),
        Request::HashKv(hash) => Some(hash.revision),
        _ => None,
    }
}

/// Returns whether a revision deletes a key and puts it again. etcd's compaction and hash overlook that put.
fn replaces_key(model: &Model, revision: i64) -> bool {
    let changes = model.changes_at(revision);
    changes.iter().any(|(key, version)| version.kv.is_none() && model.at(key, revision).is_some())
}

fn without_keys_only_leases(request: &Request, mut reply: Reply) -> Reply {
    match (request, &mut reply) {
        (Request::Range(request), Reply::Range(reply)) => omit_keys_only_leases(request, reply),
        (Request::Txn(request), Reply::Txn(reply)) => {
            visit_ranges(request, reply, omit_keys_only_leases)
        }
        _ => {}
    }
    reply
}

async fn compare(clients: &mut Clients, seed: u64) -> Outcome {
    let mut model = Model::new();
    let mut workload = Workload::new(Shape::default(), Rng::new(seed));
    let mut refused = 0;
    let mut leases: Vec<i64> = (1..=LEASES).collect();
    for &id in &leases {
        clients.lease.lease_grant(LeaseGrantRequest { id, ttl: 3600 }).await?;
        model.grant_lease(id);
    }
    workload.set_leases(leases.clone());
    for at in 0..REQUESTS {
        let mut request = workload.next_request(model.revision());
        if at % (REQUESTS / leases.len().max(2)) == 1
            && let Some(id) = leases.pop()
        {
            workload.set_leases(leases.clone());
            request = Request::LeaseRevoke(LeaseRevokeRequest { id });
        }
        if let Request::Compact(compaction) = &mut request {
            // etcd deletes the rows of other compactions later, which changes its hashes.
            compaction.physical = true;
        }
        if compacted_or_hashed(&request, &model).is_some_and(|at| replaces_key(&model, at)) {
            continue;
        }
        let expected = model.call(&request).map(|reply| without_keys_only_leases(&request, reply));
        let given = clients.call(request.clone()).await;
        refused += usize::from(expected.is_err());
        match (&expected, &given) {
            (Ok(expected), Ok(given)) => {
                ensure!(expected == given, "{at}: {request:?}\nmodel {expected:?}\netcd {given:?}");
            }
            (Err(refusal), Err(status)) => {
                ensure!(
                    refusal.text() == status.message() && refusal.code() == status.code() as i32,
                    "{at}: {request:?}\nmodel {refusal:?}\netcd {status:?}"
                );
            }
            _ => anyhow::bail!("{at}: {request:?}\nmodel {expected:?}\netcd {given:?}"),
        }
    }
    ensure!(refused > 50 && refused < REQUESTS / 2, "{refused} requests were refused");
    Ok(())
}

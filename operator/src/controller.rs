//! Runs a controller for each kind. `watches` wakes their queues, and `queue` decides when a pass runs.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kube::ResourceExt as _;
use kube::runtime::Controller;
use kube::runtime::controller::{self, Action};
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::api::v1alpha1::QuorateUser;
use crate::backup::{self, Restarts};
use crate::cache::{Cache, Pass, Polling};
use crate::cluster::secure::users::report_missing_cluster;
use crate::cluster::{self, quotas};
use crate::context::Context;
use crate::metrics;
use crate::queue::{Key, Limits, Next, Queue, RESYNC, jittered};
use crate::user_secrets::{Pollers, UserSecrets};
use crate::watches::{self, ClusterMeta, LinkedBackup, LinkedSchedule, Queues, Stores, Watched};

const TIMEOUT: Duration = Duration::from_secs(60);
/// With the pause between two passes, a deleted object returns within 90 s.
const RECREATED: Duration = Duration::from_secs(55);
/// With the pause between two passes, the operator notices a corrected Secret within a minute.
/// Only a fresh pass reverts manual changes of users, which the monitor of an idle cluster would notice.
const CLUSTERS: Limits = Limits {
    // A pass has a shorter limit of its own, and then reports its failure.
    timeout: Duration::from_secs(75),
    cache_age: Duration::from_mins(10),
    polling: Polling {
        secrets: Duration::from_secs(40),
        recreated: RECREATED,
        others: Duration::from_mins(5),
    },
};
/// A schedule reads one object after the other, which takes longer than a minute at 3 s for each request.
const BACKUPS: Limits = Limits {
    timeout: Duration::from_mins(2),
    cache_age: RESYNC,
    polling: Polling {
        secrets: Duration::from_secs(45),
        recreated: RECREATED,
        others: Duration::from_mins(5),
    },
};
/// Quotas need the Secrets only to reach the members, whose silence causes a fresh pass.
const QUOTAS: Limits =
    Limits { polling: Polling { recreated: RECREATED, ..Polling::NEVER }, ..UNPOLLED };
const UNPOLLED: Limits = Limits { timeout: TIMEOUT, cache_age: RESYNC, polling: Polling::NEVER };

/// Reconciles one cluster once, without a watch or a queue.
///
/// # Errors
/// The API server did not respond.
pub async fn reconcile_once(context: &Context, namespace: &str, name: &str) -> kube::Result<()> {
    let pass = Pass::new(context, Cache::new(), None);
    let secrets = Arc::new(UserSecrets::unpolled(context.client.clone(), namespace));
    let key = (namespace.to_owned(), name.to_owned());
    cluster::reconcile_pass(&pass, &key, &secrets, true).await.map(drop)
}

/// Reconciles everything until the process is asked to end.
///
/// `has_fixed_user` is the default of `podTemplate.fixedUser` for new clusters.
///
/// Dropping the future ends all reconciles.
pub async fn run_with(context: Arc<Context>, has_fixed_user: bool) {
    let stores = Stores::default();
    let clusters = Kind::new(&context, CLUSTERS, stores.clusters.as_reader());
    let quotas = Kind::new(&context, QUOTAS, stores.clusters.as_reader());
    let schedules = Kind::new(&context, BACKUPS, stores.schedules.as_reader());
    let backups = Kind::new(&context, BACKUPS, stores.backups.as_reader());
    let users = Kind::new(&context, UNPOLLED, stores.users.as_reader());
    let queues = Queues {
        clusters: clusters.queue.clone(),
        quotas: quotas.queue.clone(),
        schedules: schedules.queue.clone(),
        backups: backups.queue.clone(),
        users: users.queue.clone(),
    };
    let controllers = async {
        tokio::join!(
            run_clusters(clusters, has_fixed_user),
            run_quotas(quotas, &context),
            run_schedules(schedules),
            run_backups(backups),
            run_users(users),
        )
    };
    tokio::select! {
        _ = controllers => {}
        () = watches::run(&context, &queues, stores) => {}
        never = close_on_signal(&queues) => match never {},
    }
}

/// After a signal, each controller finishes the passes that have begun, and begins no other.
async fn close_on_signal(queues: &Queues) -> Infallible {
    if let Ok(mut terminate) = signal(SignalKind::terminate()) {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
        queues.all().into_iter().for_each(Queue::close);
    }
    std::future::pending().await
}

async fn run_clusters(kind: Kind<ClusterMeta>, has_fixed_user: bool) {
    let queue = kind.queue.clone();
    let pollers = Arc::new(Pollers::default());
    let shared = pollers.clone();
    let reconcile = move |pass: Pass, key: Key, _| {
        let queue = queue.clone();
        let secrets = shared.of_cluster(&key, pass.server(), &queue);
        async move {
            let outcome = cluster::reconcile_pass(&pass, &key, &secrets, has_fixed_user).await?;
            if outcome.has_served {
                queue.note_serving(&key);
            }
            Ok(outcome.next)
        }
    };
    let forget = |key: Key| {
        pollers.forget(&key);
        async move { metrics::forget_cluster(&key.0, &key.1) }
    };
    kind.run(reconcile, forget).await;
}

/// Reconciles the quotas of each cluster together, because they share one file.
async fn run_quotas(kind: Kind<ClusterMeta>, context: &Context) {
    let reconcile = |pass, key, cluster: Arc<ClusterMeta>| async move {
        quotas::reconcile_pass(&pass, &key, &cluster.uid().unwrap_or_default()).await
    };
    let report_missing = |(namespace, name): Key| async move {
        let report = quotas::report_missing(&context.client, &namespace, &name);
        if let Ok(Err(error)) = tokio::time::timeout(TIMEOUT, report).await {
            tracing::warn!(namespace, name, %error, "the quotas of a missing cluster were not reported");
        }
    };
    kind.run(reconcile, report_missing).await;
}

async fn run_schedules(kind: Kind<LinkedSchedule>) {
    let restarts = Arc::new(Restarts::default());
    let reconcile = move |pass, key, _| {
        let restarts = restarts.clone();
        async move { backup::reconcile_schedule_pass(&pass, &key, Some(&restarts)).await }
    };
    let forget = |(namespace, name): Key| async move {
        metrics::ScheduleGauges::default().export(&namespace, &name);
    };
    kind.run(reconcile, forget).await;
}

async fn run_backups(kind: Kind<LinkedBackup>) {
    let reconcile = |pass, key, _| async move { backup::reconcile_pass(&pass, &key).await };
    kind.run(reconcile, |_| async {}).await;
}

async fn run_users(kind: Kind<QuorateUser>) {
    let reconcile = |pass: Pass, _, user: Arc<QuorateUser>| async move {
        report_missing_cluster(&pass.context.client, &user).await?;
        Ok(Next::Idle(jittered(RESYNC), None))
    };
    kind.run(reconcile, |_| async {}).await;
}

/// The objects of one controller.
struct Kind<K: Watched> {
    queue: Arc<Queue>,
    triggers: UnboundedReceiver<Key>,
    store: Store<K>,
}

impl<K: Watched> Kind<K> {
    fn new(context: &Arc<Context>, limits: Limits, store: Store<K>) -> Self {
        let (queue, triggers) = Queue::new(context.clone(), limits);
        Self { queue, triggers, store }
    }

    /// Reconciles until a signal. Calls `missing` for each object that was woken, but does not exist.
    async fn run<F, M>(
        self,
        reconcile: impl Fn(Pass, Key, Arc<K>) -> F + Send + Sync + 'static,
        missing: impl Fn(Key) -> M,
    ) where
        F: Future<Output = kube::Result<Next>> + Send + 'static,
        M: Future<Output = ()>,
    {
        let Self { queue, triggers, store } = self;
        let reference = |(namespace, name): &Key| ObjectRef::<K>::new(name).within(namespace);
        let shared = Arc::new((queue.clone(), reconcile));
        let results = Controller::for_stream(tokio_stream::pending(), store.clone())
            .reconcile_on(UnboundedReceiverStream::new(triggers).map(move |key| reference(&key)))
            .shutdown_on_signal()
            .run(
                |object, shared| async move {
                    let (queue, reconcile) = &*shared;
                    let key = (object.namespace().unwrap_or_default(), object.name_any());
                    let pass = |pass| reconcile(pass, key.clone(), object.clone());
                    Ok::<Action, Infallible>(queue.run(&key, pass).await)
                },
                |_, never, _| match *never {},
                shared,
            );
        let mut results = pin!(results);
        while let Some(result) = results.next().await {
            let Err(controller::Error::ObjectNotFound(object)) = result else { continue };
            let key = (object.namespace.unwrap_or_default(), object.name);
            queue.forget(&key);
            // A new object of this name may have come while the queue held the trigger of the old one.
            match store.get(&reference(&key)) {
                Some(_) => queue.wake(&key),
                None => missing(key).await,
            }
        }
    }
}

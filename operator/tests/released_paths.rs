//! Imports each public path that release 0.1 (164a0e3) has in the operator. The test passes if it compiles.
//!
//! To move an item, keep its path by a `#[doc(hidden)] pub use`. `.ci/semver` does not see such paths.
#![allow(unused_imports, reason = "the imports are the test")]

macro_rules! paths {
    ($($module:ident)::+: $($name:ident),+) => {
        const _: () = {
            use $($module)::+::{$($name),+};
        };
    };
}

paths!(quorate_operator::api: ADOPT_CLAIMS, DOMAIN, IMAGE, RECOVER_QUORUM, REPLACE_MEMBER, RESTART, crds);
paths!(quorate_operator::api::backup: Azure, BackupSpec, BackupStatus, Gcs, QuorateBackup, QuorateBackupSchedule,
    Retention, S3, ScheduleSpec, ScheduleStatus, Target, Verify, VolumeClaim);
paths!(quorate_operator::api::cluster: Auth, AutoCompaction, Bootstrap, ClientAuth, ClientService, ClusterSpec,
    ClusterStatus, CompactionMode, Config, FromBackup, Image, LastBackup, LogLevel, MemberStatus, OnDelete, Operation,
    PodAdditions, PodSettings, PullPolicy, QuorateCluster, Repair, Scheduling, ServiceType, Snapshot, Storage, Tls,
    TlsMode);
paths!(quorate_operator::backup: reconcile, reconcile_schedule);
paths!(quorate_operator::backup::job: CONTAINER, JOB_NAME, SCHEDULE_LABEL, VERIFIES_LABEL, container_security, delete,
    file_name, location, pod_security, save, saved_to, spec, verify);
paths!(quorate_operator::cluster: reconcile);
paths!(quorate_operator::cluster::build: CLIENT_PORT, CLUSTER_LABEL, CLUSTER_UID_LABEL, MEMBER_ANNOTATION,
    SETTLED_TEMPLATE, TEMPLATE_LABEL, children, first_claim, pod_template, recovery, restore_job, seed, stateful_set);
paths!(quorate_operator::cluster::observed: Claim, Disk, Id, Member, Observed, Ordinal, Pod, Recovery, Report, Restore,
    Set, quorum);
paths!(quorate_operator::cluster::plan: Wanted, plan);
paths!(quorate_operator::cluster::status: Facts, cluster_id, failed, status);
paths!(quorate_operator::cluster::step: Plan, Step, Wait);
paths!(quorate_operator::cluster::validate: Cluster, Limits, Version, bytes, validate, version);
paths!(quorate_operator::context: Context, MANAGER);
paths!(quorate_operator::controller: run);
paths!(quorate_operator::lease: WorkLease);
paths!(quorate_operator::metrics: AVAILABLE, READY_MEMBERS, RECONCILE_SECONDS, STEPS, WANTED_MEMBERS, forget_cluster,
    serve);
paths!(quorate_operator::telemetry: subscriber, traces_to);

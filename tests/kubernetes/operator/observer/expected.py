"""The clusters of each scenario, with the warnings that its faults should cause.

A warning is the reason of a Warning Event or of `Degraded=True`, or the phase `Degraded` or `Repairing`. The warnings of
a schedule count for its cluster. An expected warning may stay away. A cluster without an entry expects none, but
an entry with NONE keeps its findings from failing another scenario of the same group.
"""

from .checker import Expected

NONE: set[str] = set()
MEMBER_DOWN = {"MembersMissing", "Degraded"}
# This includes the restart of a cluster with one or two members, whose clients do lose their service.
OUTAGE = MEMBER_DOWN | {"NoQuorum"}
REPAIR = MEMBER_DOWN | {"Repairing", "WaitingForPod"}
# The lost member may have been the leader, or the recipient of a step.
CRASH = OUTAGE | REPAIR | {"StepFailed"}
QUORUM_LOST = CRASH | {"QuorumLost", "WaitingForSurvivor", "DiskDeleted"}
# The node may hold a majority of any cluster, also of `demo`.
NODE_LOST = CRASH | {"QuorumLost"}
REFUSED = {"SpecRefused"}
SCHEDULE = {"ScheduleFails"}
ADOPTION = {"DisksOfAnotherCluster", "ApplyFailed", "NameTaken"}
# A scenario reuses a name before Kubernetes has collected the former PVCs.
NAME_REUSED = ADOPTION
NO_CERTIFICATE = {"ApplyFailed", "CertificateProblem"}

EXPECTED: dict[str, Expected] = {
    # Routine work
    **{name: {"demo": NONE} for name in ("create", "quota", "scrape", "templated", "upgrade_operator", "uninstall")},
    "awaited_node": {"patient": NONE},
    "away": {"away": NONE},
    "backup": {"saved": NONE, "restored": NAME_REUSED},
    "closed_chart": {"sealed-chart": NONE},
    "tls_before_start": {"undecided": NONE},
    "change_class": {"reclassed": NONE},
    "common_metadata": {"labelled": NONE},
    "compact_when_full": {"switched-on": NONE},
    # The scenario leaves a request unmet, which is late after ten minutes.
    "derived_quota": {"following": {"ExpansionLate"}},
    "expire": {"expired": NONE},
    "export_consent": {"exporter": NONE},
    "export_renewal": {"renewer": NONE},
    "export_rollback": {"returner": NONE},
    "fleet": {"fleet*": NONE},
    "fresh_forecast": {"foreseen": NONE},
    "grown_restore": {"outgrown*": NONE},
    "grown_return": {"regrown": {"BootstrapFailed"}},
    "hibernate": {"asleep": NONE},
    "idle": {"idle*": NONE},
    "interrupt_rotation": {"shaken": NONE},
    "kill_operator": {"stubborn": NONE},
    "last_release": {"last": NONE},
    "upgrade_by_helm": {"helm-bare": NONE, "helm-saved": NONE, "helm-young": NONE},
    "upgrade_by_manifests": {"plain-bare": NONE, "plain-trusting": NONE, "plain-young": NONE},
    "late_time": {"late": NONE},
    "mistyped_size": {"oversized": NONE},
    "operator_rollback": {"recorded": NONE},
    "password_users": {"named": NONE},
    "pause": {"paused": NONE},
    "planned_work": {"planned": NONE},
    "plugin_defaults": {"spring": NONE, "inflow": NONE, "quorate-list*": NONE},
    "plugin_import": {"moved": NONE},
    "plugin_undo": {"oops": NONE},
    "quiet_first_backup": {"prompt": NONE},
    "quiet_restart": {"quiet": NONE},
    "quiet_scaling": {"elastic": NONE},
    "quotas": {"limited": NONE},
    "resume_successor": {"renamed": NONE},
    "rewritten_config_map": {"rewritten": NONE},
    "roll": {"rolled": NONE},
    "rollout_restart": {"rolled-out": NONE},
    "rotate": {"rotated": NONE},
    "scale": {"scaled": NONE},
    "shrink_with_open_connections": {"shrunk": NONE},
    "schedule": {"charted": NONE},
    "service_settings": {"routed": NONE},
    "sidecar": {"meshed": NONE},
    "slow_pull": {"pulling": NONE},
    "small_volume": {"cramped": NONE},
    "staged_user": {"staging*": NONE},
    "switch": {"switched": NONE},
    "unenforced_users": {"lenient": NONE},
    "unread_events": {"unplaceable": NONE},
    "unusable_collector": {"traced-*": NONE},
    "users": {"teams": NONE},
    # Restarts without a spare member
    "budget": {"held": OUTAGE | {"StepFailed"}},
    "fill": {"full": OUTAGE | {"OutOfSpace"}},
    "forgotten_values": {"forgetful": OUTAGE},
    "grow_first": {"sprout": NONE, "sprout-tls": OUTAGE},
    "lost_objects": {"crowd": OUTAGE},
    "two_members": {"pair": OUTAGE},
    # Wrong settings and certificates
    "broken_image": {"broken": MEMBER_DOWN},
    "cert_manager": {"managed": NO_CERTIFICATE},
    "fitted": {"fitted": REFUSED, "refitted": NONE},
    "helm_wait": {"classless": NONE, "mistaken": REFUSED, "awaited": NONE},
    "kamaji": {"tenants": {"CertificateProblem"}},
    "locked_out": {"denied": OUTAGE | {"AccessDenied"}, "locked": OUTAGE | {"CertificateProblem", "HandshakeFailed"}},
    "mistyped_tag": {"mistyped": OUTAGE | REFUSED},
    "mistyped_class": {"misclassed": NONE, "declassed": NONE},
    "mistyped_class_in_roll": {"misled": REPAIR},
    "queued_replacement": {"queued": REPAIR},
    "untried_class": {"untried": {"WaitingForPod", "Degraded"}},
    "edited_template": {"edited": OUTAGE | {"TemplateEdited"}},
    "evict_crashing_member": {"crashing": OUTAGE},
    "old_release": {"aged": REFUSED | {"OldRelease"}},
    "own_secrets": {"own": {"CertificateProblem"}},
    "passwords": {"logins": NONE, "relogin": NONE},
    "refuse": {"demo": REFUSED},
    "refused_step": {"refused": {"StepRefused"}},
    "released": {"old": REFUSED | {"OldRelease"}},
    "vault": {"vault": NO_CERTIFICATE},
    # Lost members and PVCs
    "alerts": {"alerted": CRASH | SCHEDULE | {"QuorumLost"}, "alerted-small": OUTAGE | {"OutOfSpace"}},
    "corrupt_store": {"flipped": CRASH},
    "cut_followers": {"*": MEMBER_DOWN},
    "cut_off": {"cut": OUTAGE},
    "cut_off_by_default": {"cut": OUTAGE | NAME_REUSED},
    "awaited_requests": {"requested": ADOPTION | OUTAGE | {"CertificateProblem"}},
    "awaited_recovery": {"regained": QUORUM_LOST},
    "drain": {"drained": MEMBER_DOWN},
    "grow": {"grown": REPAIR | {"ExpansionRefused"}, "resized": NONE},
    # The scenario fills the store faster than the quota of a grown volume reaches the members.
    "grow_volumes": {"swelling": CRASH | {"ExpansionRefused", "ExpansionLate", "MaxSizeReached"}},
    "keep_newer_disk": {"newer": QUORUM_LOST | {"DiskRolledBack", "MemberExited"}},
    "keep_older_disk": {"older": QUORUM_LOST | {"DiskRolledBack", "MemberExited"}},
    "lose_quorum": {"lost": QUORUM_LOST},
    "memory_limit": {"greedy": OUTAGE | {"OOMKilled"}},
    "minority": {"minority": QUORUM_LOST, "majority": NONE},
    "outdated_status": {"unwatched": OUTAGE},
    "colocated": {"crowded": REPAIR},
    "lose_zone": {"zoned": CRASH},
    "own_writes": {"forked": QUORUM_LOST | {"DiskRolledBack", "MemberExited"}},
    "unmountable": {"unmounted": CRASH},
    "replace_only_member": {"lonely": OUTAGE | REPAIR},
    "foreign_finalizer": {"finalized": CRASH},
    "multi_attach": {"attached": CRASH},
    "recurring_mount_failure": {"restless": CRASH},
    "passing_mount_failure": {"unsandboxed": CRASH},
    "unmountable_majority": {"outvoted": QUORUM_LOST},
    "plugin_console": {"shown": MEMBER_DOWN},
    "repair": {"repaired": CRASH},
    "rolled_back_disk": {"regrown": QUORUM_LOST | {"DiskRolledBack", "MemberExited"}},
    "slow_disk": {"slow": CRASH | {"LeavingService", "LeftService", "StillNeeded"}},
    "unreadable_data": {"unread": CRASH | {"MemberExited"}},
    # Lost nodes
    "delete_node": {"*": NODE_LOST},
    "lose_archiver": {"demo": NODE_LOST, "sealed": SCHEDULE, "unsealed": NONE},
    "lose_node": {"*": NODE_LOST, "noded": NAME_REUSED},
    "lose_power": {"*": NODE_LOST | {"ReconcileFailed", "ApplyFailed"}},
    "static_volume": {"*": NODE_LOST},
    # PVCs of another cluster
    "adopt": {"kept": ADOPTION},
    "adopt_plaintext": {"legacy": ADOPTION | OUTAGE},
    "stay_plaintext": {"stayed": ADOPTION | OUTAGE | {"AccessDenied"}},
    "adopt_secured": {"heir": ADOPTION | CRASH},
    "copy": {"twin": ADOPTION | QUORUM_LOST | SCHEDULE | {"CopiedVolumes", "CertificateProblem", "HandshakeFailed"}},
    "orphans": {"orphan": ADOPTION | CRASH | {"CertificateProblem"}},
    "replaced_disks": {"replaced": ADOPTION},
    # Failing backups and restores
    "awaited_backup": {"expectant": {"RestoreFailed"}},
    "chart_returns": {"returning": NONE},
    "corrupt_chunk": {"flawed": SCHEDULE | {"RetentionWarns"}, "mended": NONE},
    "empty_successor": {"heir": SCHEDULE | {"BootstrapInDoubt"}, "heir-proof": NONE},
    "evicted_jobs": {"chased": {"BackupFailed"}, "chased-restored": NONE},
    "evicted_restore": {"evicted": NAME_REUSED},
    "foreign_service": {"mistook": SCHEDULE | {"ApplyFailed", "BackupFailed"}, "mistook-other": NONE},
    "last_operator": {"inherited": NONE, "inherited-drill": {"RestoreFailed"}},
    "lose_everything": {"shop": NONE},
    # A corrected setting replaces the Job that was held up.
    "loud": {"loud": SCHEDULE | {"BackupFailed"}},
    # The scenario uninstalls the chart while a backup may run.
    "manual": {"demo": SCHEDULE | {"BackupFailed"}, "restored": {"NewerBackup"}},
    "namesake": {"namesake*": {"BackupFailed"}},
    "new_credentials": {"rekeyed": SCHEDULE},
    # A schedule warns while its cluster is missing, or waits for a choice.
    "move_and_clone": {"mover": SCHEDULE | {"BootstrapInDoubt"}},
    "no_bootstrap": {"unasked": SCHEDULE | {"BootstrapInDoubt"}},
    "other_namespace": {"homonym": SCHEDULE | {"BootstrapInDoubt"}},
    "outdated_backup": {"stale": SCHEDULE | {"BootstrapInDoubt"}, "stale-clone": NONE},
    "old_bootstrap": {"dated": {"NewerBackup"}},
    "plugin": {"daily": SCHEDULE},
    "plugin_loss": {"gone": NONE, "quorate-list*": NONE},
    "plugin_restore": {"undo": QUORUM_LOST | SCHEDULE | {"RestoreFailed"}},
    "restore_in_place": {"again": {"RestoreFailed"}, "again-beside": OUTAGE | {"AccessDenied"}},
    "restore_unplaced": {"unplaced": MEMBER_DOWN | {"WaitingForPod"}},
    "restore_without_node": {"uprooted": {"BootstrapFailed"}},
    # The archive holds the mistake, which is newer than the restored second.
    "rewind": {"shop": {"NewerBackup"}, "drill": {"RestoreFailed"}},
    "standby": {"original": NONE, "standby": {"BootstrapInDoubt"}},
    "stranded_backup": {"stranded": NONE},
    "stranded_restore": {"marooned": {"BootstrapFailed"}, "marooned-retried": {"BootstrapFailed"}},
    "stranded_restore_in_place": {"grounded": OUTAGE},
    "unrecoverable": {"doomed": SCHEDULE},
    "wrong_target": {"astray": SCHEDULE},
}

# During these scenarios, the probe is a linearizable read. They copy the files of running members, or need an idle
# operator, which a changed size of a state store would wake.
WITHOUT_WRITES = {"copy", "fleet", "idle", "lost_objects", "rolled_back_disk", "keep_newer_disk", "keep_older_disk", "own_writes"}

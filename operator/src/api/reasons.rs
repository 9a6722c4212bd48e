//! The reasons in a cluster's conditions on which the plugin or the backups act.
//!
//! The writer and the reader of a reason use the same constant. Either may be the newer one, so no text ever changes.
//! The manual has no list of the reasons, so each message must give its cause and its remedy.

pub(crate) const ACCESS_DENIED: &str = "AccessDenied";
pub(crate) const APPLY_FAILED: &str = "ApplyFailed";
pub(crate) const AUTH_PROBLEM: &str = "AuthProblem";
pub(crate) const BOOTSTRAP_FAILED: &str = "BootstrapFailed";
pub(crate) const BOOTSTRAP_IN_DOUBT: &str = "BootstrapInDoubt";
pub(crate) const CERTIFICATE_PROBLEM: &str = "CertificateProblem";
pub(crate) const COPIED_VOLUMES: &str = "CopiedVolumes";
pub(crate) const DISK_DELETED: &str = "DiskDeleted";
pub(crate) const DISK_ROLLED_BACK: &str = "DiskRolledBack";
pub(crate) const DISKS_OF_ANOTHER_CLUSTER: &str = "DisksOfAnotherCluster";
pub(crate) const HANDSHAKE_FAILED: &str = "HandshakeFailed";
pub(crate) const HIBERNATED: &str = "Hibernated";
pub(crate) const MEMBER_EXITED: &str = "MemberExited";
pub(crate) const MEMBER_UNREACHABLE: &str = "MemberUnreachable";
pub(crate) const NAME_TAKEN: &str = "NameTaken";
/// This is also the type of the condition.
pub(crate) const OLD_RELEASE: &str = "OldRelease";
pub(crate) const OUT_OF_SPACE: &str = "OutOfSpace";
pub(crate) const OWN_NUMBERS: &str = "OwnNumbers";
pub(crate) const PEER_URL_CHANGED: &str = "PeerUrlChanged";
pub(crate) const PROTECTING_QUORUM: &str = "ProtectingQuorum";
pub(crate) const QUORUM_LOST: &str = "QuorumLost";
pub(crate) const RECONCILE_FAILED: &str = "ReconcileFailed";
pub(crate) const RESTORE_FAILED: &str = "RestoreFailed";
pub(crate) const SPEC_REFUSED: &str = "SpecRefused";
pub(crate) const TEMPLATE_EDITED: &str = "TemplateEdited";
pub(crate) const UNKNOWN_LEARNER: &str = "UnknownLearner";
pub(crate) const WAITING_FOR_BACKUP: &str = "WaitingForBackup";
pub(crate) const WAITING_FOR_PEERS: &str = "WaitingForPeers";

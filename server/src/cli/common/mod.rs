//! The parts that several commands share. They import no command.
//!
//! ```text
//! flags          the forms of flags, for the structs of the commands
//! login          the flags for certificates, user and token; `password` has the prompts
//! member_flags   the flags of a member, for the commands that write its data directory
//! start_checks   the checks of a member's settings that need more than the settings
//! failure        errors with the exit codes of `etcdctl`, and warnings
//! output         prints a reply as text, JSON, fields, table or protobuf; `encode` and `terminal` help it
//! status, usage  the reports that both `ctl` and `snapshot` print
//! ```

pub(super) mod encode;
pub(super) mod failure;
pub(super) mod flags;
pub(super) mod login;
pub(super) mod member_flags;
pub(super) mod output;
pub(super) mod password;
pub(super) mod start_checks;
pub(super) mod status;
pub(super) mod terminal;
pub(super) mod usage;

//! Keeps a writer that has lost its key from storing plaintext.
//!
//! The key alone turns encryption on. So a shell or a cron job that lacks the key's variable would put all values into
//! the bucket, and report success. A writer without a key therefore fails at either of two signs that it should have one:
//!
//! - The environment has a near miss of the key's variable, such as `QUORATE_BACKUP_KEY_FILE`.
//! - The newest snapshot in the target's directory is encrypted.
//!
//! `--encrypt=false` asks for plaintext. Its snapshot is then the newest one, so later saves need no flag.

use quorate_backup::commands::error::SnapshotError;
use quorate_backup::encryption::Keyring;
use quorate_backup::location::{Location, LocationError};
use quorate_member::config::typos;
use quorate_proto::jobs::KEY_VARIABLE;

use super::job::JobSettings;
use super::keys::{FILE_FLAG, SECRET_PREFIX, unusable};
use super::terminal::warn;

pub(super) const ENCRYPT_HELP: &str =
    "Fail unless there is a key; --encrypt=false allows plaintext beside encrypted snapshots";
/// The first letters of the variables that no unrelated program sets.
const OWN_PREFIXES: [&str; 3] = ["QUORATE", "ETCD", "SNAPSHOT"];
/// With two typos, a script's own `QUORATE_BACKUP_KEEP` would stop its backups.
const TYPOS_MAX: usize = 1;

/// Fails if `--encrypt` has no key. Unless the command is a `guarded` writer, warns of a near miss of the variable.
pub(super) fn check_key(
    encrypt: Option<bool>,
    keyring: &Keyring,
    guarded: Option<Guard>,
) -> Result<(), SnapshotError> {
    if !keyring.is_empty() {
        return Ok(());
    }
    if encrypt == Some(true) {
        let reason = format!("no key is given; give one with --{FILE_FLAG} or in {KEY_VARIABLE}");
        return Err(unusable("--encrypt", reason));
    }
    let Some(name) = near_miss() else { return Ok(()) };
    if let Some(guard) = guarded {
        let reason = format!("Quorate reads no key from that variable; {}", guard.remedy());
        return Err(unusable(&name, reason));
    }
    warn(&format!(
        "{name} has no effect, so this command neither encrypts nor decrypts; give the file with \
         `quorate snapshot --{FILE_FLAG}`, or its content in {KEY_VARIABLE}"
    ));
    Ok(())
}

/// A writer that has no key, and whose caller has not asked for plaintext. The variants differ in their remedies.
#[derive(Clone, Copy)]
pub(super) enum Guard {
    Snapshot,
    /// `ctl snapshot save`, which has no flag for the key.
    Ctl,
    /// A Job, whose flags the user does not choose.
    Job,
}

impl Guard {
    /// Returns the guard of a writer among the commands of `quorate snapshot`.
    pub(super) fn of(encrypt: Option<bool>, keyring: &Keyring, job: &JobSettings) -> Option<Self> {
        let guard = if job.signs.is_job() { Self::Job } else { Self::Snapshot };
        guard.unless_needless(encrypt, keyring).filter(|_| job.refuses_plaintext())
    }

    pub(super) fn unless_needless(self, encrypt: Option<bool>, keyring: &Keyring) -> Option<Self> {
        (keyring.is_empty() && encrypt.is_none()).then_some(self)
    }

    /// Fails if a new snapshot at `place` would lie beside encrypted snapshots.
    pub(super) async fn check(self, place: &Location) -> Result<(), SnapshotError> {
        // A URL with `..` would lead the search to another directory.
        place.check_name()?;
        match self.objection(place).await? {
            Some(reason) => Err(SnapshotError::Plaintext { place: place.to_string(), reason }),
            None => Ok(()),
        }
    }

    /// Returns why `place` must get no plaintext, with the remedy.
    pub(super) async fn objection(self, place: &Location) -> Result<Option<String>, LocationError> {
        let Some(newest) = place.encrypted_neighbour().await? else { return Ok(None) };
        let remedy = self.remedy();
        Ok(Some(format!("the newest snapshot in its directory, {newest}, is encrypted; {remedy}")))
    }

    fn remedy(self) -> String {
        let key = match self {
            Self::Snapshot | Self::Job => format!("with --{FILE_FLAG} or in {KEY_VARIABLE}"),
            Self::Ctl => format!("in {KEY_VARIABLE}"),
        };
        let plaintext = match self {
            Self::Snapshot | Self::Ctl => "pass --encrypt=false to write plaintext",
            Self::Job => "give plain backups a prefix or path of their own",
        };
        format!("give the key {key}, or {plaintext}")
    }
}

/// Returns the name of a variable that looks as if it gave the key.
fn near_miss() -> Option<String> {
    std::env::vars_os().find_map(|(name, value)| {
        let name = name.to_string_lossy();
        is_near_miss(&name, &value.to_string_lossy()).then(|| name.into_owned())
    })
}

/// A name such as `BACKUP_KEY` or `SOPS_AGE_KEY` may belong to another program, so it does not count by itself.
fn is_near_miss(name: &str, value: &str) -> bool {
    let letters = |name: &str| {
        name.to_ascii_uppercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "")
    };
    let name = letters(name);
    let is_own = OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let names_key = name.contains("BACKUPKEY")
        || name.starts_with("QUORATE") && name.contains("ENCRYPT") && name.contains("KEY");
    let is_typo = typos(name.trim_end_matches("FILE"), &letters(KEY_VARIABLE)) <= TYPOS_MAX;
    let has_key = value.contains(SECRET_PREFIX) && (is_own || name.contains("BACKUP"));
    is_own && names_key || is_typo || has_key
}

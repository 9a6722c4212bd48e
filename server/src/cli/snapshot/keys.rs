//! Reads the keys of encrypted backups from `--backup-key-file` or from `QUORATE_BACKUP_KEY`.
//!
//! No error repeats a value, because a value in the wrong place may be a secret key.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser as _, ValueParser, ValueParserFactory};
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::encryption::{KeyError, Keyring};
use quorate_proto::jobs::KEY_VARIABLE;

use super::job::refuses_key;
use crate::client::{Credentials, split_endpoints};

/// `--key-file` is the TLS key of a member, which a restore takes too.
pub(super) const FILE_FLAG: &str = "backup-key-file";
pub(super) const SECRET_PREFIX: &str = "AGE-SECRET-KEY-";
/// Enough for 500 post-quantum keys with their comments.
const FILE_BYTES_MAX: u64 = 1 << 20;
pub(in crate::cli) const HELP: &str =
    "Secret age keys, instead of those in QUORATE_BACKUP_KEY; the first one encrypts";

/// The value of `--backup-key-file`. Its parser reads the file, because a pipe can be read only once.
#[derive(Clone)]
pub(in crate::cli) struct KeyFile {
    pub(in crate::cli) path: PathBuf,
    /// An error of the parser would print the path, so the error is a part of the parsed value.
    keys: Result<Keyring, String>,
}

impl ValueParserFactory for KeyFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        PathBufValueParser::new().map(|path: PathBuf| Self { keys: read_file(&path), path }).into()
    }
}

/// Returns the keys of the flag, or else those of the variable.
pub(in crate::cli) fn given(file: Option<&KeyFile>) -> Result<Keyring, SnapshotError> {
    match file {
        Some(file) => {
            file.keys.clone().map_err(|reason| unusable(&format!("--{FILE_FLAG}"), reason))
        }
        None => of_variable(),
    }
}

/// Returns an empty keyring only if the variable is not set. An empty Secret must not lead to a plain backup.
pub(super) fn of_variable() -> Result<Keyring, SnapshotError> {
    let Some(text) = std::env::var_os(KEY_VARIABLE) else { return Ok(Keyring::default()) };
    if refuses_key() {
        let reason = "this backup is plain; move the key to a Secret of its own, and name that in encryption.secretRef";
        return Err(unusable(KEY_VARIABLE, reason.to_owned()));
    }
    if text.is_empty() {
        let reason = "it is set but empty; set it to a secret age key, or unset it";
        return Err(unusable(KEY_VARIABLE, reason.to_owned()));
    }
    Keyring::parse(&text.to_string_lossy())
        .map_err(|error| unusable(KEY_VARIABLE, error.to_string()))
}

/// Refuses an age key in a flag for TLS. A connection without TLS never reads these files, so the backup would be plain.
pub(super) fn refuse_in_tls_flags(
    credentials: &Credentials,
    endpoints: &str,
) -> Result<(), SnapshotError> {
    let uses_tls = split_endpoints(endpoints).any(|endpoint| credentials.uses_tls(endpoint));
    let files = credentials.files();
    for (flag, path) in [("--key", &files.key), ("--cert", &files.cert), ("--cacert", &files.ca)] {
        // A pipe can be read only once, and TLS needs its content.
        let is_left_to_tls = |path: &Path| uses_tls && path.exists() && !path.is_file();
        if path.as_deref().is_some_and(|path| !is_left_to_tls(path) && has_age_key(path)) {
            let reason = format!(
                "it is for TLS, but has an age key; to encrypt, give the secret key's file with \
                 `quorate snapshot --{FILE_FLAG}`, or its content in {KEY_VARIABLE}"
            );
            return Err(unusable(flag, reason));
        }
    }
    Ok(())
}

/// Whether a file has a secret or public age key, or its name is such a key.
fn has_age_key(path: &Path) -> bool {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    // As for PEM, only ASCII counts. So a key is found even in a file that mixes encodings.
    bytes.retain(|byte| matches!(byte, 1..0x80));
    let text = if read.is_ok() { String::from_utf8_lossy(&bytes) } else { path.to_string_lossy() };
    let is_public = matches!(Keyring::parse(&text), Err(KeyError::Public { .. }));
    let upper = text.to_ascii_uppercase();
    let markers = [SECRET_PREFIX, "AGE-PLUGIN-", "AGE-ENCRYPTION.ORG/", "BEGIN AGE ENCRYPTED FILE"];
    is_public || markers.iter().any(|marker| upper.contains(marker))
}

fn read_file(path: &Path) -> Result<Keyring, String> {
    let name = path.display().to_string();
    if name.to_ascii_uppercase().contains(SECRET_PREFIX) && !path.exists() {
        return Err(format!(
            "it takes the name of a file; only {KEY_VARIABLE} takes the key itself"
        ));
    }
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    if read.map_err(|error| format!("{name}: {error}"))? as u64 == FILE_BYTES_MAX {
        return Err(format!("{name} is too large for a key file; give the output of `age-keygen`"));
    }
    Keyring::parse(&quorate_base::text::decode(&bytes).lossy)
        .map_err(|error| format!("{name}: {error}"))
}

pub(super) fn unusable(origin: &str, reason: String) -> SnapshotError {
    SnapshotError::Key { origin: origin.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    #![expect(deprecated, reason = "users still have classic keys")]

    use age::secrecy::ExposeSecret as _;
    use quorate_base::text::as_saved_on_windows;

    use super::*;

    fn file_with(bytes: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        file
    }

    fn new_key() -> String {
        age::x25519::Identity::generate().to_string().expose_secret().to_owned()
    }

    #[test]
    fn key_file_is_read_in_each_encoding() {
        let (first, second) = (new_key(), new_key());
        let backups = [&first, &second].map(|key| Keyring::parse(key).unwrap().encrypt(b"data"));
        let lines = format!("{first}\n{second}\n");
        let mut files = vec![[&b"# Z\xfcrich\n"[..], lines.as_bytes()].concat()];
        files.extend(as_saved_on_windows(&[&lines]));
        files.extend(as_saved_on_windows(&[&format!("{first}\n"), &second]));
        // The first file lacks its last line break.
        files.extend(as_saved_on_windows(&[&first, &format!("# created: today\n{second}")]));
        for bytes in files {
            let keyring = read_file(file_with(&bytes).path()).unwrap();
            for backup in &backups {
                assert_eq!(keyring.decrypt(backup).unwrap(), b"data");
            }
        }
    }

    #[test]
    fn key_in_a_flag_for_tls_is_found_in_each_encoding() {
        let public = age::x25519::Identity::generate().to_public().to_string();
        for (text, expected) in [(new_key(), true), (public, true), ("other".to_owned(), false)] {
            for bytes in as_saved_on_windows(&[&text]) {
                assert_eq!(has_age_key(file_with(&bytes).path()), expected, "{bytes:?}");
            }
        }
    }
}

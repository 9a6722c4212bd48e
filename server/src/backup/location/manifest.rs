//! The manifest `NAME.json`, which describes the snapshot `NAME`. No release reads it for a restore.
//!
//! Each object has a manifest. A file has one only if it was saved without a quorum.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::file::{cannot_create, create_new, sync_folder, with_suffix};
use super::{LocationError, Summary};
use crate::backup::encryption::is_encrypted_file;

pub(super) const SUFFIX: &str = ".json";
const WITHOUT_QUORUM: &str = "without_quorum";
const CREATOR: &str = "quorate ";
const MANIFEST_BYTES_MAX: u64 = 64 << 10;

/// The facts of a manifest that the stored bytes do not show.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Manifest {
    pub(crate) summary: Summary,
    /// Whether no quorum has confirmed that the saved member was current.
    pub(crate) may_be_stale: bool,
}

impl Manifest {
    /// Returns the JSON for the stored bytes in `file`, whose SHA-256 is `digest`.
    pub(super) fn encode(&self, file: &Path, digest: &[u8]) -> io::Result<String> {
        let mut manifest = json!({
            "format": 1,
            "revision": self.summary.revision,
            "keys": self.summary.keys,
            "size_bytes": fs::metadata(file)?.len(),
            "sha256": digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
            "created_by": format!("{CREATOR}{}", env!("CARGO_PKG_VERSION")),
        });
        if is_encrypted_file(file)? {
            // A hash of the plaintext would let a reader of the bucket test guesses about the content.
            manifest["encryption"] = "age".into();
        } else {
            manifest["hash"] = format!("{:x}", self.summary.hash).into();
        }
        if self.may_be_stale {
            manifest[WITHOUT_QUORUM] = true.into();
        }
        Ok(manifest.to_string())
    }

    /// Marks the snapshot that has just got the name `snapshot`, if it may be stale. Removes the mark of a former file.
    pub(crate) fn put_beside(&self, snapshot: &Path) -> Result<(), LocationError> {
        remove_beside(snapshot)?;
        if !self.may_be_stale {
            return Ok(());
        }
        let path = with_suffix(snapshot, SUFFIX);
        let write = || {
            let text = self.encode(snapshot, &digest_of(snapshot)?)?;
            let mut file = create_new(&path, fs::metadata(snapshot)?.mode() & 0o777)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            sync_folder(&path)
        };
        write().map_err(cannot_create(&path))
    }

    /// Whether the file `snapshot` is marked as saved without a quorum.
    pub(crate) fn is_marked(snapshot: &Path) -> bool {
        read_beside(snapshot).is_some_and(|manifest| manifest[WITHOUT_QUORUM] == true)
    }
}

/// Removes the manifest of a file. Leaves any other file of that name, such as a `--result`.
pub(super) fn remove_beside(snapshot: &Path) -> Result<(), LocationError> {
    if !Manifest::is_marked(snapshot) {
        return Ok(());
    }
    let path = with_suffix(snapshot, SUFFIX);
    fs::remove_file(&path).map_err(|error| LocationError::File { action: "delete", path, error })
}

fn read_beside(snapshot: &Path) -> Option<Value> {
    let path = Some(with_suffix(snapshot, SUFFIX)).filter(|path| path.is_file())?;
    let file = io::BufReader::new(File::open(path).ok()?.take(MANIFEST_BYTES_MAX));
    let manifest: Value = serde_json::from_reader(file).ok()?;
    manifest["created_by"].as_str()?.starts_with(CREATOR).then_some(manifest)
}

fn digest_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut digest = Sha256::new();
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(digest.finalize().to_vec()),
            bytes => digest.update(&buffer[..bytes]),
        }
    }
}

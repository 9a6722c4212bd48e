//! Encrypted archives.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Result;
use quorate_harness::blocking::succeed;

use super::fixture::{Fixture, assert_fails};
use super::to_revision;
use crate::backup::encryption::{KEY, NEW_KEY, NEW_PUBLIC_KEY, PUBLIC_KEY, VARIABLE};
use crate::{Outcome, quorate};

/// A part of each key and value of the store.
const SECRET: &str = "classified";

impl Fixture {
    fn use_keys(&mut self, keys: &[&str]) {
        self.variables = Vec::from_iter((!keys.is_empty()).then(|| (VARIABLE, keys.join("\n"))));
    }

    /// Archives a base, chunks and two saved snapshots. Returns the last revision.
    fn archive_secrets(&self) -> Result<i64> {
        self.put(SECRET, SECRET)?;
        let archiver = self.followed()?;
        for name in ["older.db", "newer.db"] {
            self.put_archived(&format!("{SECRET}/{name}"))?;
            self.save(name)?;
        }
        let last = self.put_archived(SECRET)?;
        archiver.stop().map(|()| last)
    }
}

/// Returns all files below a directory.
fn contents(directory: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(contents(&path)?);
        } else {
            files.insert(path.clone(), std::fs::read(path)?);
        }
    }
    Ok(files)
}

#[test]
fn rotated_and_merged_archive_has_no_plaintext() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.use_keys(&[KEY]);
    let old = it.archive_secrets()?;
    it.use_keys(&[NEW_KEY, KEY]);
    let archiver = it.follow(&["--encrypt"])?;
    let last = it.put_archived(SECRET)?;
    assert!(!archiver.log().contains("AGE-SECRET-KEY"));
    archiver.stop()?;
    assert_eq!(it.files("timelines")?.len(), 1);
    it.use_keys(&[KEY]);
    it.assert_refuses(&[], &[NEW_PUBLIC_KEY])?;

    it.use_keys(&[NEW_KEY, KEY]);
    let mut files = contents(&it.path(""))?;
    assert!(!succeed(&mut it.merge())?.contains("Replaced 0"));
    files.extend(contents(&it.path(""))?);
    for (path, bytes) in files {
        // Compression alone may hide a text.
        let has_data = path.starts_with(it.path("archive/chunks"))
            || path.extension().is_some_and(|extension| extension == "db");
        assert_eq!(bytes.starts_with(b"age-encryption.org/v1\n"), has_data, "{path:?}");
        assert!(!String::from_utf8_lossy(&bytes).contains(SECRET), "{path:?}");
    }
    it.assert_restores(&[&to_revision(old)], old)?;
    it.assert_restores(&[], last)?;
    it.verify()
}

#[test]
fn missing_or_wrong_key_changes_nothing() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.use_keys(&[KEY]);
    it.archive_secrets()?;
    let files = contents(&it.path(""))?;
    let url = it.server.url();
    for (keys, cause) in [(&[][..], "no key is given"), (&[NEW_KEY], NEW_PUBLIC_KEY)] {
        it.use_keys(keys);
        for words in [
            &["verify", "archive"][..],
            &["history", "archive"],
            &["delete", "older.db", "--archive=archive"],
        ] {
            assert_fails(&mut it.command(words), &[PUBLIC_KEY, cause])?;
        }
        it.assert_refuses(&[], &[PUBLIC_KEY, cause])?;
        assert_fails(&mut it.merge(), &[VARIABLE])?;
    }
    it.use_keys(&[]);
    for words in [&["follow", "archive"][..], &["save", "plain.db", "--archive=archive"]] {
        assert_fails(it.command(words).args(["--endpoints", &url]), &["is encrypted", VARIABLE])?;
    }
    assert!(contents(&it.path(""))? == files, "a command has changed a file");
    Ok(())
}

#[test]
fn plain_archive_refuses_writers_with_a_key() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let revision = it.put("a", "plain")?;
    it.save("plain.db")?;
    let files = contents(&it.path(""))?;
    it.use_keys(&[KEY]);
    for words in [&["follow", "archive"][..], &["save", "secret.db", "--archive=archive"]] {
        let mut command = it.command(words);
        assert_fails(command.args(["--endpoints", &it.server.url()]), &["needs a new archive"])?;
    }
    assert!(contents(&it.path(""))? == files, "a command has changed a file");
    it.assert_restores(&[], revision).map(drop)
}

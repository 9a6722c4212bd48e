//! Rewrites a backup for one version of etcd.
//!
//! etcd 3.5 to 3.7 encode keys, leases and users alike. They differ in these records:
//!
//! ```text
//! meta/storageVersion      etcd refuses a newer version. 3.5 ignores the record, but its upgrade to 3.6 would not
//! cluster/clusterVersion   etcd refuses a newer version too
//! cluster/downgrade        dropped, because the downgrade concerned the saved cluster
//! lease/*                  without the remaining TTL. By default, etcd would renew the lease only to that TTL for ever
//! ```
//!
//! As a backup does, the conversion lays out all pages twice, because the first page has their number.

use std::io::{self, Write};
use std::str::FromStr;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

use super::page::{Entry, Key, Pages};
use super::tree::Tree;
use super::{Image, ImageError};
use crate::etcd::{read_value, without_checkpoint};

/// All buckets of etcd 3.5 to 3.7, in ascending order.
const BUCKETS: [&str; 11] = [
    "alarm",
    "auth",
    "authRoles",
    "authUsers",
    "cluster",
    "key",
    "lease",
    "members",
    "members_removed",
    "meta",
    "test",
];
const STORAGE_VERSION: &[u8] = b"storageVersion";
const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// The pages are written once they have this many bytes.
const WRITE_BYTES: usize = 1 << 20;

/// A minor version of etcd 3 for which a backup can be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdVersion(u8);

/// Why a backup was not converted.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error(transparent)]
    Read(#[from] ImageError),
    #[error(transparent)]
    Write(#[from] io::Error),
    #[error(
        "it has {0}, which etcd 3.5 to 3.7 do not know; restore it with the program that saved it"
    )]
    Unknown(String),
}

impl FromStr for EtcdVersion {
    type Err = &'static str;

    /// Reads `3.6`, `3.6.4` or `v3.6.4`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let numbers: Vec<&str> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').collect();
        let is_patch = |patch: &str| patch.starts_with(|c: char| c.is_ascii_digit());
        let minor = match numbers[..] {
            ["3", minor] => minor.parse().ok(),
            ["3", minor, patch] if is_patch(patch) => minor.parse().ok(),
            _ => None,
        };
        minor.filter(|minor| (5..=7).contains(minor)).map(Self).ok_or("expected 3.5, 3.6 or 3.7")
    }
}

impl std::fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "3.{}", self.0)
    }
}

impl EtcdVersion {
    /// Returns the record with which this version marks a bucket.
    fn mark(self, bucket: &str) -> Option<(Bytes, Bytes)> {
        let key = match bucket {
            "cluster" => CLUSTER_VERSION,
            "meta" if self.0 >= 6 => STORAGE_VERSION,
            _ => return None,
        };
        Some((key.into(), format!("{self}.0").into()))
    }
}

/// Writes `image` for `version` to `out`, with a new digest. The caller has checked the former digest.
pub fn convert(
    image: &Image,
    version: EtcdVersion,
    out: &mut impl Write,
) -> Result<(), ConvertError> {
    check_known(image)?;
    let measured = lay_out(image, version, Pages::counted(), &mut |_| Ok(()))?;
    let mut digest = Context::new(&SHA256);
    let written = lay_out(image, version, Pages::written(measured), &mut |bytes| {
        digest.update(bytes);
        out.write_all(bytes)
    })?;
    if written != measured {
        return Err(image.damaged("it changed during the conversion").into());
    }
    Ok(out.write_all(digest.finish().as_ref())?)
}

/// Refuses a format whose meaning a new mark could falsify.
fn check_known(image: &Image) -> Result<(), ConvertError> {
    let is_known = |name: &&Bytes| BUCKETS.iter().any(|known| known.as_bytes() == *name);
    if let Some(name) = image.buckets().find(|name| !is_known(name)) {
        return Err(ConvertError::Unknown(format!("the bucket `{}`", name.escape_ascii())));
    }
    // The record is empty while etcd upgrades from 3.5.
    match read_value(image, "meta", STORAGE_VERSION)?.filter(|stored| !stored.is_empty()) {
        Some(stored) if String::from_utf8_lossy(&stored).parse::<EtcdVersion>().is_err() => {
            Err(ConvertError::Unknown(format!("the storage version {}", stored.escape_ascii())))
        }
        _ => Ok(()),
    }
}

/// Lays out the whole file, and passes its bytes to `write`. Returns the number of pages.
fn lay_out(
    image: &Image,
    version: EtcdVersion,
    mut pages: Pages,
    write: &mut impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<u64, ConvertError> {
    let mut roots = Vec::new();
    let mut bytes = Vec::new();
    let is_present = |name: &&str| image.buckets().any(|bucket| bucket == name.as_bytes());
    for name in BUCKETS.into_iter().filter(is_present) {
        let mut tree = Tree::default();
        let mut records = image.records(name);
        let mut mark = version.mark(name);
        let entry = |(key, value)| Entry { key: Key::Bytes(key), value };
        while let Some((key, value)) = records.next_record()? {
            // The keys of a tree ascend.
            if let Some(mark) = mark.take_if(|(marked, _)| *marked <= key) {
                tree.push(entry(mark), &mut pages);
            }
            if let Some(value) = kept(image, name, &key, value)? {
                tree.push(entry((key, value)), &mut pages);
            }
            pages.drain(&mut bytes);
            if bytes.len() >= WRITE_BYTES {
                write(&bytes)?;
                bytes.clear();
            }
        }
        if let Some(mark) = mark {
            tree.push(entry(mark), &mut pages);
        }
        roots.push(Entry::bucket(name, tree.finish(&mut pages)));
    }
    pages.leaf_of_buckets(&roots);
    pages.drain(&mut bytes);
    write(&bytes)?;
    Ok(pages.count())
}

/// Returns the new value of a record, or `None` to drop the record.
fn kept(
    image: &Image,
    bucket: &str,
    key: &[u8],
    value: Bytes,
) -> Result<Option<Bytes>, ImageError> {
    Ok(match (bucket, key) {
        ("meta", STORAGE_VERSION) | ("cluster", CLUSTER_VERSION | b"downgrade") => None,
        ("lease", _) => {
            let unreadable =
                || image.damaged(format!("the lease {} is unreadable", key.escape_ascii()));
            Some(without_checkpoint(&value).ok_or_else(unreadable)?)
        }
        _ => Some(value),
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use quorate_proto::leasepb::Lease;

    use super::*;
    use crate::os_fs::open_read_only;

    fn open(bytes: &[u8]) -> Image {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Image::open(open_read_only(file.path()).unwrap(), file.path()).unwrap()
    }

    /// Converts a backup in which each bucket has one record.
    fn converted(records: &[(&'static str, &'static str, Bytes)]) -> Result<Image, ConvertError> {
        let mut pages = Pages::written(records.len() as u64 + 4);
        let bucket = |(name, key, value): &(&'static str, &'static str, Bytes)| {
            let entry = Entry { key: Key::Bytes((*key).into()), value: value.clone() };
            Entry::bucket(name, pages.leaf(&[entry]))
        };
        let roots: Vec<Entry> = records.iter().map(bucket).collect();
        pages.leaf_of_buckets(&roots);
        let (mut file, mut copy) = (Vec::new(), Vec::new());
        pages.drain(&mut file);
        convert(&open(&file), EtcdVersion(5), &mut copy).map(|()| open(&copy))
    }

    #[test]
    fn records_that_would_mislead_etcd_are_dropped() {
        let lease = |remaining_ttl| {
            Bytes::from(Lease { id: 1, ttl: 60, remaining_ttl, ..Lease::default() }.encode_to_vec())
        };
        let records = [
            ("cluster", "downgrade", "{}".into()),
            ("lease", "1", lease(5)),
            ("meta", "storageVersion", "3.7.0".into()),
        ];
        let image = converted(&records).unwrap();
        image.check_digest().unwrap();
        let found =
            records.map(|(bucket, key, _)| read_value(&image, bucket, key.as_bytes()).unwrap());
        assert_eq!(found, [None, Some(lease(0)), None]);
        assert_eq!(read_value(&image, "cluster", CLUSTER_VERSION).unwrap().unwrap(), "3.5.0");
        assert!(matches!(converted(&[("other", "a", "b".into())]), Err(ConvertError::Unknown(_))));
    }
}

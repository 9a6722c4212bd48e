//! Reads the small buckets of etcd's database, and so of a backup.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::auth::{self, AuthStore};
use quorate_logic::state_machine::Alarm;
use quorate_proto::leasepb;

use super::EtcdError;
use crate::backup::{Image, ImageError, USERS_LOST};

/// The versions whose files and rules this module knows.
const VERSIONS: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];
/// A new cluster has this version until its leader has asked all members for theirs.
const INITIAL_VERSION: &str = "3.0.0";
/// The magic number of bbolt, which follows the header of the first page.
const MAGIC: (u64, [u8; 4]) = (16, 0xED0C_DAED_u32.to_le_bytes());

pub(super) fn is_bbolt(path: &Path) -> bool {
    let ((offset, magic), mut found) = (MAGIC, [0; 4]);
    let read = std::fs::File::open(path).and_then(|file| file.read_exact_at(&mut found, offset));
    read.is_ok() && found == magic
}

/// Returns all records of a small bucket.
pub(super) fn records(image: &Image, bucket: &str) -> Result<Vec<(Bytes, Bytes)>, ImageError> {
    let mut records = image.records(bucket);
    std::iter::from_fn(|| records.next_record().transpose()).collect()
}

/// Returns one value of a small bucket.
///
/// # Errors
/// [`ImageError`] if the bucket cannot be read.
pub fn read_value(image: &Image, bucket: &str, name: &[u8]) -> Result<Option<Bytes>, ImageError> {
    Ok(records(image, bucket)?.into_iter().find(|(key, _)| key == name).map(|(_, value)| value))
}

/// Returns a number of the bucket `meta`, which omits zeros.
pub(super) fn number(image: &Image, name: &[u8]) -> Result<u64, ImageError> {
    let Some(value) = read_value(image, "meta", name)? else { return Ok(0) };
    let number = value[..].try_into().map(u64::from_be_bytes);
    number.map_err(|_| image.damaged(format!("{} is not a number", name.escape_ascii())))
}

/// Returns the version of the cluster, if this module knows it.
pub(super) fn check_version(image: &Image) -> Result<String, EtcdError> {
    let version = read_value(image, "cluster", b"clusterVersion")?;
    let version = version.unwrap_or(Bytes::from_static(INITIAL_VERSION.as_bytes()));
    let version = String::from_utf8_lossy(&version).into_owned();
    match version == INITIAL_VERSION || VERSIONS.iter().any(|known| version.starts_with(known)) {
        true => Ok(version),
        false => Err(EtcdError::Version { version }),
    }
}

pub(super) fn read_alarms(image: &Image) -> Result<Vec<Alarm>, ImageError> {
    let records = records(image, "alarm")?;
    // etcd stores alarms of unknown kinds, which have no effect.
    let mut alarms: Vec<_> = records.iter().filter_map(|(key, _)| Alarm::decode(key)).collect();
    alarms.sort_unstable();
    Ok(alarms)
}

/// Returns the users and roles.
///
/// # Errors
/// [`ImageError`] if a record cannot be read.
pub fn read_users(image: &Image) -> Result<AuthStore, ImageError> {
    let mut all = Vec::new();
    for bucket in auth::BUCKETS {
        let is_mark = |key: &Bytes| bucket == "auth" && key == USERS_LOST;
        for (key, value) in records(image, bucket)?.into_iter().filter(|(key, _)| !is_mark(key)) {
            all.push(([bucket.as_bytes(), b"/", &key].concat().into(), value));
        }
    }
    AuthStore::from_records(all)
        .map_err(|key| image.damaged(format!("record {key:?} cannot be read")))
}

/// Returns whether a backup asks for no login, although the salvaged cluster may have done so.
///
/// etcd keeps the mark for ever after it has restored such a backup. So the mark ends when auth is enabled again.
pub fn has_lost_users(image: &Image) -> Result<bool, ImageError> {
    let is_marked = read_value(image, "auth", USERS_LOST.as_bytes())?.is_some();
    Ok(is_marked && !read_users(image)?.is_enabled())
}

/// Returns the ID and the granted TTL of each lease.
pub fn read_lease_ttls(image: &Image) -> Result<Vec<(i64, i64)>, ImageError> {
    let decode = |(key, value): (Bytes, Bytes)| match leasepb::Lease::decode(value) {
        Ok(lease) => Ok((lease.id, lease.ttl)),
        Err(_) => Err(image.damaged(format!("lease {key:?} cannot be read"))),
    };
    records(image, "lease")?.into_iter().map(decode).collect()
}

/// Returns the record of a lease that has its full TTL.
pub fn lease_record(id: i64, ttl_s: i64) -> Bytes {
    leasepb::Lease { id, ttl: ttl_s, ..Default::default() }.encode_to_vec().into()
}

/// Gives the record of a lease its full TTL. Returns `None` if the record is invalid.
///
/// Before 3.6, a database lacks checkpoints that the WAL has. A leader without a checkpoint would not clear it on
/// renewal, and the next leader would expire the lease early. So no member keeps a checkpoint of etcd.
pub fn without_checkpoint(record: &[u8]) -> Option<Bytes> {
    let lease = leasepb::Lease::decode(record).ok()?;
    Some(leasepb::Lease { remaining_ttl: 0, ..lease }.encode_to_vec().into())
}

//! The gRPC metadata by which members tell the operator what etcd's messages have no field for.
//!
//! With that of `MemberList`, the operator tells a removed member from a forgotten one.
//! Both values are hexadecimal member IDs, separated by commas. Members before release 0.6 ignore the request.

use tonic::metadata::MetadataMap;

/// In a request: the members that the caller has seen in this cluster.
pub const SEEN: &str = "quorate-seen-members";
/// In its response: the seen members that are neither listed nor removed.
pub const UNKNOWN: &str = "quorate-unknown-members";

/// In a response of `Status`: present if the member's state store is compressed. Only the operator of 0.8 reads it.
pub const COMPRESSED: &str = "quorate-store-compressed";

/// In a response of `Status`, from release 0.9 on: the bytes of the quota that no compaction can free.
pub const LIVE_BYTES: &str = "quorate-live-bytes";
/// In a response of `Status`, from release 0.9 on: the size of the file system that holds the member's data directory.
/// It is missing until the member has measured it.
pub const DISK_BYTES: &str = "quorate-disk-bytes";

/// Returns the decimal number under `key`.
pub fn read_number(metadata: &MetadataMap, key: &str) -> Option<u64> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

/// Returns the valid IDs under `key`.
pub fn read(metadata: &MetadataMap, key: &str) -> Vec<u64> {
    let text = metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(',').filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
}

/// Sets `key`, unless there is no ID.
pub fn write(metadata: &mut MetadataMap, key: &'static str, ids: impl Iterator<Item = u64>) {
    let ids: Vec<String> = ids.map(|id| format!("{id:x}")).collect();
    if !ids.is_empty() {
        metadata.insert(key, ids.join(",").parse().expect("digits and commas are ASCII"));
    }
}

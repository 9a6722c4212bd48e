//! Turns the objects of today's writers into the objects of a release, by the format in
//! `docs/contributing/archive-format.md`.

use std::io::Read as _;

use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use prost::Message;
use serde_json::{Map, Value, json};

#[derive(Clone, Copy, Debug)]
pub(super) enum Release {
    /// Releases 0.3 and 0.4.
    WithoutOrder,
    /// Release 0.2.
    WithoutDigests,
}

/// The fields that release 0.2 knows. The decoder drops the others.
#[derive(Message)]
struct ReleasedIndex {
    #[prost(fixed32, tag = "1")]
    previous: u32,
    #[prost(message, repeated, tag = "2")]
    revisions: Vec<ReleasedEntry>,
}

#[derive(Message)]
struct ReleasedEntry {
    #[prost(int64, tag = "1")]
    time_ms: i64,
    #[prost(fixed32, tag = "2")]
    fingerprint: u32,
    #[prost(bytes = "vec", repeated, tag = "3")]
    changes: Vec<Vec<u8>>,
}

impl Release {
    /// Returns the content that the release would store, if it knows such objects.
    pub(super) fn convert(self, name: &str, bytes: Bytes) -> Option<Bytes> {
        match self {
            _ if name.starts_with("notes/order-") => None,
            Self::WithoutDigests if name.starts_with("chunks/") => Some(chunk(name, &bytes)),
            Self::WithoutDigests if name.starts_with("bases/") && name.ends_with(".link") => {
                let link: Value = serde_json::from_slice(&bytes).expect("a link is JSON");
                let link = json!({"location": link["location"], "size_bytes": link["size_bytes"], "sha256": link["sha256"]});
                Some(link.to_string().into())
            }
            Self::WithoutDigests if name.starts_with("owners/") => None,
            _ if name.ends_with(".db.json") => {
                let mut manifest: Map<String, Value> =
                    serde_json::from_slice(&bytes).expect("a manifest is JSON");
                let unknown: &[&str] = match self {
                    Self::WithoutOrder => &["archive"],
                    Self::WithoutDigests => &["archive", "owner", "cluster", "time", "position"],
                };
                manifest.retain(|key, _| !unknown.contains(&key.as_str()));
                Some(Value::from(manifest).to_string().into())
            }
            _ => Some(bytes),
        }
    }
}

fn chunk(name: &str, bytes: &[u8]) -> Bytes {
    const INTACT: &str = "a new chunk is intact";
    let mut rest = &bytes[4..bytes.len() - 4];
    let [compressed_bytes, _, rows_bytes] = [(); 3].map(|()| rest.get_u32() as usize);
    let (compressed, rows) = rest.split_at(compressed_bytes);
    let mut index = Vec::new();
    DeflateDecoder::new(compressed).read_to_end(&mut index).expect(INTACT);

    let index = ReleasedIndex::decode(&index[..]).expect(INTACT).encode_to_vec();
    let mut compressed = Vec::new();
    DeflateEncoder::new(&index[..], Compression::fast())
        .read_to_end(&mut compressed)
        .expect(INTACT);
    let mut out = b"QAR1".to_vec();
    for length in [compressed.len(), index.len(), rows_bytes] {
        out.put_u32(length as u32);
    }
    out.extend([&compressed[..], rows].concat());
    out.put_u32(crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), &out));
    out.into()
}

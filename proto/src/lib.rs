//! The etcd v3 API, the health service of gRPC, and the records of the log, as generated Rust types.
//!
//! Every `bytes` field is a [`bytes::Bytes`]. Three fields of replies hold encoded `mvccpb.KeyValue` messages:
//! `RangeResponse.kvs`, `PutResponse.prev_kv` and `DeleteRangeResponse.prev_kvs`. Decode them with
//! `mvccpb::KeyValue::decode`. `docs/architecture.md` gives the reason.
#![allow(unreachable_pub)] // Generated code.
#![allow(clippy::all)]

pub mod columns;
pub mod input;
pub mod jobs;
pub mod member_exit;
pub mod member_metadata;
pub mod shell;
pub mod targets;

use std::marker::PhantomData;

use tonic::codec::BufferSettings;
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Encodes messages as `tonic_prost::ProstCodec`, whose buffers would take 16 KiB for each open call.
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: prost::Message + 'static,
    U: prost::Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(buffers())
    }
}

fn buffers() -> BufferSettings {
    const BYTES_MIN: usize = 512;
    const SENT_BYTES_MIN: usize = 32 << 10;
    BufferSettings::new(BYTES_MIN, SENT_BYTES_MIN)
}

/// A key in the metadata of `Status`. A request with this key asks whether snapshots wait for a slot. If they do, the
/// response has a decimal number, which changes whenever one of the snapshots ahead of them makes progress. While
/// authentication is enabled, only a caller with the role `root` gets that number.
pub const SNAPSHOT_QUEUE: &str = "quorate-snapshot-queue";

/// Keys with their values, and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

pub mod authpb {
    tonic::include_proto!("authpb");
}

/// Stored leases.
pub mod leasepb {
    tonic::include_proto!("leasepb");
}

/// Members in the records of the log.
pub mod membershippb {
    tonic::include_proto!("membershippb");
}

/// The six main services, and the requests that the log holds.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// Entries, hard state and configuration in the records of the log.
pub mod raftpb {
    tonic::include_proto!("raftpb");
}

/// Records of the write-ahead log.
pub mod walpb {
    tonic::include_proto!("walpb");
}

pub mod grpc_health {
    tonic::include_proto!("grpc.health.v1");
}

/// How members of one cluster talk to each other.
pub mod quoratepb {
    tonic::include_proto!("quoratepb");
}

/// The generated code finds `etcdserverpb` by the depth of its own package.
mod quorate {
    pub mod insight {
        pub mod v1 {
            tonic::include_proto!("quorate.insight.v1");
        }
    }
}

/// Quorate's own service for clients. Its wire format is stable.
pub use quorate::insight::v1 as insightpb;

/// All descriptors as an encoded `google.protobuf.FileDescriptorSet`, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

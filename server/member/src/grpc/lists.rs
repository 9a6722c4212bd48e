//! Measures the lists in an encoded request, before it is decoded. Does no I/O.
//!
//! An element of a list takes two bytes on the wire, and up to 130 times as much once it is decoded. All other fields
//! take about their encoded size.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use quorate_proto::etcdserverpb::{Compare, RequestOp};
use tonic::Status;

/// The depth of nested messages at which prost gives up.
const DEPTH_MAX: usize = 100;
/// The capacity of a vector with one element. A longer vector has at most twice the capacity that it needs.
const CAPACITY_MIN: usize = 4;

/// The fields of a message that are lists or lead to lists, by their numbers.
pub(super) struct Shape(&'static [(u32, Field)]);

enum Field {
    Message(&'static Shape),
    /// A list of compares or operations, with the size and the shape of an element.
    Operations(usize, &'static Shape),
    Strings,
    /// Also any other list of 32-bit numbers.
    Enums,
}

static LEAF: Shape = Shape(&[]);
static TXN: Shape = Shape(&[
    (1, Field::Operations(size_of::<Compare>(), &LEAF)),
    (2, Field::Operations(size_of::<RequestOp>(), &OPERATION)),
    (3, Field::Operations(size_of::<RequestOp>(), &OPERATION)),
]);
static OPERATION: Shape = Shape(&[(4, Field::Message(&TXN))]);
static WATCH: Shape = Shape(&[(1, Field::Message(&Shape(&[(5, Field::Enums)])))]);
static MEMBER_ADD: Shape = Shape(&[(1, Field::Strings)]);
static MEMBER_UPDATE: Shape = Shape(&[(2, Field::Strings)]);
static TOP: Shape = Shape(&[(1, Field::Enums)]);

/// The size of all lists in a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Lists {
    pub(super) decoded_bytes: usize,
    /// The compares and operations of a transaction, at every depth.
    pub(super) operations: usize,
}

/// Returns the shape of a method's request, if the request has lists.
pub(super) fn shape(service: &str, method: &str) -> Option<&'static Shape> {
    match (service, method) {
        ("etcdserverpb.KV", "Txn") => Some(&TXN),
        ("etcdserverpb.Watch", _) => Some(&WATCH),
        ("etcdserverpb.Cluster", "MemberAdd") => Some(&MEMBER_ADD),
        ("etcdserverpb.Cluster", "MemberUpdate") => Some(&MEMBER_UPDATE),
        ("quorate.insight.v1.Insight", "Top") => Some(&TOP),
        _ => None,
    }
}

impl Shape {
    /// Measures a message without its prefix.
    ///
    /// # Errors
    /// The message is malformed. prost would refuse it too, but it may first decode beyond the fault.
    pub(super) fn measure(&self, message: &[u8]) -> Result<Lists, Status> {
        let mut lists = Lists::default();
        match self.add(message, DEPTH_MAX, &mut lists) {
            Some(()) => Ok(lists),
            None => Err(Status::internal(
                "failed to decode Protobuf message: it is malformed, or nested too deeply",
            )),
        }
    }

    fn add(&self, mut message: &[u8], depth_left: usize, lists: &mut Lists) -> Option<()> {
        // One bit for each field that has an element.
        let mut filled = 0_u8;
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let field = self.0.iter().find(|(known, _)| *known == number).map(|(_, field)| field);
            let mut value = &[0][..];
            if wire_type == WireType::LengthDelimited {
                let len = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                value = message.split_off(..len)?;
            } else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
            }
            let Some(field) = field else { continue };
            let capacity = if filled & 1 << number == 0 { CAPACITY_MIN } else { 2 };
            filled |= 1 << number;
            let (element_bytes, nested) = match field {
                Field::Message(shape) => (0, *shape),
                Field::Operations(bytes, shape) => {
                    lists.operations += 1;
                    (*bytes, *shape)
                }
                Field::Strings => (size_of::<String>(), &LEAF),
                // Each byte of a packed list can be an element.
                Field::Enums => (size_of::<i32>() * value.len(), &LEAF),
            };
            lists.decoded_bytes += capacity * element_bytes;
            if !nested.0.is_empty() {
                nested.add(value, depth_left.checked_sub(1)?, lists)?;
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use prost_reflect::{DescriptorPool, MessageDescriptor};
    use quorate_proto::etcdserverpb::TxnRequest;
    use quorate_proto::etcdserverpb::request_op::Request;

    use super::*;

    /// Checks that `shape` names each list that a message has at any depth.
    fn check(message: &MessageDescriptor, shape: &Shape, depth_left: usize) {
        for field in message.fields() {
            let known = shape.0.iter().find(|(number, _)| *number == field.number());
            assert!(known.is_some() || !field.is_list(), "{} is not measured", field.full_name());
            let nested = match known {
                Some((_, Field::Message(nested) | Field::Operations(_, nested))) => nested,
                _ => &LEAF,
            };
            if let Some(message) = field.kind().as_message().filter(|_| depth_left > 0) {
                check(message, nested, depth_left - 1);
            }
        }
    }

    #[test]
    fn every_list_of_every_request_is_measured() {
        let pool = DescriptorPool::decode(quorate_proto::DESCRIPTORS).unwrap();
        for service in pool.services() {
            for method in service.methods() {
                let shape = shape(service.full_name(), method.name());
                check(&method.input(), shape.unwrap_or(&LEAF), 6);
            }
        }
    }

    #[test]
    fn nested_operations_count_with_their_capacity() {
        let mut txn = TxnRequest { compare: vec![Compare::default(); 33], ..Default::default() };
        for _ in 0..3 {
            let nested = RequestOp { request: Some(Request::RequestTxn(txn)) };
            txn = TxnRequest { failure: vec![nested], ..Default::default() };
        }
        let lists = TXN.measure(&txn.encode_to_vec()).unwrap();
        assert_eq!(lists.operations, 36);
        let needed = 64 * size_of::<Compare>() + 3 * CAPACITY_MIN * size_of::<RequestOp>();
        assert!((needed..2 * needed).contains(&lists.decoded_bytes), "{lists:?}");
    }

    /// prost decodes a nested message before it notices that the message exceeds its parent.
    #[test]
    fn message_beyond_its_parent_is_refused() {
        let message = [&b"\x12\x02\x22\x64"[..], &b"\x12\x00".repeat(50)].concat();
        assert!(TxnRequest::decode(&message[..]).is_err());
        assert_eq!(TXN.measure(&message).unwrap_err().code(), tonic::Code::Internal);
    }

    proptest::proptest! {
        #[test]
        fn only_undecodable_messages_are_refused(message in proptest::collection::vec(0..0x24_u8, 0..12)) {
            assert!(TXN.measure(&message).is_ok() || TxnRequest::decode(&message[..]).is_err());
        }
    }
}

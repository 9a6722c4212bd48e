//! The replies of reads, writes and transactions, with decoded keys.

use bytes::Bytes;
use prost::{DecodeError, Message as _};
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use quorate_proto::mvccpb::KeyValue;

use crate::cli::common::encode::Json;
use crate::cli::common::output::{self, Reply, Text};

/// The keys that a read found.
#[derive(Debug, Default)]
pub(super) struct Keys {
    pub(super) header: Option<ResponseHeader>,
    pub(super) kvs: Vec<KeyValue>,
    pub(super) more: bool,
    pub(super) count: i64,
}

pub(super) struct Put {
    header: Option<ResponseHeader>,
    previous: Option<KeyValue>,
}

pub(super) struct Deleted {
    pub(super) header: Option<ResponseHeader>,
    deleted: i64,
    previous: Vec<KeyValue>,
}

pub(super) struct Transaction {
    header: Option<ResponseHeader>,
    succeeded: bool,
    replies: Vec<Operation>,
}

/// The reply to one request of a transaction.
enum Operation {
    Range(Keys),
    Put(Put),
    Delete(Deleted),
}

fn decode(kvs: &[Bytes]) -> Result<Vec<KeyValue>, DecodeError> {
    kvs.iter().map(|kv| KeyValue::decode(kv.clone())).collect()
}

impl TryFrom<RangeResponse> for Keys {
    type Error = DecodeError;

    fn try_from(reply: RangeResponse) -> Result<Self, DecodeError> {
        let RangeResponse { header, kvs, more, count } = reply;
        Ok(Self { header, kvs: decode(&kvs)?, more, count })
    }
}

impl TryFrom<PutResponse> for Put {
    type Error = DecodeError;

    fn try_from(reply: PutResponse) -> Result<Self, DecodeError> {
        let has_previous = !reply.prev_kv.is_empty();
        let previous = has_previous.then(|| KeyValue::decode(reply.prev_kv)).transpose()?;
        Ok(Self { header: reply.header, previous })
    }
}

impl TryFrom<DeleteRangeResponse> for Deleted {
    type Error = DecodeError;

    fn try_from(reply: DeleteRangeResponse) -> Result<Self, DecodeError> {
        let DeleteRangeResponse { header, deleted, prev_kvs } = reply;
        Ok(Self { header, deleted, previous: decode(&prev_kvs)? })
    }
}

impl TryFrom<TxnResponse> for Transaction {
    type Error = DecodeError;

    fn try_from(reply: TxnResponse) -> Result<Self, DecodeError> {
        let operation = |reply: ResponseOp| match reply.response {
            Some(Response::ResponseRange(reply)) => Some(reply.try_into().map(Operation::Range)),
            Some(Response::ResponsePut(reply)) => Some(reply.try_into().map(Operation::Put)),
            Some(Response::ResponseDeleteRange(reply)) => {
                Some(reply.try_into().map(Operation::Delete))
            }
            // This client sends no nested transactions.
            Some(Response::ResponseTxn(_)) | None => None,
        };
        let replies = reply.responses.into_iter().filter_map(operation);
        let replies = replies.collect::<Result<_, _>>()?;
        Ok(Self { header: reply.header, succeeded: reply.succeeded, replies })
    }
}

fn encode(kv: &KeyValue) -> Bytes {
    kv.encode_to_vec().into()
}

impl From<&Keys> for RangeResponse {
    fn from(keys: &Keys) -> Self {
        let Keys { header, more, count, .. } = *keys;
        Self { header, kvs: keys.kvs.iter().map(encode).collect(), more, count }
    }
}

impl From<&Put> for PutResponse {
    fn from(put: &Put) -> Self {
        Self { header: put.header, prev_kv: put.previous.as_ref().map(encode).unwrap_or_default() }
    }
}

impl From<&Deleted> for DeleteRangeResponse {
    fn from(reply: &Deleted) -> Self {
        let Deleted { header, deleted, .. } = *reply;
        Self { header, deleted, prev_kvs: reply.previous.iter().map(encode).collect() }
    }
}

pub(super) fn key_value(kv: &KeyValue) -> Json {
    Json::message([
        ("key", Json::bytes(&kv.key)),
        ("create_revision", kv.create_revision.into()),
        ("mod_revision", kv.mod_revision.into()),
        ("version", kv.version.into()),
        ("value", Json::bytes(&kv.value)),
        ("lease", kv.lease.into()),
    ])
}

impl Reply for Keys {
    fn simple(&self, text: &mut Text) {
        self.kvs.iter().for_each(|kv| text.key_value(kv));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("kvs", Json::list(&self.kvs, key_value)),
            ("more", self.more.into()),
            ("count", self.count.into()),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        self.kvs.iter().for_each(|kv| text.stored("", kv));
        text.field("More", self.more);
        text.field("Count", self.count);
    }

    fn protobuf(&self) -> Vec<u8> {
        RangeResponse::from(self).encode_to_vec()
    }
}

impl Reply for Put {
    fn simple(&self, text: &mut Text) {
        text.line("OK");
        self.previous.iter().for_each(|kv| text.key_value(kv));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("prev_kv", self.previous.as_ref().map_or(Json::Null, key_value)),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        self.previous.iter().for_each(|kv| text.stored("Prev", kv));
    }

    fn protobuf(&self) -> Vec<u8> {
        PutResponse::from(self).encode_to_vec()
    }
}

impl Reply for Deleted {
    fn simple(&self, text: &mut Text) {
        text.line(self.deleted.to_string());
        self.previous.iter().for_each(|kv| text.key_value(kv));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("deleted", self.deleted.into()),
            ("prev_kvs", Json::list(&self.previous, key_value)),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        text.field("Deleted", self.deleted);
        self.previous.iter().for_each(|kv| text.stored("Prev", kv));
    }

    fn protobuf(&self) -> Vec<u8> {
        DeleteRangeResponse::from(self).encode_to_vec()
    }
}

impl Reply for Transaction {
    fn simple(&self, text: &mut Text) {
        text.line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for reply in &self.replies {
            text.line("");
            match reply {
                Operation::Range(reply) => reply.simple(text),
                Operation::Put(reply) => reply.simple(text),
                Operation::Delete(reply) => reply.simple(text),
            }
        }
    }

    fn json(&self, hex: bool) -> Json {
        let reply = |reply: &Operation| {
            let named = match reply {
                Operation::Range(reply) => ("response_range", reply.json(hex)),
                Operation::Put(reply) => ("response_put", reply.json(hex)),
                Operation::Delete(reply) => ("response_delete_range", reply.json(hex)),
            };
            Json::object([("Response", Json::object([named]))])
        };
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("succeeded", self.succeeded.into()),
            ("responses", Json::list(&self.replies, reply)),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        text.field("Succeeded", self.succeeded);
        for reply in &self.replies {
            match reply {
                Operation::Range(reply) => reply.fields(text),
                Operation::Put(reply) => reply.fields(text),
                Operation::Delete(reply) => reply.fields(text),
            }
        }
    }

    fn protobuf(&self) -> Vec<u8> {
        let response = |reply: &Operation| match reply {
            Operation::Range(reply) => Response::ResponseRange(reply.into()),
            Operation::Put(reply) => Response::ResponsePut(reply.into()),
            Operation::Delete(reply) => Response::ResponseDeleteRange(reply.into()),
        };
        let responses = self.replies.iter().map(|it| ResponseOp { response: Some(response(it)) });
        let Self { header, succeeded, .. } = *self;
        TxnResponse { header, succeeded, responses: responses.collect() }.encode_to_vec()
    }
}

//! Translates gRPC messages into etcd's JSON, in steps of bounded size.
//!
//! A reply can have gigabytes, and one thread serves all sockets. So the writer never decodes a whole message. It reads
//! field after field, and keeps only a stack of the open objects.
//!
//! The writer relies on the form of this member's own replies. Fields with default values are absent, no single field
//! occurs twice, and the items of a list follow each other.

use std::io::Write as _;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use quorate_logic::watch::PREFIX_LEN;

/// Quorate's additions to etcd's messages have field numbers from here on. JSON clients get only etcd's fields.
const OWN_FIELDS_FROM: u32 = 1000;
const IN_MEMORY: &str = "a write to a vector succeeds";

pub(super) struct JsonWriter {
    reply: MessageDescriptor,
    /// Whether each reply becomes a line of the form `{"result":…}`.
    is_stream: bool,
    /// Bytes of messages that are not translated yet.
    input: Bytes,
    /// The objects whose closing brace is not written yet, outermost first.
    open: Vec<Object>,
}

struct Object {
    message: MessageDescriptor,
    /// Bytes of the message behind the field that is being written.
    unread_bytes: usize,
    last_field: Option<FieldDescriptor>,
}

/// The reason why [`JsonWriter::write`] returned.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Written {
    /// A reply is complete.
    Reply,
    /// The step has written its bytes.
    Step,
    NeedsInput,
}

impl JsonWriter {
    pub(super) fn new(reply: MessageDescriptor, is_stream: bool) -> Self {
        Self { reply, is_stream, input: Bytes::new(), open: Vec::new() }
    }

    /// Takes the next piece of a gRPC body.
    pub(super) fn push(&mut self, piece: Bytes) {
        self.input = match self.input.is_empty() {
            true => piece,
            false => [&self.input[..], &piece].concat().into(),
        };
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.open.is_empty()
    }

    /// Appends JSON to `out`, up to the end of a reply. Stops early after about `step_bytes`.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, step_bytes: usize) -> Written {
        let end = out.len().saturating_add(step_bytes);
        let written = loop {
            let advanced = match self.open.last() {
                None => self.begin_reply(out),
                Some(object) if object.unread_bytes == 0 => {
                    self.end_object(out);
                    if self.open.is_empty() {
                        break Written::Reply;
                    }
                    Some(())
                }
                Some(_) if out.len() >= end => break Written::Step,
                Some(_) => self.write_field(out),
            };
            if advanced.is_none() {
                break Written::NeedsInput;
            }
        };
        if self.input.is_empty() {
            // An empty slice would keep its piece in memory while the stream is idle.
            self.input = Bytes::new();
        }
        written
    }

    /// Returns `None` if the input ends within the prefix.
    fn begin_reply(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let [_, len @ ..] = *self.input.first_chunk::<PREFIX_LEN>()?;
        self.input.advance(PREFIX_LEN);
        if self.is_stream {
            out.extend_from_slice(br#"{"result":"#);
        }
        self.begin_object(self.reply.clone(), u32::from_be_bytes(len) as usize, out);
        Some(())
    }

    fn begin_object(&mut self, message: MessageDescriptor, len: usize, out: &mut Vec<u8>) {
        out.push(b'{');
        self.open.push(Object { message, unread_bytes: len, last_field: None });
    }

    fn end_object(&mut self, out: &mut Vec<u8>) {
        if self.open.pop().and_then(|object| object.last_field).is_some_and(|last| last.is_list()) {
            out.push(b']');
        }
        out.push(b'}');
        if self.is_stream && self.open.is_empty() {
            out.extend_from_slice(b"}\n");
        }
    }

    /// Writes a scalar field, or begins a nested object. Returns `None` if the input ends before that is possible.
    fn write_field(&mut self, out: &mut Vec<u8>) -> Option<()> {
        let object = self.open.last_mut()?;
        let mut rest = &self.input[..];
        // etcd's messages have only varints, and values that begin with their length.
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let varint = decode_varint(&mut rest).ok()?;
        let head_bytes = self.input.len() - rest.len();
        let len = if wire_type == WireType::LengthDelimited { varint as usize } else { 0 };
        let field = object.message.get_field(number).filter(|_| number < OWN_FIELDS_FROM);
        let kind = field.as_ref().map(FieldDescriptor::kind);
        let value = if let Some(Kind::Message(_)) = kind { &[][..] } else { rest.get(..len)? };

        object.unread_bytes = object.unread_bytes.saturating_sub(head_bytes.saturating_add(len));
        if let Some(field) = field {
            object.begin_value(field, out);
        }
        let read_bytes = head_bytes + value.len();
        match kind {
            Some(Kind::Message(message)) => self.begin_object(message, len, out),
            Some(kind) => write_scalar(&kind, varint, value, out),
            None => {}
        }
        self.input.advance(read_bytes);
        Some(())
    }
}

impl Object {
    /// Writes the punctuation and the name that precede a value of `field`.
    fn begin_value(&mut self, field: FieldDescriptor, out: &mut Vec<u8>) {
        match &self.last_field {
            Some(last) if last.is_list() && last.number() == field.number() => {
                return out.push(b',');
            }
            Some(last) if last.is_list() => out.extend_from_slice(b"],"),
            Some(_) => out.push(b','),
            None => {}
        }
        out.push(b'"');
        out.extend_from_slice(field.name().as_bytes());
        out.extend_from_slice(if field.is_list() { b"\":[" } else { b"\":" });
        self.last_field = Some(field);
    }
}

fn write_scalar(kind: &Kind, varint: u64, bytes: &[u8], out: &mut Vec<u8>) {
    let written = match kind {
        // JavaScript would round a 64-bit number.
        Kind::Int64 => write!(out, "\"{}\"", varint.cast_signed()),
        Kind::Uint64 => write!(out, "\"{varint}\""),
        Kind::Bool => write!(out, "{}", varint != 0),
        Kind::Bytes => write!(out, "\"{}\"", BASE64_STANDARD.encode(bytes)),
        Kind::String => {
            serde_json::to_writer(out, &String::from_utf8_lossy(bytes)).map_err(Into::into)
        }
        Kind::Enum(constants) => match constants.get_value(varint as i32) {
            Some(constant) => write!(out, "\"{}\"", constant.name()),
            None => write!(out, "{}", varint as i32),
        },
        _ => write!(out, "{}", varint.cast_signed()),
    };
    written.expect(IN_MEMORY);
}

#[cfg(test)]
mod tests {
    use super::super::from_json;
    use super::super::routes::Route;
    use super::*;

    #[test]
    fn pieces_and_steps_do_not_change_the_json() {
        let json = concat!(
            r#"{"header":{},"watch_id":"-1","created":true,"cancel_reason":"a \"b\"\n","events":["#,
            r#"{"kv":{"key":"YQ==","version":"300"}},{"type":"DELETE"},{"type":7}],"fragment":true}"#
        );
        let reply = Route::find("/v3/watch").unwrap().reply();
        let body = from_json::encode(&reply, json.as_bytes()).unwrap().repeat(2);
        for (piece_bytes, step_bytes) in [(1, 1000), (7, 1), (1000, 10), (1000, 1000)] {
            let (mut writer, mut out) = (JsonWriter::new(reply.clone(), true), Vec::new());
            for piece in body.chunks(piece_bytes) {
                writer.push(Bytes::copy_from_slice(piece));
                while writer.write(&mut out, step_bytes) != Written::NeedsInput {}
            }
            assert_eq!(
                String::from_utf8(out).unwrap(),
                format!("{{\"result\":{json}}}\n").repeat(2)
            );
        }
    }
}

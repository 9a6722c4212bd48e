//! Turns a protobuf message into the JSON that the API server would send.
//!
//! A field that the schema lacks, or whose bytes do not fit its type, gets its number as its name. The wire format does
//! not tell text from messages, so the content of such a field is a guess.
//!
//! Each level reads its bytes only a few times, so the time is linear in the size times the depth.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, SecondsFormat};
use prost::encoding::{WireType, decode_key, decode_varint};
use quorate_base::text::duration;
use serde_json::{Map, Value};

use super::Unreadable;
use super::schema::{self, Content, Field, Shape};

/// Built-in kinds have about 15 levels.
const DEPTH_MAX: usize = 48;
/// The schemas in CRDs have about 40 levels.
const JSON_DEPTH_MAX: usize = 100;
/// A field takes up to 700 bytes of memory. The largest CRDs have about 40,000 fields.
const FIELDS_MAX: usize = 100_000;
/// The API server stores at most 3 MiB, unless its limit was raised.
const INPUT_BYTES_MAX: usize = 8 << 20;

/// The value of a field, without its type.
#[derive(Clone, Copy)]
pub(super) enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of a message with their numbers. They end with the first error.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Wire<'a>), Unreadable>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_none() {
            self.0 = &[];
        }
        Some(field.ok_or(Unreadable::Corrupt))
    }
}

impl<'a> Fields<'a> {
    fn read(&mut self) -> Option<(u32, Wire<'a>)> {
        let (number, wire_type) = decode_key(&mut self.0).ok()?;
        let wire = match wire_type {
            WireType::Varint => Wire::Number(decode_varint(&mut self.0).ok()?),
            WireType::SixtyFourBit => Wire::Number(self.fixed(8)?),
            WireType::ThirtyTwoBit => Wire::Number(self.fixed(4)?),
            WireType::LengthDelimited => {
                let len = decode_varint(&mut self.0).ok()?.try_into().ok()?;
                Wire::Bytes(self.0.split_off(..len)?)
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        Some((number, wire))
    }

    fn fixed(&mut self, len: usize) -> Option<u64> {
        let bytes = self.0.split_off(..len)?.iter().rev();
        Some(bytes.fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }
}

/// The first three fields of a small message, like a time or an entry of a map.
struct Parts<'a>([Option<Wire<'a>>; 3]);

impl<'a> Parts<'a> {
    /// Returns `None` if the message has any other field.
    fn of(message: &'a [u8]) -> Option<Self> {
        let mut parts = [None; 3];
        for field in Fields(message) {
            let (number, wire) = field.ok()?;
            *parts.get_mut((number as usize).checked_sub(1)?)? = Some(wire);
        }
        Some(Self(parts))
    }

    fn integer(&self, number: usize) -> Option<i64> {
        match self.0[number - 1] {
            None => Some(0),
            Some(Wire::Number(integer)) => Some(integer.cast_signed()),
            Some(Wire::Bytes(_)) => None,
        }
    }

    fn bytes(&self, number: usize) -> Option<&'a [u8]> {
        match self.0[number - 1] {
            None => Some(&[]),
            Some(Wire::Bytes(bytes)) => Some(bytes),
            Some(Wire::Number(_)) => None,
        }
    }

    fn text(&self, number: usize) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes(number)?).into_owned())
    }

    fn time(&self, precision: SecondsFormat) -> Option<Value> {
        if self.0.iter().all(Option::is_none) {
            return Some(Value::Null);
        }
        let time = DateTime::from_timestamp(self.integer(1)?, self.integer(2)?.try_into().ok()?)?;
        Some(time.to_rfc3339_opts(precision, true).into())
    }

    /// Returns the JSON of a type that Kubernetes writes as one string or number.
    fn scalar(&self, content: Content) -> Option<Value> {
        match content {
            Content::Time => self.time(SecondsFormat::Secs),
            Content::MicroTime => self.time(SecondsFormat::Micros),
            Content::Duration => {
                let nanos = self.integer(1)?;
                let sign = if nanos < 0 { "-" } else { "" };
                let length = duration(Duration::from_nanos(nanos.unsigned_abs()));
                Some(format!("{sign}{length}").into())
            }
            Content::Quantity => self.text(1).map(Value::from),
            Content::IntOrString if self.integer(1)? == 0 => self.integer(2).map(Value::from),
            Content::IntOrString => self.text(3).map(Value::from),
            _ => None,
        }
    }
}

/// Decodes one object, and counts its fields against the limit.
pub(super) struct Decoder {
    fields_left: usize,
}

impl Decoder {
    pub(super) fn new() -> Self {
        Self { fields_left: FIELDS_MAX }
    }

    fn spend(&mut self, fields: usize) -> Result<(), Unreadable> {
        self.fields_left = self.fields_left.checked_sub(fields).ok_or(Unreadable::TooLarge)?;
        Ok(())
    }

    /// Returns `None` if the text is no JSON.
    pub(super) fn json(&mut self, text: &[u8]) -> Result<Option<Value>, Unreadable> {
        if text.len() > INPUT_BYTES_MAX {
            return Err(Unreadable::TooLarge);
        }
        // Count the fields before they take memory.
        let mut depth = 0_usize;
        let mut is_in_string = false;
        let mut bytes = text.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                _ if is_in_string => {}
                b',' => self.spend(1)?,
                b'{' | b'[' if depth == JSON_DEPTH_MAX => return Err(Unreadable::TooDeep),
                b'{' | b'[' => {
                    depth += 1;
                    self.spend(1)?;
                }
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        Ok(serde_json::from_slice(text).ok())
    }

    pub(super) fn message(
        &mut self,
        message: &[u8],
        schema: &[Field],
        depth: usize,
    ) -> Result<Map<String, Value>, Unreadable> {
        if depth > DEPTH_MAX {
            return Err(Unreadable::TooDeep);
        }
        if message.len() > INPUT_BYTES_MAX {
            return Err(Unreadable::TooLarge);
        }
        let mut object = Map::new();
        for field in schema.iter().filter(|field| field.is_null_if_absent) {
            object.insert(field.name.to_owned(), Value::Null);
        }
        for found in Fields(message) {
            let (number, wire) = found?;
            self.spend(1)?;
            if let Some(field) = schema.iter().find(|field| field.number == number)
                && self.add(&mut object, field, wire, depth)?
            {
                continue;
            }
            append(&mut object, number.to_string(), self.guess(wire, depth)?);
        }
        Ok(object)
    }

    /// Adds a field of the schema. Returns false if its bytes do not fit its type.
    fn add(
        &mut self,
        object: &mut Map<String, Value>,
        field: &Field,
        mut wire: Wire<'_>,
        depth: usize,
    ) -> Result<bool, Unreadable> {
        // An entry of a map is a message with a key and a value.
        let mut key = None;
        if field.shape == Shape::Map {
            let Wire::Bytes(entry) = wire else { return Ok(false) };
            let Some(entry) = Parts::of(entry) else { return Ok(false) };
            let Some(text) = entry.text(1) else { return Ok(false) };
            key = Some(text);
            wire = entry.0[1].unwrap_or(Wire::Bytes(&[]));
        }
        let Some(value) = self.value(field.content, wire, depth)? else { return Ok(false) };

        match (field.shape, value) {
            (Shape::Single, Value::Object(inlined)) if field.name.is_empty() => {
                for (name, value) in inlined {
                    append(object, name, value);
                }
            }
            (Shape::Single, value) if field.omits_zero && is_zero(&value) => {}
            (Shape::Single, value) => drop(object.insert(field.name.to_owned(), value)),
            (_, value) => match (object.entry(field.name).or_insert(Value::Null), key) {
                // Indexing turns `null` into an object.
                (map, Some(key)) => map[key] = value,
                (Value::Array(list), None) => list.push(value),
                (absent, None) => *absent = vec![value].into(),
            },
        }
        Ok(true)
    }

    /// Returns `None` if the bytes do not fit the type.
    fn value(
        &mut self,
        content: Content,
        wire: Wire<'_>,
        depth: usize,
    ) -> Result<Option<Value>, Unreadable> {
        Ok(match (content, wire) {
            (Content::Bool, Wire::Number(number)) => Some((number != 0).into()),
            (Content::Integer, Wire::Number(number)) => Some(number.cast_signed().into()),
            (Content::Bool | Content::Integer, _) | (_, Wire::Number(_)) => None,
            (Content::String, Wire::Bytes(text)) => Some(String::from_utf8_lossy(text).into()),
            (Content::Bytes, Wire::Bytes(bytes)) => Some(STANDARD.encode(bytes).into()),
            (Content::Json, Wire::Bytes(message)) => {
                match Parts::of(message).and_then(|parts| parts.bytes(1)) {
                    None => None,
                    Some([]) => Some(Value::Null),
                    Some(text) => self.json(text)?,
                }
            }
            (Content::Message { section, name }, Wire::Bytes(message)) => {
                let schema = schema::message(section, name);
                let mut object = self.message(message, schema, depth + 1)?;
                let wraps_list = matches!(schema, [Field { name: "", shape: Shape::List, .. }]);
                if wraps_list && object.keys().all(String::is_empty) {
                    return Ok(Some(object.remove("").unwrap_or_default()));
                }
                Some(object.into())
            }
            (_, Wire::Bytes(message)) => Parts::of(message).and_then(|parts| parts.scalar(content)),
        })
    }

    /// Returns a field without a type as a number, text, a message or base64.
    fn guess(&mut self, wire: Wire<'_>, depth: usize) -> Result<Value, Unreadable> {
        let bytes = match wire {
            Wire::Number(number) => return Ok(number.cast_signed().into()),
            Wire::Bytes(bytes) => bytes,
        };
        let text = str::from_utf8(bytes).ok();
        // Short words are often valid messages too. But most messages have a control character as a key or a length.
        let is_one_line = text.is_some_and(|text| !text.contains(char::is_control));
        if !is_one_line && Fields(bytes).all(|field| field.is_ok()) {
            return Ok(self.message(bytes, &[], depth + 1)?.into());
        }
        Ok(text.map_or_else(|| STANDARD.encode(bytes).into(), Value::from))
    }
}

/// Adds a value under a name. If the name is taken, as by a repeated field, the values become a list.
fn append(object: &mut Map<String, Value>, name: String, value: Value) {
    match object.get_mut(&name) {
        None => drop(object.insert(name, value)),
        Some(Value::Array(list)) => list.push(value),
        Some(first) => *first = vec![first.take(), value].into(),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

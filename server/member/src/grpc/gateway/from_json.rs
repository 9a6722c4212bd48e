//! Translates a JSON request into a gRPC message, by protobuf's JSON mapping as etcd applies it.
//!
//! | input | rule |
//! |---|---|
//! | field names | as in the `.proto` file, or in lowerCamelCase |
//! | integers | a number, or a number in a string |
//! | bytes | Base64 in either alphabet, with or without padding |
//! | enums | a name or a number |
//! | `null`, unknown fields, unknown enum names | ignored |
//!
//! The parser writes each value straight into the message. A tree of values would take thirty times the memory of the
//! request. The serde support of `prost-reflect` builds such a tree.

use std::fmt;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use quorate_logic::watch::PREFIX_LEN;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tonic::Status;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
/// From this magnitude on, the parser may have rounded a number with a fraction or an exponent.
const EXACT_FLOAT_LIMIT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Returns the gRPC message, with its prefix, for one JSON object.
///
/// # Errors
/// The JSON is malformed, or a value does not fit its field. The text never quotes a value, which may be a password.
pub(super) fn encode(message: &MessageDescriptor, json: &[u8]) -> Result<Bytes, Status> {
    let mut out = vec![0; PREFIX_LEN];
    let mut parser = serde_json::Deserializer::from_slice(json);
    parser.deserialize_map(Object { message, out: &mut out }).map_err(invalid)?;
    let len = u32::try_from(out.len() - PREFIX_LEN).map_err(invalid)?;
    out[1..PREFIX_LEN].copy_from_slice(&len.to_be_bytes());
    Ok(out.into())
}

pub(super) fn invalid(reason: impl fmt::Display) -> Status {
    Status::invalid_argument(format!("invalid JSON request: {reason}"))
}

/// Appends the fields of a JSON object to `out`.
struct Object<'a> {
    message: &'a MessageDescriptor,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let (mut numbers, mut oneofs) = (Vec::new(), Vec::new());
        while let Some(name) = map.next_key::<String>()? {
            let field = self.message.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| self.message.get_field_by_name(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if numbers.contains(&field.number()) {
                return Err(Error::custom(format_args!("`{name}` is given twice")));
            }
            numbers.push(field.number());
            let len = self.out.len();
            map.next_value_seed(Value { field: &field, is_in_list: false, out: self.out })?;
            if let Some(oneof) = field.containing_oneof().filter(|_| self.out.len() > len) {
                if oneofs.contains(&oneof) {
                    let group = oneof.name();
                    return Err(Error::custom(format_args!("`{name}` is the second of `{group}`")));
                }
                oneofs.push(oneof);
            }
        }
        Ok(())
    }
}

/// Appends the value of a field, or one item of its list, to `out`.
struct Value<'a> {
    field: &'a FieldDescriptor,
    is_in_list: bool,
    out: &'a mut Vec<u8>,
}

impl Value<'_> {
    fn needs_list(&self) -> bool {
        self.field.is_list() && !self.is_in_list
    }

    /// Returns the type of a single value, or `None` if a list must come here.
    fn kind(&self) -> Option<Kind> {
        (!self.needs_list()).then(|| self.field.kind())
    }

    fn mismatch<E: Error>(&self) -> E {
        E::custom(format_args!("expected {}", self as &dyn serde::de::Expected))
    }

    fn put_varint(self, number: u64) {
        encode_key(self.field.number(), WireType::Varint, self.out);
        encode_varint(number, self.out);
    }

    fn put_bytes(self, bytes: &[u8]) {
        encode_key(self.field.number(), WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
    }

    fn integer<E: Error>(self, number: i128) -> Result<(), E> {
        let fits = match self.kind() {
            Some(Kind::Int64) => i64::try_from(number).is_ok(),
            Some(Kind::Uint64) => u64::try_from(number).is_ok(),
            Some(Kind::Int32 | Kind::Enum(_)) => i32::try_from(number).is_ok(),
            Some(Kind::Uint32) => u32::try_from(number).is_ok(),
            _ => false,
        };
        if !fits {
            return Err(self.mismatch());
        }
        // A negative varint is the two's complement in 64 bits.
        self.put_varint(number as u64);
        Ok(())
    }

    fn quoted_integer<E: Error>(self, text: &str) -> Result<(), E> {
        let number = text.parse::<serde_json::Number>().map_err(|_| self.mismatch())?;
        match number.as_i128() {
            Some(integer) => self.integer(integer),
            None => self.visit_f64(number.as_f64().unwrap_or(f64::NAN)),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expected = match self.kind() {
            None => "a list",
            Some(Kind::Message(_)) => "an object",
            Some(Kind::Enum(_)) => "the name or number of a constant",
            Some(Kind::Bool) => "true or false",
            Some(Kind::String) => "a string",
            Some(Kind::Bytes) => "a Base64 string",
            Some(Kind::Uint64) => "an unsigned 64-bit integer",
            Some(Kind::Int64) => "a 64-bit integer",
            Some(_) => "a 32-bit integer",
        };
        write!(f, "{expected} for `{}`", self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_in_list { Err(self.mismatch()) } else { Ok(()) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        let Some(Kind::Bool) = self.kind() else { return Err(self.mismatch()) };
        self.put_varint(value.into());
        Ok(())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.integer(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.integer(number.into())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        let is_integer = number.fract() == 0.0 && number.abs() < EXACT_FLOAT_LIMIT;
        if is_integer { self.integer(number as i128) } else { Err(self.mismatch()) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.kind() {
            Some(Kind::String) => self.put_bytes(text.as_bytes()),
            Some(Kind::Bytes) => {
                let bytes = decode_base64(text).ok_or_else(|| self.mismatch())?;
                self.put_bytes(&bytes);
            }
            Some(Kind::Enum(constants)) => {
                if let Some(constant) = constants.get_value_by_name(text) {
                    self.integer(constant.number().into())?;
                }
            }
            _ => self.quoted_integer(text)?,
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.needs_list() {
            return Err(self.mismatch());
        }
        let Self { field, out, .. } = self;
        while list.next_element_seed(Value { field, is_in_list: true, out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Some(Kind::Message(message)) = self.kind() else { return Err(self.mismatch()) };
        let mut nested = Vec::new();
        Object { message: &message, out: &mut nested }.visit_map(map)?;
        self.put_bytes(&nested);
        Ok(())
    }
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| STANDARD.decode(text).or_else(|_| URL_SAFE.decode(text)).ok();
    // The `base64` command wraps its output.
    decode(text).or_else(|| decode(&text.replace(['\r', '\n'], "")))
}

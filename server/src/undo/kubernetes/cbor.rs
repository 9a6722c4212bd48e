//! Reads CBOR (RFC 8949) as JSON. The API server can store custom resources in that format.

use serde_json::{Map, Value};

/// The tag with which the API server begins each value.
pub(super) const MAGIC: &[u8] = b"\xd9\xd9\xf7";
/// The same limit as in `serde_json`.
const DEPTH_MAX: usize = 128;

pub(super) fn decode(mut bytes: &[u8]) -> Option<Value> {
    item(&mut bytes, 0)
}

/// Reads one item. Each item consumes at least one byte, so a corrupt, huge length fails at the end of the input
/// instead of looping for long.
fn item(bytes: &mut &[u8], depth: usize) -> Option<Value> {
    let head = *bytes.split_off_first().filter(|_| depth < DEPTH_MAX)?;
    let number = match head & 31 {
        small @ ..24 => u64::from(small),
        size @ 24..28 => {
            let digits = bytes.split_off(..1_usize << (size - 24))?;
            digits.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        }
        // The API server writes no indefinite lengths.
        _ => return None,
    };
    Some(match head >> 5 {
        0 => number.into(),
        // The API server writes most strings as byte strings.
        2 | 3 => String::from_utf8_lossy(bytes.split_off(..usize::try_from(number).ok()?)?).into(),
        4 => Value::Array((0..number).map(|_| item(bytes, depth + 1)).collect::<Option<_>>()?),
        5 => {
            let mut fields = Map::new();
            for _ in 0..number {
                let name = item(bytes, depth + 1)?.as_str()?.to_owned();
                fields.insert(name, item(bytes, depth + 1)?);
            }
            Value::Object(fields)
        }
        6 => item(bytes, depth + 1)?,
        _ if matches!(head, 0xf4 | 0xf5) => Value::Bool(head == 0xf5),
        // An undo reads no negative numbers and no fractions.
        _ => Value::Null,
    })
}

//! Reads objects whose times Kubernetes accepts, but `k8s-openapi` cannot parse.
//!
//! The library ends at 9999-12-30T22:00:00Z, and takes at most nine decimals. Any author of an object can store a later
//! time, in a status or in `metadata.managedFields`. That one object would fail each list and watch that includes it.
//! Leaving the object out is no remedy: a missing `QuorateUser` loses its access, and a missing PVC counts as lost.
//!
//! So such a time is read as the nearest time that the library has. The author could have stored that time as well.
//! Only fields of a time type change, never a text that looks like a time.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Value};

/// As [`serde_json::from_value`], but accepts every time.
pub(crate) fn from_value<T: DeserializeOwned>(value: Value) -> Result<T, Error> {
    T::deserialize(Clamping(value))
}

/// An object or a list that is read by [`from_value`].
#[derive(Clone, Debug)]
pub(crate) struct AnyTime<T>(pub(crate) T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for AnyTime<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        from_value(Value::deserialize(deserializer)?).map(Self).map_err(D::Error::custom)
    }
}

impl<K: Resource<DynamicType = ()>> Resource for AnyTime<K> {
    type DynamicType = ();
    type Scope = K::Scope;

    fn kind(type_: &()) -> Cow<'_, str> {
        K::kind(type_)
    }

    fn group(type_: &()) -> Cow<'_, str> {
        K::group(type_)
    }

    fn version(type_: &()) -> Cow<'_, str> {
        K::version(type_)
    }

    fn plural(type_: &()) -> Cow<'_, str> {
        K::plural(type_)
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}

/// Returns the nearest time. A text without a meaning counts as the far future, so no timeout has passed since.
fn nearest(text: &str) -> Timestamp {
    let second = chrono::DateTime::parse_from_rfc3339(text).map(|time| time.timestamp());
    second.ok().and_then(|second| Timestamp::from_second(second).ok()).unwrap_or(LATEST)
}

/// The last whole second. A written time has no decimals, and must compare equal when it is read again.
const LATEST: Timestamp = Timestamp::constant(253_402_207_200, 0);

/// Deserializes a JSON value, and replaces each time that the library would refuse.
struct Clamping(Value);

impl IntoDeserializer<'_, Error> for Clamping {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Clamping {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => {
                SeqDeserializer::new(items.into_iter().map(Self)).deserialize_any(visitor)
            }
            Value::Object(fields) => {
                let fields = fields.into_iter().map(|(name, field)| (name, Self(field)));
                MapDeserializer::new(fields).deserialize_any(visitor)
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let ("Time" | "MicroTime", Value::String(text)) = (name, &mut self.0)
            && text.parse::<Timestamp>().is_err()
        {
            *text = nearest(text).to_string();
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::events::v1::Event;
    use serde_json::json;

    use super::*;

    #[test]
    fn unparsable_times_become_the_nearest_time() {
        for (stored, read) in [
            ("9999-12-31T23:59:59Z", "9999-12-30T22:00:00"),
            ("2026-01-01T00:00:00.0123456789Z", "2026-01-01T00:00:00"),
            ("2026-01-01T00:00:00+99:99", "9999-12-30T22:00:00"),
        ] {
            let metadata = json!({"managedFields": [{"time": stored}]});
            let event = json!({"metadata": metadata, "eventTime": stored, "note": stored});
            assert!(serde_json::from_value::<Event>(event.clone()).is_err(), "{stored}");
            let event = json!(from_value::<Event>(event).unwrap());
            assert_eq!(event["metadata"]["managedFields"][0]["time"], format!("{read}Z"));
            assert_eq!(event["eventTime"], format!("{read}.000000Z"));
            assert_eq!(event["note"], stored);
        }
    }
}

//! Declares the type of a kind, which can be read with [any time](crate::api::times) in its fields.
//!
//! `#[derive(CustomResource)]` generates a type that refuses some times which the API server accepts, and its
//! deserialization cannot be replaced. So the generated type only serves for the CRD and for JSON.

/// Declares `$kind`, which has the fields of the generated type `$generated`.
macro_rules! kind {
    ($kind:ident, $generated:ident, $spec:ty, $status:ty) => {
        #[derive(Clone, Debug, PartialEq, kube::Resource)]
        #[resource(inherit = $generated)]
        pub struct $kind {
            pub metadata: kube::api::ObjectMeta,
            pub spec: $spec,
            pub status: Option<$status>,
        }

        impl $kind {
            /// Returns a copy of the status. A new object has the default status.
            pub(crate) fn status_or_default(&self) -> $status {
                self.status.clone().unwrap_or_default()
            }
        }

        impl serde::Serialize for $kind {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                let Self { metadata, spec, status } = self.clone();
                $generated { metadata, spec, status }.serialize(serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $kind {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let read = $crate::api::times::AnyTime::deserialize(deserializer)?;
                let $generated { metadata, spec, status } = read.0;
                Ok(Self { metadata, spec, status })
            }
        }
    };
}

pub(super) use kind;

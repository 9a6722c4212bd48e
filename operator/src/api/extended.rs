//! Reads and writes one JSON object as two Rust values: a released type, and the fields [added](super::added) since.
//!
//! ```text
//! released   {"config": {"logLevel": "info"}, "members": [{"name": "a"}]}
//! added      {"config": {"limit": 5}, "members": [{"slow": true}]}
//! stored     {"config": {"logLevel": "info", "limit": 5}, "members": [{"name": "a", "slow": true}]}
//! ```
//!
//! Each part ignores the fields of the other part. An added field never replaces a released field.

use std::borrow::Cow;
use std::ops::Deref;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSONSchemaProps, JSONSchemaPropsOrArray,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::core::object::HasStatus;
use kube::core::schema::{OptionalEnum, OptionalIntOrString, StructuralSchemaRewriter};
use kube::{CustomResourceExt, Resource};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use schemars::transform::AddNullable;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::times;

/// An object or a status with all its fields. It dereferences to the released type, which released functions take.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Extended<R, A> {
    pub(crate) released: R,
    pub(crate) added: A,
}

/// The added fields of a whole object.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct Added<Spec, Status> {
    pub(crate) spec: Spec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<Status>,
}

impl<K: HasStatus, Spec, Status> Extended<K, Added<Spec, Status>> {
    /// Returns the status with its added fields. A new object has the default status.
    pub(crate) fn extended_status(&self) -> Extended<K::Status, Status>
    where
        K::Status: Clone + Default,
        Status: Clone + Default,
    {
        let released = self.released.status().cloned().unwrap_or_default();
        Extended { released, added: self.added.status.clone().unwrap_or_default() }
    }

    pub(crate) fn set_status(&mut self, status: Extended<K::Status, Status>) {
        *self.released.status_mut() = Some(status.released);
        self.added.status = Some(status.added);
    }
}

impl<K: CustomResourceExt, A: JsonSchema> Extended<K, A> {
    /// Returns the CRD of the released type, with the added fields.
    pub(crate) fn crd() -> CustomResourceDefinition {
        let mut crd = K::crd();
        let schemas = crd.spec.versions.iter_mut().filter_map(|version| version.schema.as_mut());
        for schema in schemas.filter_map(|schema| schema.open_api_v3_schema.as_mut()) {
            add_schema(schema, schema_of::<A>());
        }
        crd
    }
}

/// Generates a schema with the settings of `#[derive(CustomResource)]`.
fn schema_of<A: JsonSchema>() -> JSONSchemaProps {
    let mut settings = SchemaSettings::openapi3()
        .with_transform(AddNullable::default())
        .with_transform(StructuralSchemaRewriter)
        .with_transform(OptionalEnum)
        .with_transform(OptionalIntOrString);
    settings.inline_subschemas = true;
    settings.meta_schema = None;
    let schema = settings.into_generator().into_root_schema_for::<A>();
    serde_json::from_value(schema.to_value()).expect("the schema of a struct is valid")
}

/// Adds fields and validation rules. Released fields keep their types, defaults and descriptions.
fn add_schema(released: &mut JSONSchemaProps, added: JSONSchemaProps) {
    use JSONSchemaPropsOrArray::Schema;

    for (name, field) in added.properties.into_iter().flatten() {
        let fields = released.properties.get_or_insert_default();
        match fields.get_mut(&name) {
            Some(parent) => add_schema(parent, field),
            None => drop(fields.insert(name, field)),
        }
    }
    if let (Some(Schema(released)), Some(Schema(added))) = (&mut released.items, added.items) {
        add_schema(released, *added);
    }
    if let Some(rules) = added.x_kubernetes_validations {
        released.x_kubernetes_validations.get_or_insert_default().extend(rules);
    }
}

/// Adds fields at any depth. The items of two lists belong together by their position.
fn add_values(released: &mut Value, added: Value) {
    match (released, added) {
        (Value::Object(fields), Value::Object(added)) => {
            for (name, field) in added {
                match fields.get_mut(&name) {
                    Some(parent) => add_values(parent, field),
                    None => drop(fields.insert(name, field)),
                }
            }
        }
        (Value::Array(items), Value::Array(added)) => {
            items.iter_mut().zip(added).for_each(|(item, added)| add_values(item, added));
        }
        _ => {}
    }
}

impl<R: Serialize, A: Serialize> Serialize for Extended<R, A> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = serde_json::to_value(&self.released).map_err(S::Error::custom)?;
        add_values(&mut value, serde_json::to_value(&self.added).map_err(S::Error::custom)?);
        value.serialize(serializer)
    }
}

impl<'de, R: DeserializeOwned, A: DeserializeOwned> Deserialize<'de> for Extended<R, A> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let released = times::from_value(value.clone()).map_err(D::Error::custom)?;
        Ok(Self { released, added: times::from_value(value).map_err(D::Error::custom)? })
    }
}

impl<R, A> Deref for Extended<R, A> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.released
    }
}

impl<K: Resource<DynamicType = ()>, A> Resource for Extended<K, A> {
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

    fn meta(&self) -> &ObjectMeta {
        self.released.meta()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.released.meta_mut()
    }
}

#[cfg(test)]
mod tests {
    use kube::KubeSchema;
    use serde_json::json;

    use super::*;
    use crate::api::cluster::QuorateCluster;

    type LaterCluster = Extended<QuorateCluster, Added<LaterSpec, LaterStatus>>;

    #[derive(Serialize, Deserialize, JsonSchema, Default)]
    #[serde(default)]
    struct LaterSpec {
        /// A new setting.
        fair: Option<bool>,
        storage: LaterStorage,
    }

    #[derive(Serialize, Deserialize, KubeSchema, Default)]
    #[x_kube(validation = Rule::new("self.limit < 10"))]
    struct LaterStorage {
        #[serde(default)]
        limit: i32,
    }

    #[derive(Serialize, Deserialize, JsonSchema, Clone, Default)]
    #[serde(default)]
    struct LaterStatus {
        members: Vec<LaterMember>,
    }

    #[derive(Serialize, Deserialize, JsonSchema, Clone, Default)]
    #[serde(default)]
    struct LaterMember {
        slow: bool,
    }

    #[test]
    fn added_fields_are_read_and_written() {
        let member =
            |name: &str| json!({"name": name, "id": "1", "role": "Leader", "healthy": true});
        let stored = json!({
            "metadata": {"name": "demo"},
            "spec": {"fair": true, "storage": {"size": "1Gi", "limit": 5}},
            "status": {"members": [member("a"), member("b")]},
        });
        let mut object: LaterCluster = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!((object.added.spec.fair, object.added.spec.storage.limit), (Some(true), 5));

        let mut status = object.extended_status();
        status.added.members[1].slow = true;
        object.set_status(status);
        let mut expected = json!(serde_json::from_value::<QuorateCluster>(stored).unwrap());
        expected["spec"]["fair"] = json!(true);
        expected["spec"]["storage"]["limit"] = json!(5);
        expected["status"]["members"][0]["slow"] = json!(false);
        expected["status"]["members"][1]["slow"] = json!(true);
        assert_eq!(json!(object), expected);
    }

    #[test]
    fn added_fields_reach_the_crd() {
        let mut expected = json!(QuorateCluster::crd());
        let root = &mut expected["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
        let spec = &mut root["spec"]["properties"];
        spec["fair"] =
            json!({"description": "A new setting.", "nullable": true, "type": "boolean"});
        spec["storage"]["properties"]["limit"] =
            json!({"default": 0, "format": "int32", "type": "integer"});
        let rules = spec["storage"]["x-kubernetes-validations"].as_array_mut().unwrap();
        rules.push(json!({"rule": "self.limit < 10"}));
        root["status"]["properties"]["members"]["items"]["properties"]["slow"] =
            json!({"default": false, "type": "boolean"});
        assert_eq!(json!(LaterCluster::crd()), expected);
    }
}

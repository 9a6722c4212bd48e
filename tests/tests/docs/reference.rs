//! Renders the flag table, the operator's keys and the CRDs as Markdown.

use serde_json::Value;

use super::generated::{code, row};
use super::items;

/// Headings of the flag table that carry a reason, with the title and introduction of their section.
const UNSUPPORTED: [(&str, &str, &str); 2] = [
    (
        "no effect",
        "Flags without effect",
        "A member accepts these flags, and logs a notice for any value but the default.",
    ),
    (
        "refused",
        "Refused flags",
        "A member refuses to start unless these flags have etcd's default value.",
    ),
];

/// Endings of field paths whose types Kubernetes documents. A CRD has no type names.
const STANDARD_TYPES: [(&str, &str); 18] = [
    (".jobs", "`image`, `resources`, `scheduling` and `podTemplate`"),
    (".autoCompaction.retention", "string or integer"),
    (".affinity", "Affinity"),
    (".topologySpreadConstraints", "list of TopologySpreadConstraint"),
    (".securityContext", "PodSecurityContext"),
    (".containerSecurityContext", "SecurityContext"),
    (".volumes", "list of Volume"),
    (".volumeMounts", "list of VolumeMount"),
    ("backupRef", "LocalObjectReference"),
    ("clusterRef", "LocalObjectReference"),
    ("scheduleRef", "LocalObjectReference"),
    ("credentialsSecretRef", "LocalObjectReference"),
    ("rootSecretRef", "LocalObjectReference"),
    (".pullSecrets", "list of LocalObjectReference"),
    (".resources", "ResourceRequirements"),
    (".tolerations", "list of Toleration"),
    (".env", "list of EnvVar"),
    (".conditions", "list of Condition"),
];

/// Renders `keys.rs`: a table for each heading, and a row for each constant with its comment.
pub(super) fn keys(source: &str) -> String {
    let mut page = String::new();
    for section in source.split("\n// --- ").skip(1) {
        let (heading, rest) = section.split_once(" ---").expect("a heading ends with dashes");
        let column = if heading == "Ports" { "port" } else { "key" };
        page += &format!("\n## {heading}\n\n| {column} | meaning |\n|---|---|\n");
        for item in rest.split(";\n").filter(|item| item.contains("const ")) {
            let comment: Vec<&str> =
                item.lines().filter_map(|it| it.strip_prefix("/// ")).collect();
            let (_, value) = item.rsplit_once('=').expect("a constant has a value");
            assert!(!comment.is_empty(), "add a comment to {item}");
            page += &row(&[&code(value.trim().trim_matches('"')), &comment.join(" ")]);
        }
    }
    page
}

/// Renders `flags.txt`, whose first lines describe its syntax.
pub(super) fn flags(table: &str) -> String {
    let groups = table.split("\n[").skip(1).map(|group| {
        let (heading, rest) = group.split_once(']').expect("a heading ends with a bracket");
        let (reason, rest) = rest.split_once('\n').expect("flags follow each heading");
        let lines = rest.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let flags = lines.map(|line| line.splitn(4, '|').map(str::trim).collect::<Vec<_>>());
        (heading, reason.trim(), flags)
    });
    let mut page = String::new();
    for (heading, _, flags) in groups.clone().filter(|(_, reason, _)| reason.is_empty()) {
        page +=
            &format!("\n## {heading}\n\n| flag | value | default | meaning |\n|---|---|---|---|\n");
        for flag in flags {
            let [name, kind, default, help] = flag[..] else {
                panic!("{flag:?} needs four columns")
            };
            page += &row(&[&format!("`--{name}`"), &kind.replace(',', ", "), &code(default), help]);
        }
    }
    page += "\n## Renamed flags\n\nA member takes these flags of etcd 3.5 and 3.6, and logs a warning. \
             A successor that is set too wins.\n\n| flag | successor |\n|---|---|\n";
    let renamed = groups.clone().filter(|(heading, ..)| *heading == "renamed");
    for flag in renamed.flat_map(|(_, _, flags)| flags) {
        let gate = if flag[3].starts_with(char::is_uppercase) { "feature-gates " } else { "" };
        page += &row(&[&format!("`--{}`", flag[0]), &format!("`--{gate}{}`", flag[3])]);
    }
    for (support, title, introduction) in UNSUPPORTED {
        page += &format!("\n## {title}\n\n{introduction}\n\n| reason | flags |\n|---|---|\n");
        for (_, reason, flags) in groups.clone().filter(|(heading, ..)| *heading == support) {
            let names: Vec<String> = flags.map(|flag| format!("`--{}`", flag[0])).collect();
            page += &row(&[reason, &names.join(", ")]);
        }
    }
    page
}

/// Renders a section for each kind, with tables for its spec and its status.
pub(super) fn crds(crds: &[Value]) -> String {
    let mut api = Api::default();
    for crd in crds {
        let (names, group) = (&crd["spec"]["names"], text(&crd["spec"]["group"]));
        let (kind, short) = (text(&names["kind"]), text(&names["shortNames"][0]));
        api.page += &format!("\n## {kind}\n");
        for version in items(&crd["spec"]["versions"]) {
            let schema = &version["schema"]["openAPIV3Schema"];
            let (version, about) = (text(&version["name"]), description(schema));
            api.page += &format!("\n`{group}/{version}`, short name `{short}`. {about}\n");
            for part in ["spec", "status"] {
                let schema = &schema["properties"][part];
                api.page.extend(rules(schema).map(|rule| format!("\n{rule}\n")));
                api.page += "\n| field | type | default | description |\n|---|---|---|---|\n";
                api.fields(&kind, part, schema);
            }
        }
    }
    api.page
}

#[derive(Default)]
struct Api<'a> {
    page: String,
    /// The fields of each expanded object, with a link to them. An object that occurs again is not expanded.
    expanded: Vec<(&'a Value, String)>,
}

impl<'a> Api<'a> {
    fn fields(&mut self, kind: &str, parent: &str, schema: &'a Value) {
        let mut fields: Vec<_> = schema["properties"].as_object().into_iter().flatten().collect();
        fields.sort_by_key(|(name, _)| *name);
        for (name, field) in fields {
            let path = format!("{parent}.{name}");
            let standard = STANDARD_TYPES.iter().find(|(ending, _)| path.ends_with(ending));
            let earlier = self.expanded.iter().find(|(known, _)| **known == field["properties"]);
            let named = standard.map(|(_, name)| (*name).to_owned());
            let named = named.or_else(|| earlier.map(|(_, link)| link.clone()));
            let default = match &field["default"] {
                _ if items(&schema["required"]).any(|required| required == name) => {
                    "required".to_owned()
                }
                Value::Object(_) | Value::Array(_) => String::new(),
                value => code(&text(value)),
            };
            let shown = named.clone().unwrap_or_else(|| type_name(field));
            self.page += &row(&[&code(&path), &shown, &default, &description(field)]);
            if named.is_some() {
                continue;
            }
            if let Some(properties) = field.get("properties") {
                let link = format!("as `{path}` of [{kind}](#{})", kind.to_lowercase());
                self.expanded.push((properties, link));
                self.fields(kind, &path, field);
            } else if let Some(item) = field.get("items") {
                self.fields(kind, &format!("{path}[]"), item);
            }
        }
    }
}

fn type_name(schema: &Value) -> String {
    if let Some(values) = schema.get("enum") {
        let values = items(values).filter_map(Value::as_str).map(code);
        values.collect::<Vec<_>>().join(", ")
    } else if let Some(item) = schema.get("items") {
        format!("list of {}", type_name(item))
    } else if let Some(value) = schema.get("additionalProperties") {
        format!("map of {}", type_name(value))
    } else if schema["x-kubernetes-int-or-string"] == true {
        "Quantity".to_owned()
    } else if schema["format"] == "date-time" {
        "Time".to_owned()
    } else {
        let bound = |key, words| Some(format!(", {words} {}", schema.get(key)?.as_f64()?));
        let bounds = [bound("minimum", "at least"), bound("maximum", "at most")];
        text(&schema["type"]) + &bounds.map(Option::unwrap_or_default).concat()
    }
}

fn description(schema: &Value) -> String {
    // A time without a description of its own inherits a text about Go's `time.Time`.
    let own =
        schema.get("description").map(text).filter(|own| !own.starts_with("Time is a wrapper"));
    own.into_iter().chain(rules(schema)).collect::<Vec<_>>().join(" ")
}

fn rules(schema: &Value) -> impl Iterator<Item = String> {
    let rules = items(&schema["x-kubernetes-validations"]);
    rules.map(|rule| format!("Validation: {}.", text(&rule["message"])))
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

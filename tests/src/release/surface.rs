//! Lists the interfaces of a version on which scripts, dashboards, manifests and peers depend.
//!
//! Each line is one promise. A later version may add lines, and must keep all earlier lines.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use anyhow::Context as _;
use serde_json::Value;

use super::{Client, list, run};
use crate::process::{Program, Server};

pub type Surface = BTreeSet<String>;

/// Reads the surface from a binary and its source tree. A missing file adds no line.
pub fn read(binary: &Path, source: &Path) -> anyhow::Result<Surface> {
    let text = |path: &str| std::fs::read_to_string(source.join(path)).unwrap_or_default();
    let mut surface = Surface::new();
    add_subcommands(binary, &[], &mut surface)?;
    surface.extend(member_flags(&text("server/src/config/flags.txt")));
    let answered =
        ["--h", "--help", "--version"].into_iter().filter(|flag| run(binary, &[flag]).is_ok());
    surface.extend(answered.map(|flag| format!("flag {flag}")));
    surface.extend(operator_flags(&text("operator/src/main.rs")));
    surface.extend(exit_codes(&text("server/src/storage/data_dir/error.rs")));
    surface.extend(peer_protocol(&text("proto/quorate/peer.proto")));
    surface.extend(served_metrics(binary)?);
    for path in ["server/src/telemetry/metrics.rs", "operator/src/metrics.rs"] {
        surface.extend(declared_metrics(&text(path)));
    }
    for path in list(&source.join("crds")).unwrap_or_default() {
        let crd: Value = serde_saphyr::from_str(&std::fs::read_to_string(&path)?)?;
        add_crd(&crd, &mut surface).with_context(|| format!("{} is no CRD", path.display()))?;
    }
    for chart in list(&source.join("charts")).unwrap_or_default() {
        let Ok(schema) = std::fs::read(chart.join("values.schema.json")) else { continue };
        let name = format!("chart {} values", chart.file_name().unwrap_or_default().display());
        add_schema(&name, &serde_json::from_slice(&schema)?, &mut surface);
    }
    Ok(surface)
}

/// Adds the subcommands below `words`, and the flags in their help.
fn add_subcommands(binary: &Path, words: &[&str], surface: &mut Surface) -> anyhow::Result<()> {
    let args = words.iter().chain(&["--help"]).map(|word| word as &dyn AsRef<OsStr>);
    let help = run(binary, &args.collect::<Vec<_>>())?;
    let command = words.join(" ");
    let mut heading = "";
    for line in help.lines() {
        let indent = line.len() - line.trim_start().len();
        let mut names =
            line.split_whitespace().filter_map(|word| word.split([',', '[', '=']).next());
        match (indent, heading) {
            (0, _) if !line.is_empty() => heading = line,
            (2, "Commands:") => {
                let Some(name) = names.next().filter(|name| *name != "help") else { continue };
                let words = [words, &[name]].concat();
                surface.insert(format!("command {}", words.join(" ")));
                add_subcommands(binary, &words, surface)?;
            }
            (_, "Options of all commands:") if words.len() > 1 => {}
            (2 | 6, _) if !words.is_empty() => {
                let flags = names.take_while(|name| name.starts_with('-'));
                let flags = flags.filter(|flag| !["-h", "--help"].contains(flag));
                surface.extend(flags.map(|flag| format!("flag {command} {flag}")));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Reads the table from which the binary builds its command line. The help hides some of these flags.
fn member_flags(table: &str) -> impl Iterator<Item = String> {
    let lines = table.lines().filter(|line| line.starts_with(char::is_alphabetic));
    lines.filter_map(|line| Some(format!("flag --{}", line.split('|').next()?.trim())))
}

fn operator_flags(source: &str) -> impl Iterator<Item = String> {
    source.split("#[arg(long").skip(1).filter_map(|rest| {
        let name = rest.split_once(")]")?.1.split_once(':')?.0;
        Some(format!("operator flag --{}", name.trim().replace('_', "-")))
    })
}

fn exit_codes(source: &str) -> impl Iterator<Item = String> {
    source.lines().filter_map(|line| {
        let (name, code) = line.trim().strip_prefix("pub const ")?.split_once(": u8 = ")?;
        Some(format!("exit {} {name}", code.strip_suffix(';')?))
    })
}

/// Returns each RPC, field and enum value, after the name of its service, message or enum.
fn peer_protocol(proto: &str) -> impl Iterator<Item = String> {
    let mut block = "file";
    proto.lines().filter_map(move |line| {
        let line = line.split("//").next()?.trim_end();
        if !line.starts_with(' ') {
            block = line.strip_suffix(" {").unwrap_or(block);
        }
        Some(format!("peer {block}: {}", line.trim().strip_suffix(';')?))
    })
}

/// Returns the name and the type of each metric of a single member that has served requests.
fn served_metrics(binary: &Path) -> anyhow::Result<Vec<String>> {
    let server =
        Server::start(&Program::quorate(binary.to_owned()).with(&["--metrics=extensive"]))?;
    let client = Client::open(&server)?;
    client.write_history(1)?;
    client.contents()?;
    server.get("/readyz")?;
    let (_, page) = server.get("/metrics")?;
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    Ok(types.map(|name_and_type| format!("metric {name_and_type}")).collect())
}

/// Returns the metric names in a source file. Some metrics are served only after an alarm or the failure of a peer.
fn declared_metrics(source: &str) -> impl Iterator<Item = String> {
    let shipped = source.split("#[cfg(test)]").next().unwrap_or_default();
    let is_name = |text: &&str| {
        (text.starts_with("etcd_") || text.starts_with("quorate_"))
            && text
                .split('_')
                .all(|word| !word.is_empty() && word.chars().all(char::is_alphanumeric))
    };
    shipped.split('"').filter(is_name).map(|name| format!("metric {name}"))
}

fn add_crd(crd: &Value, surface: &mut Surface) -> Option<()> {
    let names = &crd["spec"]["names"];
    let kind = names["kind"].as_str()?;
    for name in each(&names["shortNames"]).iter().chain([&crd["metadata"]["name"]]) {
        surface.insert(format!("crd {kind} name {name}"));
    }
    for version in each(&crd["spec"]["versions"]).iter().filter(|version| version["served"] == true)
    {
        let path = format!("crd {kind} {}", version["name"].as_str()?);
        add_schema(&path, &version["schema"]["openAPIV3Schema"], surface);
    }
    Some(())
}

/// Adds the types and the enum values of all fields of a JSON schema, and which fields a manifest may omit.
fn add_schema(path: &str, schema: &Value, surface: &mut Surface) {
    if each(&schema["type"]).is_empty() {
        surface.insert(path.to_owned());
    }
    if schema["x-kubernetes-int-or-string"] == true {
        surface.extend(["integer", "string"].map(|type_| format!("{path} type {type_:?}")));
    }
    for keyword in ["type", "enum"] {
        surface
            .extend(each(&schema[keyword]).iter().map(|value| format!("{path} {keyword} {value}")));
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        if !each(&schema["required"]).iter().any(|required| required == name) {
            surface.insert(format!("{path}.{name} optional"));
        }
        add_schema(&format!("{path}.{name}"), field, surface);
    }
    for element in [&schema["items"], &schema["additionalProperties"]] {
        if element.is_object() {
            add_schema(&format!("{path}[]"), element, surface);
        }
    }
}

/// Returns the elements of an array, or else the value itself.
fn each(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(values) => values,
        value => std::slice::from_ref(value),
    }
}

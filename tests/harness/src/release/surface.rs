//! Lists the interfaces of a version on which scripts, dashboards, manifests and peers depend.
//!
//! Each line is one promise. A later version may add lines, and must keep all earlier lines.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use anyhow::Context as _;
use serde_json::Value;

use super::{Client, list, run};
use crate::process::archiver::Archiver;
use crate::process::{Program, START_DEADLINE, Server};

pub type Surface = BTreeSet<String>;

/// The help of each command of `ctl` ends with this section.
const SHARED_OPTIONS: &str = "Options of all commands:";
/// The labels with these endings have other values in each run or version.
const VARYING_LABELS: [&str; 6] = ["_id", "version", "Local", "Remote", "To", "From"];

/// The files that have moved, each with its path before the server became six crates.
const FORMER_PATHS: [(&str, &str); 3] = [
    ("server/member/src/config/flags.txt", "server/src/config/flags.txt"),
    ("server/member/src/telemetry/metrics.rs", "server/src/telemetry/metrics.rs"),
    ("server/storage/src/data_dir/error.rs", "server/src/storage/data_dir/error.rs"),
];

/// Reads the surface from a binary and its source tree.
///
/// # Errors
///
/// Fails if the tree lacks a file that declares interfaces, because the surface would silently promise too little.
/// The oldest recorded trees lack some of these files, so their surfaces cannot be recorded again.
pub fn read(binary: &Path, source: &Path) -> anyhow::Result<Surface> {
    let text = |path: &str| read_source(source, path);
    let mut surface = Surface::new();
    add_subcommands(binary, &[], &mut surface)?;
    surface.extend(member_flags(&text("server/member/src/config/flags.txt")?));
    let answered =
        ["--h", "--help", "--version"].into_iter().filter(|flag| run(binary, &[flag]).is_ok());
    surface.extend(answered.map(|flag| format!("flag {flag}")));
    surface.extend(operator_flags(&text("operator/src/main.rs")?));
    surface.extend(exit_codes(&text("server/storage/src/data_dir/error.rs")?));
    surface.extend(exit_codes(&text("proto/src/member_exit.rs")?));
    surface.extend(peer_protocol(&text("proto/quorate/peer.proto")?));
    surface.extend(served_metrics(binary)?);
    // Each row of the server's table ends with a semicolon. Each item of the operator ends with a brace.
    surface.extend(declared_metrics(&text("server/member/src/telemetry/metrics.rs")?, ";\n"));
    surface.extend(declared_metrics(&text("operator/src/metrics.rs")?, "\n}"));
    for path in list(&source.join("crds")).context("cannot list the CRDs")? {
        let crd: Value = serde_saphyr::from_str(&std::fs::read_to_string(&path)?)?;
        add_crd(&crd, &mut surface).with_context(|| format!("{} is no CRD", path.display()))?;
    }
    for chart in list(&source.join("charts")).context("cannot list the charts")? {
        let Ok(schema) = std::fs::read(chart.join("values.schema.json")) else { continue };
        let name = format!("chart {} values", chart.file_name().unwrap_or_default().display());
        add_schema(&name, &serde_json::from_slice(&schema)?, &mut surface);
    }
    Ok(surface)
}

/// Reads a file of the source tree, at its present or its former path.
fn read_source(source: &Path, path: &str) -> anyhow::Result<String> {
    let former = FORMER_PATHS.iter().find(|(present, _)| *present == path);
    let former = former.map(|(_, former)| source.join(former)).filter(|former| former.exists());
    let file = former.unwrap_or_else(|| source.join(path));
    std::fs::read_to_string(&file).with_context(|| {
        format!(
            "cannot read the interfaces in {}; if the file has moved, update surface.rs",
            file.display()
        )
    })
}

/// Adds the subcommands below `words`, and the flags in their help.
fn add_subcommands(binary: &Path, words: &[&str], surface: &mut Surface) -> anyhow::Result<()> {
    let args = words.iter().chain(&["--help"]).map(|word| word as &dyn AsRef<OsStr>);
    let help = run(binary, &args.collect::<Vec<_>>())?;
    let command = words.join(" ");
    let mut heading = "";
    if !words.is_empty() {
        let own = help.split_once(SHARED_OPTIONS).filter(|_| words.len() > 1);
        let defaults = help_defaults(own.map_or(&help, |(own, _)| own));
        surface.extend(defaults.map(|default| format!("flag {command} {default}")));
    }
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
            (_, SHARED_OPTIONS) if words.len() > 1 => {}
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

/// Returns `--FLAG default VALUE` for each default in a help. The text of a flag can have several lines.
fn help_defaults(help: &str) -> impl Iterator<Item = String> {
    let mut entries: Vec<Vec<&str>> = Vec::new();
    for line in help.lines() {
        let indent = line.len() - line.trim_start().len();
        match entries.last_mut() {
            Some(words) if indent > 6 || line.is_empty() => words.extend(line.split_whitespace()),
            _ => entries.push(line.split_whitespace().collect()),
        }
    }
    entries.into_iter().filter_map(|words| {
        let flag = words.iter().take(2).find(|word| word.starts_with("--"))?;
        let flag = flag.split([',', '[', '=']).next()?;
        let text = words.join(" ");
        let default = text.split_once("[default: ")?.1.split_once(']')?.0;
        Some(format!("{flag} default {default}"))
    })
}

/// Reads the table from which the binary builds its command line. The help hides some of these flags.
fn member_flags(table: &str) -> impl Iterator<Item = String> {
    let lines = table.lines().filter(|line| line.starts_with(char::is_alphabetic));
    lines.flat_map(|line| {
        let mut columns = line.split('|').map(str::trim);
        let flag = format!("flag --{}", columns.next().unwrap_or_default());
        [format!("{flag} default {:?}", columns.nth(1).unwrap_or_default()), flag]
    })
}

/// Returns each flag of the operator, with its default and its environment variable.
fn operator_flags(source: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for rest in source.split("#[arg(long").skip(1) {
        let Some((settings, field)) = rest.split_once(")]") else { continue };
        let name = field.split(':').next().unwrap_or_default();
        let flag = format!("operator flag --{}", name.trim().replace('_', "-"));
        for (key, value) in settings.split(',').filter_map(|setting| setting.split_once('=')) {
            let value = value.trim().trim_matches('"');
            match key.trim() {
                "default_value" | "default_value_t" => {
                    lines.push(format!("{flag} default {value}"))
                }
                "env" => lines.push(format!("{flag} variable {value}")),
                _ => {}
            }
        }
        lines.push(flag);
    }
    lines
}

fn exit_codes(source: &str) -> impl Iterator<Item = String> {
    source.lines().filter_map(|line| {
        let (name, code) = line.split_once(" const ")?.1.split_once(": u8 = ")?;
        let code: u8 = code.strip_suffix(';')?.parse().ok()?;
        Some(format!("exit {code} {name}"))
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

/// Returns the metrics of a single member that has served requests, and those of its archiver.
fn served_metrics(binary: &Path) -> anyhow::Result<Vec<String>> {
    let server =
        Server::start(&Program::quorate(binary.to_owned()).with(&["--metrics=extensive"]))?;
    let client = Client::open(&server)?;
    client.write_history(1)?;
    client.contents()?;
    server.get("/readyz")?;
    let (_, page) = server.get("/metrics")?;
    let mut archiver = Archiver::spawn(binary, &[server.url()], &[])?;
    archiver.wait_archived(1, START_DEADLINE)?;
    Ok(page.lines().chain(archiver.metrics()?.lines()).flat_map(metric_lines).collect())
}

/// Returns the type that a line of `/metrics` declares, or the labels of its series with their values.
fn metric_lines(line: &str) -> Vec<String> {
    if let Some(comment) = line.strip_prefix("# ") {
        return comment
            .strip_prefix("TYPE ")
            .map(|it| format!("metric {it}"))
            .into_iter()
            .collect();
    }
    let Some((name, rest)) = line.split_once('{') else { return Vec::new() };
    let labels = rest.split_once("\"}").unwrap_or_default().0.split("\",");
    let describe = |(label, value): (&str, &str)| match VARYING_LABELS
        .iter()
        .any(|end| label.ends_with(end))
    {
        true => format!("metric {name} label {label}"),
        false => format!("metric {name} label {label} {value}"),
    };
    labels.filter_map(|label| label.split_once("=\"")).map(describe).collect()
}

/// Returns the metrics in a source file, each with all its labels. `end` separates their declarations.
///
/// Some metrics are served only after an alarm or the failure of a peer, or only on Kubernetes.
fn declared_metrics(source: &str, end: &str) -> Vec<String> {
    let shipped = source.split("#[cfg(test)]").next().unwrap_or_default();
    let is_name = |text: &&str| {
        (text.starts_with("etcd_") || text.starts_with("quorate_"))
            && text
                .split('_')
                .all(|word| !word.is_empty() && word.chars().all(char::is_alphanumeric))
    };
    let mut lines = Vec::new();
    for declaration in shipped.split(end) {
        let list = declaration.split_once("[\"").and_then(|(_, rest)| rest.split_once(']'));
        let mut labels: Vec<_> = list.unwrap_or_default().0.split('"').step_by(2).collect();
        labels.retain(|label| !label.is_empty());
        for name in declaration.split('"').filter(is_name) {
            lines.push(format!("metric {name}"));
            lines.extend(labels.iter().map(|label| format!("metric {name} label {label}")));
        }
    }
    lines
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

/// Adds the types, the enum values and the defaults of all fields of a JSON schema, and which fields a manifest may omit.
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
    // The default of a struct grows with its fields.
    if !matches!(schema["default"], Value::Null | Value::Object(_)) {
        surface.insert(format!("{path} default {}", schema["default"]));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_read_at_either_path_and_missed_loudly() {
        for (present, former) in FORMER_PATHS {
            for path in [present, former] {
                let source = tempfile::tempdir().unwrap();
                let error = read_source(source.path(), present).unwrap_err();
                assert!(error.to_string().contains(present), "{error}");

                let file = source.path().join(path);
                std::fs::create_dir_all(file.parent().unwrap()).unwrap();
                std::fs::write(file, path).unwrap();
                assert_eq!(read_source(source.path(), present).unwrap(), path);
            }
        }
    }
}

//! Checks the manual against the repository. With `UPDATE_DOCS=1`, the test rewrites the generated pages.

mod chart;
mod links;
mod reference;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use links::Page;

const UPDATE: &str = "UPDATE_DOCS=1 cargo test -p quorate-tests --test docs";

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = top().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn yaml(path: &str) -> Value {
    serde_saphyr::from_str(&read(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the items of a YAML list. A missing list has no items.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the files that match a git pathspec, including files that were not added yet.
fn files(pathspec: &str) -> Vec<String> {
    let args = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", pathspec];
    let listed = Command::new("git").current_dir(top()).args(args).output().expect("git runs");
    let listed = String::from_utf8(listed.stdout).expect("paths are UTF-8");
    assert!(!listed.is_empty(), "git lists no {pathspec}; run this test in a clone");
    let existing = listed.split_terminator('\0').filter(|path| top().join(path).exists());
    let mut paths: Vec<String> = existing.map(str::to_owned).collect();
    paths.sort();
    paths
}

/// Compares the end of a page with `generated`. The introduction before the marker is edited by hand.
fn assert_generated(path: &str, generated: &str) {
    let marker = format!("<!-- Generated from here on: {UPDATE} -->\n");
    let page = read(path);
    let (introduction, _) = page.split_once(&marker).expect("a generated page has the marker");
    assert_content(path, &[introduction, &marker, generated].concat());
}

fn assert_content(path: &str, content: &str) {
    if read(path) == content {
        return;
    }
    assert!(std::env::var_os("UPDATE_DOCS").is_some(), "{path} is outdated; run `{UPDATE}`");
    // The other tests read the page meanwhile, so it is replaced atomically.
    let (part, path) = (top().join(format!("{path}.part")), top().join(path));
    std::fs::write(&part, content)
        .and_then(|()| std::fs::rename(part, path))
        .expect("the manual is writable");
}

#[test]
fn configuration_matches_the_flag_table() {
    let generated = reference::flags(&read("server/src/config/flags.txt"));
    assert_generated("docs/configuration.md", &generated);
}

#[test]
fn api_reference_matches_the_crds() {
    let crds: Vec<Value> = files("crds/*.yaml").iter().map(|path| yaml(path)).collect();
    assert_generated("docs/kubernetes/api.md", &reference::crds(&crds));
}

#[test]
fn labels_page_matches_the_keys() {
    let generated = reference::keys(&read("operator/src/api/keys.rs"));
    assert_generated("docs/kubernetes/labels.md", &generated);
}

#[test]
fn chart_matches_the_benchmarks() {
    let page = read("docs/benchmarks.md");
    assert_content("docs/benchmarks.svg", &chart::bars(&chart::ratios(&page, "## One member")));
}

#[test]
fn links_and_anchors_resolve() {
    let broken = |path: &String| (path.clone(), links::broken(&top().join(path)));
    let found: Vec<_> =
        files("*.md").iter().map(broken).filter(|(_, links)| !links.is_empty()).collect();
    assert!(found.is_empty(), "broken links: {found:#?}");
}

#[test]
fn readme_links_every_page() {
    let readme = Page::parse(&read("README.md"));
    for path in files("docs/*.md") {
        assert!(readme.links.contains(&path), "add {path} to the table in README.md");
    }
}

#[test]
fn every_alert_has_a_runbook() {
    let alerts = yaml("charts/quorate-operator/monitoring/alerts.yaml");
    let rules = items(&alerts["groups"]).flat_map(|group| items(&group["rules"]));
    let names: Vec<&str> = rules.filter_map(|rule| rule["alert"].as_str()).collect();
    let page = read("docs/monitoring.md");
    let runbooks: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("### ")).collect();
    assert_eq!(runbooks, names, "give each alert a section in docs/monitoring.md");
}

#[test]
fn every_chart_value_is_documented() {
    let values = yaml("charts/quorate-operator/values.yaml");
    let page = read("docs/kubernetes/install.md");
    for (name, value) in values.as_object().expect("the values are a map") {
        let paths = match value.as_object().filter(|fields| !fields.is_empty()) {
            Some(fields) => fields.keys().map(|field| format!("`{name}.{field}`")).collect(),
            None => vec![format!("`{name}`")],
        };
        for path in paths {
            assert!(page.contains(&path), "add {path} to docs/kubernetes/install.md");
        }
    }
}

//! Checks the manual against the repository. With `UPDATE_DOCS=1`, the test rewrites the generated pages.

#[path = "../../bench/compare/src/page/chart.rs"]
mod chart;
mod commands;
mod concepts;
mod generated;
mod links;
mod reference;
mod released;

use std::process::Command;

use serde_json::Value;

use commands::Reference;
use generated::{assert_content, assert_generated, read, top};
use links::Page;

/// The table of contents from which mdBook builds the book.
const BOOK_CONTENTS: &str = "docs/SUMMARY.md";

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

#[test]
fn configuration_matches_the_flag_table() {
    let generated = reference::flags(&read("server/member/src/config/flags.txt"));
    assert_generated("docs/configuration.md", 1, &generated);
}

/// The operator's test of the same name checks the second part, because only that package builds its binaries.
#[test]
fn command_reference_matches_the_help() {
    let generated = Reference::render(env!("CARGO_BIN_EXE_tested-quorate"), "quorate");
    assert_generated("docs/commands.md", 1, &generated);
}

#[test]
fn api_reference_matches_the_crds() {
    let crds: Vec<Value> = files("crds/*.yaml").iter().map(|path| yaml(path)).collect();
    assert_generated("docs/kubernetes/api.md", 1, &reference::crds(&crds));
}

#[test]
fn labels_page_matches_the_keys() {
    let generated = reference::keys(&read("operator/src/api/keys.rs"));
    assert_generated("docs/kubernetes/labels.md", 1, &generated);
}

#[test]
fn chart_matches_the_benchmarks() {
    let readme = read("README.md");
    assert_content(
        "docs/benchmarks.svg",
        &chart::bars(&chart::ratios(&readme, chart::README_HEADING)),
    );
}

#[test]
fn links_and_anchors_resolve() {
    let broken = |path: &String| (path.clone(), links::broken(&top().join(path)));
    let found: Vec<_> =
        files("*.md").iter().map(broken).filter(|(_, links)| !links.is_empty()).collect();
    assert!(found.is_empty(), "broken links: {found:#?}");
}

/// Fails unless `list`, a file in `docs`, links every other page of the manual.
fn assert_lists_every_page(list: &str) {
    let links = Page::parse(&read(list)).links;
    let is_linked = |path: &String| links.iter().any(|link| format!("docs/{link}") == *path);
    let mut missing = files("docs/*.md");
    missing.retain(|path| path != list && path != BOOK_CONTENTS && !is_linked(path));
    assert!(missing.is_empty(), "add these pages to {list}: {missing:#?}");
}

#[test]
fn index_links_every_page() {
    assert_lists_every_page("docs/README.md");
}

/// The book silently leaves out a page that its table of contents lacks.
#[test]
fn book_contains_every_page() {
    assert_lists_every_page(BOOK_CONTENTS);
}

#[test]
fn pages_for_users_link_no_rust_file() {
    let is_for_users =
        |path: &&String| *path != "docs/architecture.md" && !path.starts_with("docs/contributing/");
    for path in files("docs/*.md").iter().filter(is_for_users) {
        for link in Page::parse(&read(path)).links {
            assert!(!link.ends_with(".rs"), "{path} links to {link}; give the fact in place");
        }
    }
}

/// The examples are tested through failures of members. A setting that only the manual has is not.
#[test]
fn client_settings_come_from_the_examples() {
    let page = read("docs/clients.md");
    for (language, path) in [
        ("go", "go/shop/main.go"),
        ("java", "java/src/main/java/Shop.java"),
        ("python", "python/shop.py"),
        ("js", "node/shop.js"),
        ("rust", "rust/examples/shop.rs"),
    ] {
        let example = read(format!("tests/clients/{path}"));
        let first_line = format!("{language}\n");
        let block = page.split("```").find_map(|block| block.strip_prefix(first_line.as_str()));
        for line in block.expect("each language has a block of settings").lines().map(str::trim) {
            assert!(example.contains(line), "docs/clients.md shows {line:?}, which {path} lacks");
        }
    }
}

#[test]
fn readme_quotes_the_benchmarks() {
    let (readme, benchmarks) = (read("README.md"), read("docs/benchmarks.md"));
    let quoted = chart::ratios(&readme, chart::README_HEADING);
    assert!(!quoted.is_empty());
    for (label, ratio) in quoted {
        let start = format!("| {label} |");
        let mut rows = benchmarks.lines().filter(|line| line.starts_with(&start));
        let cell = format!("| {ratio:.2} |");
        let is_measured = rows.any(|row| row.replace("**", "").contains(&cell));
        assert!(is_measured, "docs/benchmarks.md has no row {label:?} with the ratio {ratio}");
    }
}

/// The runbooks are in the order of the chart's rules, followed by the alerts that only hosts have.
#[test]
fn every_alert_has_a_runbook() {
    let rule_files =
        ["charts/quorate-operator/monitoring/alerts.yaml", "server/monitoring/alerts.yaml"]
            .map(yaml);
    let groups = rule_files.iter().flat_map(|file| items(&file["groups"]));
    let mut names: Vec<&str> = Vec::new();
    for rule in groups.flat_map(|group| items(&group["rules"])) {
        let name = rule["alert"].as_str().expect("each rule is an alert");
        let runbook = format!("docs/monitoring.md#{}", name.to_lowercase());
        assert_eq!(rule["annotations"]["runbook"], runbook, "{name} must name its runbook");
        if !names.contains(&name) {
            names.push(name);
        }
    }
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

//! Checks that the demo and the tests share their compiled crates, and that a release has no simulation code.
//!
//! Cargo enables only the features that the selected packages ask for. If `cargo run` and `cargo test --workspace`
//! disagree about a crate, both compile that crate and every crate above it.

use std::collections::BTreeSet;
use std::process::Command;

use crate::assert_none;
use crate::source::CRATES;

/// Returns a line for each package that cargo compiles with these options, with its version and its features.
fn compiled(options: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .args(["tree", "--frozen"])
        .args(options);
    let output = tree.args(["--prefix=none", "--format={p} [{f}]"]).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// Returns whether a line names one of the crates in the directory `server`.
fn is_of_server(line: &str) -> bool {
    let name = line.split(' ').next().and_then(|package| package.strip_prefix("quorate-"));
    name.is_some_and(|name| name == "server" || CRATES.contains(&name))
}

#[test]
fn demo_and_tests_share_their_dependencies() {
    let mut found = Vec::new();
    // A crate has one set of features in macros and build scripts, and another in the binary. One can hide the other.
    for edges in ["--edges=normal,build", "--edges=normal,no-proc-macro"] {
        let demo = compiled(&[edges]);
        let tests = compiled(&["--workspace", edges, "--edges=dev"]);
        found.extend(demo.difference(&tests).cloned());
    }
    assert_none(
        &found,
        "`cargo tree --workspace -e features -i NAME` shows the other features; enable them in server/Cargo.toml too",
    );
}

#[test]
fn harness_and_tidy_need_no_server() {
    let crates = compiled(&["--package=quorate-harness", "--package=quorate-tidy"]);
    assert!(
        !crates.iter().any(|line| is_of_server(line)),
        "each edit of the server would rebuild them"
    );
}

#[test]
fn release_has_no_simulation_code() {
    let release =
        compiled(&["--package=quorate-server", "--package=quorate-operator", "--edges=no-dev"]);
    let crates: Vec<&String> = release.iter().filter(|line| is_of_server(line)).collect();
    assert_eq!(crates.len(), CRATES.len() + 1, "{crates:?}");
    for line in crates {
        let (_, features) = line.rsplit_once(' ').expect("the features follow the package");
        assert!(
            ["[]", "[object-storage]", "[default,object-storage]"].contains(&features),
            "{line}"
        );
    }
}

//! Compares the definitions in `crds/` and in the operator's chart with the types.

use std::path::Path;

use quorate_operator::api::crds;

#[test]
fn written_definitions_are_current() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for folder in ["crds", "charts/quorate-operator/definitions"] {
        for (file, expected) in crds() {
            let path = top.join(folder).join(file);
            let found = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                found == expected,
                "{} is outdated; run `cargo run -p quorate-operator -- crds {folder}`",
                path.display()
            );
        }
    }
}

#[test]
fn null_is_no_value_of_a_field() {
    for (file, definition) in crds() {
        assert!(!definition.contains("nullable"), "{file}");
    }
}

#[test]
fn every_field_has_a_description() {
    let reference = include_str!("../../docs/kubernetes/api.md");
    let blank: Vec<&str> = reference.lines().filter(|row| row.ends_with("|  |")).collect();
    assert!(blank.is_empty(), "add doc comments in src/api: {blank:#?}");
}

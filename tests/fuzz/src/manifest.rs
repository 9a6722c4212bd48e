//! Any value gives printable YAML or none, and only a Secret has hidden parts.
//!
//! An input is a stored value. The decoder is private to the server, so this target includes its source.
#![no_main]

#[path = "../../../server/src/yaml/mod.rs"]
mod manifest;

use manifest::Secrets;
use quorate_proto::shell::is_printable;

libfuzzer_sys::fuzz_target!(|value: &[u8]| {
    let Some(shown) = manifest::read(value, Secrets::Shown) else { return };
    let hidden = manifest::read(value, Secrets::Hidden).unwrap();
    assert!(shown.is_secret || hidden.yaml == shown.yaml);
    for yaml in [hidden.yaml, shown.yaml] {
        assert!(yaml.ends_with('\n'));
        assert!(yaml.chars().all(|c| matches!(c, '\n' | '\t') || is_printable(c)));
    }
});

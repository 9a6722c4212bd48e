//! Compares generated text with the manual, and writes it there with `UPDATE_DOCS=1`.

use std::path::{Path, PathBuf};

const UPDATE: &str = "UPDATE_DOCS=1 cargo test --workspace --test docs";

pub(super) fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub(super) fn read(path: impl AsRef<Path>) -> String {
    let path = top().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Compares `generated` with the text after marker number `part`, counted from 1, up to the next marker.
/// The introduction before the first marker is edited by hand.
pub(super) fn assert_generated(path: &str, part: usize, generated: &str) {
    let marker = format!("\n<!-- Generated from here on: {UPDATE} -->\n");
    let page = read(path);
    let mut parts: Vec<&str> = page.split(&marker).collect();
    *parts.get_mut(part).expect("a generated page has the marker") = generated;
    assert_content(path, &parts.join(&marker));
}

pub(super) fn assert_content(path: &str, content: &str) {
    if read(path) == content {
        return;
    }
    assert!(std::env::var_os("UPDATE_DOCS").is_some(), "{path} is outdated; run `{UPDATE}`");
    // The other tests read the page meanwhile, so it is replaced atomically.
    let part = top().join(format!("{path}.part"));
    std::fs::write(&part, content)
        .and_then(|()| std::fs::rename(part, top().join(path)))
        .expect("the manual is writable");
}

pub(super) fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

pub(super) fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

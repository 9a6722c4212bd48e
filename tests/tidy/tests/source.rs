//! The files that git tracks, and Rust code without comments and strings.
//!
//! The rules rely on `cargo fmt`: an item ends with the first line that has the indentation of the item's first line
//! and a `}`, `;` or `,` at its end.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// The crates in the directory `server`, besides the one in `server/src`. Their packages are called `quorate-NAME`.
pub(super) const CRATES: [&str; 5] = ["member", "backup", "storage", "logic", "base"];
/// The crates whose folders have no rules of their own.
const UNDIVIDED: [&str; 2] = ["backup", "storage"];

pub(super) struct Tree {
    pub(super) files: Vec<File>,
}

pub(super) struct File {
    /// Relative to the top of the repository.
    pub(super) path: String,
    pub(super) text: String,
    /// Only a Rust file of the server has a folder.
    folder: Option<String>,
    /// The text line by line, with empty strings and without comments.
    code: Vec<String>,
    /// For each line, whether it belongs to tests.
    is_test: Vec<bool>,
}

/// Returns the paths of all tracked files.
pub(super) fn tracked() -> Vec<String> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let listed = Command::new("git").current_dir(top).args(["ls-files", "-z"]).output();
    let listed = listed.expect("git runs").stdout;
    let text = String::from_utf8(listed).expect("paths are UTF-8");
    text.split_terminator('\0').map(str::to_owned).collect()
}

impl Tree {
    /// Returns all tracked Rust files and documents. They are read once.
    pub(super) fn of_the_project() -> &'static Tree {
        static TREE: LazyLock<Tree> = LazyLock::new(Tree::read);
        &TREE
    }

    fn read() -> Tree {
        let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let is_read = |path: &String| path.ends_with(".rs") || path.ends_with(".md");
        // A deleted file is tracked until the deletion is committed.
        let read = |path: String| {
            Some(File::new(path.clone(), std::fs::read_to_string(top.join(path)).ok()?))
        };
        Tree { files: tracked().into_iter().filter(is_read).filter_map(read).collect() }
    }

    pub(super) fn rust(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.path.ends_with(".rs"))
    }

    /// Returns each file of the server with the name of its folder, or its own name if it is in none.
    pub(super) fn server(&self) -> impl Iterator<Item = (&str, &File)> {
        self.rust().filter_map(|file| Some((file.folder.as_deref()?, file)))
    }
}

impl File {
    pub(super) fn new(path: String, text: String) -> File {
        let code: Vec<String> = if path.ends_with(".rs") {
            code_of(&text).lines().map(str::to_owned).collect()
        } else {
            Vec::new()
        };
        // A file `testing.rs` has helpers that the tests of other crates use too.
        let is_of_tests = |part| matches!(part, "tests" | "tests.rs" | "testing.rs");
        let is_whole = path.split('/').skip(1).any(is_of_tests);
        let mut is_test = vec![is_whole; code.len()];
        for at in 0..code.len() {
            if code[at].trim() == "#[cfg(test)]" {
                is_test[at..=end_of_item(&code, at + 1)].fill(true);
            }
        }
        let folder = server_module(&path).as_deref().map(folder_of);
        File { path, text, folder, code, is_test }
    }

    fn lines(&self, of_tests: bool) -> impl Iterator<Item = (usize, &str)> {
        let lines = (1..).zip(&self.code).zip(&self.is_test);
        lines
            .filter(move |((_, line), is_test)| **is_test == of_tests && !line.trim().is_empty())
            .map(|((number, line), _)| (number, line.as_str()))
    }

    /// Returns the lines of code outside of tests, with their numbers.
    pub(super) fn shipped(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines(false)
    }

    /// Returns the lines outside of tests as they are written, with strings and comments.
    pub(super) fn shipped_text(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = (1..).zip(self.text.lines()).zip(&self.is_test);
        lines.filter(|(_, is_test)| !**is_test).map(|(line, _)| line)
    }

    /// Returns the lines of code in tests, with their numbers.
    pub(super) fn tests(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines(true)
    }

    /// Returns a finding for each shipped line that contains one of these words.
    pub(super) fn lines_with(&self, words: &[&str]) -> Vec<String> {
        let has_any = |(_, line): &(usize, &str)| words.iter().any(|word| has_word(line, word));
        let finding =
            |(number, line): (usize, &str)| format!("{}:{number}: {}", self.path, line.trim());
        self.shipped().filter(has_any).map(finding).collect()
    }

    /// Returns the folders of the server that a line names behind `crate::`, `super::` or the name of a crate.
    pub(super) fn folders_named_in(&self, line: &str) -> Vec<String> {
        let mut folders = Vec::new();
        for path in line.split(|c: char| !is_of_name(c) && c != ':') {
            let path = path.trim_start_matches("self::");
            let Some((first, rest)) = path.split_once("::") else { continue };
            let mut module = server_module(&self.path).unwrap_or_default();
            match (first, first.strip_prefix("quorate_")) {
                ("crate", _) => module.truncate(1),
                ("super", _) => drop(module.pop()),
                (_, Some(name)) if CRATES.contains(&name) => module = vec![name],
                _ => continue,
            }
            for part in rest.split("::") {
                match part {
                    "super" => drop(module.pop()),
                    _ => module.push(part),
                }
            }
            folders.push(folder_of(&module));
        }
        folders
    }
}

/// Returns the module path of a file of the server, which begins with its crate: `server`, or one of [`CRATES`].
fn server_module(path: &str) -> Option<Vec<&str>> {
    let (directory, inside) = path.strip_suffix(".rs")?.split_once("/src/")?;
    let name = if directory == "server" { directory } else { directory.strip_prefix("server/")? };
    let modules = inside.split('/').filter(|part| !matches!(*part, "mod" | "lib"));
    Some([name].into_iter().chain(modules).collect())
}

/// Returns the name by which the rules know a module of the server, such as `storage` or `logic::mvcc`.
fn folder_of(module: &[&str]) -> String {
    match module {
        [name, folder, ..] if !UNDIVIDED.contains(name) => format!("{name}::{folder}"),
        [name, ..] => (*name).to_owned(),
        [] => String::new(),
    }
}

fn is_of_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns whether a text contains a word, and not only a longer word with it.
pub(super) fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(at, _)| {
        let continues = |a: Option<char>, b: Option<char>| {
            a.is_some_and(is_of_name) && b.is_some_and(is_of_name)
        };
        let (before, after) = (&text[..at], &text[at + word.len()..]);
        !continues(before.chars().next_back(), word.chars().next())
            && !continues(word.chars().next_back(), after.chars().next())
    })
}

fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Returns the position of the last line of the item that begins at `start`.
fn end_of_item<T: AsRef<str>>(lines: &[T], start: usize) -> usize {
    let Some(indent) = lines.get(start).map(|line| indent_of(line.as_ref())) else {
        return start - 1;
    };
    let ends = |line: &T| {
        let line = line.as_ref();
        indent_of(line) == indent && line.ends_with(['}', ';', ','])
    };
    lines[start..].iter().position(ends).map_or(lines.len() - 1, |length| start + length)
}

/// A function or a struct.
pub(super) struct Declared<'a> {
    pub(super) keyword: &'static str,
    pub(super) name: &'a str,
    /// The number of its first line in the file.
    pub(super) line: usize,
    pub(super) lines: usize,
    /// Parameters without `self`, or fields.
    pub(super) members: usize,
}

/// Returns the functions and structs in some lines of code.
pub(super) fn declared<'a>(lines: &[(usize, &'a str)]) -> Vec<Declared<'a>> {
    let texts: Vec<&str> = lines.iter().map(|(_, line)| *line).collect();
    let mut found = Vec::new();
    for (at, &(line, text)) in lines.iter().enumerate() {
        let named = |keyword: &'static str| {
            let (before, after) = text.split_once(keyword)?;
            let is_first = before
                .split_whitespace()
                .all(|word| !word.contains(['=', '(', '"']) || word.starts_with("pub("));
            let name = after.split(|c: char| !is_of_name(c)).next()?;
            (is_first && !name.is_empty()).then_some((keyword.trim(), name))
        };
        let Some((keyword, name)) = named("fn ").or_else(|| named("struct ")) else { continue };
        let end = end_of_item(&texts, at);
        let item = &texts[at..=end];
        let members = if keyword == "fn" { parameters(&item.concat()) } else { fields(item) };
        found.push(Declared { keyword, name, line, lines: item.len(), members });
    }
    found
}

fn fields(item: &[&str]) -> usize {
    let indent = indent_of(item[0]) + 4;
    item.iter().filter(|line| indent_of(line) == indent && line.contains(": ")).count()
}

/// Counts the parameters in the text of a function.
fn parameters(text: &str) -> usize {
    let signature = text.split_once("fn ").map_or("", |(_, after)| after);
    let (mut depth, mut before, mut start, mut count) = (0, ' ', 0, 0);
    for (at, c) in signature.char_indices() {
        if c == '(' && depth == 0 {
            start = at + 1;
        }
        if matches!(c, ',' | ')') && depth == 1 && start > 0 {
            let parameter = &signature[start..at];
            count += usize::from(!parameter.trim().is_empty() && !has_word(parameter, "self"));
            start = at + 1;
        }
        match c {
            '(' | '[' | '{' | '<' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            '>' if before != '-' => depth -= 1,
            _ => {}
        }
        if c == ')' && depth == 0 {
            break;
        }
        before = c;
    }
    count
}

/// Returns Rust code without comments and without the content of strings. Lines keep their numbers.
fn code_of(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let skipped = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if let Some(length) = string_length(rest, code.chars().next_back()) {
            code.push_str("\"\"");
            length
        } else if c == '\'' {
            char_length(rest)
        } else {
            code.push(c);
            rest = &rest[c.len_utf8()..];
            continue;
        };
        code.extend(rest[..skipped].chars().filter(|c| *c == '\n'));
        rest = &rest[skipped..];
    }
    code
}

/// Returns the length of the string literal that a text begins with.
fn string_length(text: &str, before: Option<char>) -> Option<usize> {
    let raw = text.strip_prefix('r').filter(|_| !before.is_some_and(|c| is_of_name(c) && c != 'b'));
    if let Some(raw) = raw {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        let inside = raw[hashes..].strip_prefix('"')?;
        let end = format!("\"{}", "#".repeat(hashes));
        return Some(2 + hashes + inside.find(&end)? + end.len());
    }
    let inside = text.strip_prefix('"')?;
    let mut is_escaped = false;
    let end = inside.find(|c| {
        let ends = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        ends
    });
    end.map(|end| end + 2)
}

/// Returns the length of a character literal, or 1 for the quote of a lifetime.
fn char_length(text: &str) -> usize {
    let inside = &text[1..];
    let first = inside.chars().next().map_or(0, char::len_utf8);
    if inside.starts_with('\\') {
        return inside[2..].find('\'').map_or(1, |end| end + 4);
    }
    if inside[first..].starts_with('\'') { first + 2 } else { 1 }
}

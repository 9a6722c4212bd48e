//! Renders the `--help` of a binary and of all its commands as Markdown.
//!
//! A command with subcommands or several flags gets a section. Any other command is a row in its parent's section.
//! No section repeats a flag of a parent command.

use std::process::Command;

use super::generated::{code, row};

/// The command that runs a member. `docs/configuration.md` lists its flags.
const MEMBER: &str = "quorate";
/// A row lists at most this many flags and arguments of its command.
const ROW_FLAGS_MAX: usize = 2;
/// If a command shares this many flags with an earlier section, one row refers to that section.
const SHARED_FLAGS_MIN: usize = 4;
/// clap indents a flag without a short name this far, and the lines of a description further.
const ENTRY_INDENT_MAX: usize = 6;

/// An item of a list in the help: a command, an argument or a flag.
#[derive(Clone, PartialEq)]
struct Entry {
    name: String,
    text: String,
}

#[derive(Default)]
struct Help {
    /// The words that select the command, such as `quorate ctl get`.
    path: String,
    about: String,
    /// The path with the arguments.
    usage: String,
    subcommands: Vec<String>,
    /// The arguments and the flags.
    flags: Vec<Entry>,
    /// The text after the lists.
    notes: String,
}

impl Help {
    fn of(binary: &str, program: &str, words: &[&str]) -> Self {
        let path = [&[program], words].concat().join(" ");
        // The help would show the values of environment variables.
        let output = Command::new(binary).args(words).arg("--help").env_clear().output();
        let output = output.expect("cargo has built the binary");
        assert!(output.status.success(), "`{path} --help` failed: {output:?}");
        Self::parse(path, &String::from_utf8(output.stdout).expect("the help is UTF-8"))
    }

    fn parse(path: String, text: &str) -> Self {
        let (about, rest) = text.split_once("Usage:").expect("a help has a usage");
        let (usage, lists) = rest.split_once("\n\n").expect("a help lists at least --help");

        // The usage begins with the file name of the binary, or with only the last word of the path.
        let name = path.rsplit(' ').next();
        let arguments = usage.split_whitespace().skip_while(|word| Some(*word) != name).skip(1);
        let arguments = arguments.filter(|word| *word != "[OPTIONS]");
        let usage = [path.as_str()].into_iter().chain(arguments).collect::<Vec<_>>().join(" ");
        let mut help = Self { path, about: unwrapped(about), usage, ..Self::default() };

        let mut heading = "";
        for Entry { name, text } in &entries(lists) {
            match (name.as_str(), heading) {
                ("", _) if text.ends_with(':') => heading = text,
                ("", _) => help.notes += &format!(" {text}"),
                ("help" | "-h, --help", _) => {}
                (_, "Commands:") => help.subcommands.push(name.clone()),
                (_, "Example:") => help.notes += &format!(" Example: {}", code(name)),
                _ => help.flags.push(Entry { name: name.clone(), text: unwrapped(text) }),
            }
        }
        help
    }

    fn flags_besides(&self, others: &[Entry]) -> Vec<Entry> {
        self.flags.iter().filter(|flag| !others.contains(flag)).cloned().collect()
    }

    fn sentence(&self) -> String {
        format!("{}.", self.about.trim_end_matches('.'))
    }
}

/// Splits the lists of a help into entries. A line without indentation becomes an entry without a name.
fn entries(lists: &str) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for line in lists.lines().filter(|line| !line.trim().is_empty()) {
        let content = line.trim_start();
        let (name, text) = match line.len() - content.len() {
            0 => ("", content),
            1..=ENTRY_INDENT_MAX => content.split_once("  ").unwrap_or((content, "")),
            _ => {
                let last = entries.last_mut().expect("a description follows its entry");
                last.text += &format!(" {content}");
                continue;
            }
        };
        entries.push(Entry { name: name.to_owned(), text: text.to_owned() });
    }
    entries
}

fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Removes a tag such as `[default: 5s]` from a description, and returns its value.
fn take_tag(text: &mut String, tag: &str) -> Option<String> {
    let (before, rest) = text.split_once(&format!(" [{tag}: "))?;
    let (value, after) = rest.split_once(']')?;
    let value = value.to_owned();
    *text = [before, after].concat();
    Some(value)
}

/// A flag or an argument, in Markdown.
struct Flag {
    names: String,
    default: String,
    meaning: String,
}

impl Flag {
    fn of(entry: &Entry) -> Self {
        let mut meaning = entry.text.clone();
        let default = code(&take_tag(&mut meaning, "default").unwrap_or_default());
        let mut names = code(&entry.name.replace("[=<BOOL>]", ""));
        if let Some(variable) = take_tag(&mut meaning, "env") {
            names += &format!(" or {}", code(variable.trim_end_matches('=')));
        }
        if let Some(values) = take_tag(&mut meaning, "possible values") {
            meaning += &format!(" ({values})");
        }
        Self { names, default, meaning }
    }

    fn row(&self) -> String {
        row(&[&self.names, &self.default, &self.meaning])
    }

    /// Returns a further line for the cell of the flag's command.
    fn line(&self) -> String {
        let line = format!("<br>{}: {}.", self.names, self.meaning);
        if self.default.is_empty() { line } else { format!("{line} Default: {}.", self.default) }
    }
}

pub(super) struct Reference<'a> {
    binary: &'a str,
    /// The name under which users call the binary.
    program: &'a str,
    page: String,
    /// The heading and the flags of each section so far.
    sections: Vec<(String, Vec<Entry>)>,
}

impl<'a> Reference<'a> {
    pub(super) fn render(binary: &'a str, program: &'a str) -> String {
        let mut reference = Self { binary, program, page: String::new(), sections: Vec::new() };
        reference.section(&[], &Help::of(binary, program, &[]), &[]);
        reference.page
    }

    fn section(&mut self, words: &[&str], help: &Help, parent_flags: &[Entry]) {
        if help.path == MEMBER {
            self.page += "\n## quorate\n\nWithout a command, the binary runs a member. \
                          [Configuration](configuration.md) lists its flags.\n";
        } else {
            let level = "#".repeat(words.len() + 2);
            let usage = code(&help.usage);
            self.page += &format!("\n{level} {}\n\n{usage}: {}\n", help.path, help.sentence());
            self.flags(help, parent_flags);
            if !help.notes.is_empty() {
                self.page += &format!("\n{}\n", help.notes.trim());
            }
        }

        // Sort the subcommands into rows and sections.
        let inherited = [parent_flags, &help.flags].concat();
        let mut rows = String::new();
        let mut sections = Vec::new();
        for name in &help.subcommands {
            let words = [words, &[name.as_str()]].concat();
            let child = Help::of(self.binary, self.program, &words);
            let own = child.flags_besides(&inherited);
            let is_plain = child.subcommands.is_empty() && child.notes.is_empty();
            if is_plain && own.len() <= ROW_FLAGS_MAX {
                let lines: String = own.iter().map(|flag| Flag::of(flag).line()).collect();
                rows += &row(&[&code(&child.usage), &(child.sentence() + &lines)]);
            } else {
                sections.push((words, child));
            }
        }

        if !rows.is_empty() {
            self.page += &format!("\n| command | meaning |\n|---|---|\n{rows}");
        }
        for (words, child) in sections {
            self.section(&words, &child, &inherited);
        }
    }

    fn flags(&mut self, help: &Help, parent_flags: &[Entry]) {
        let mut own = help.flags_besides(parent_flags);
        if own.is_empty() {
            return;
        }

        let mut references = String::new();
        for (heading, earlier) in &self.sections {
            let shared = own.iter().filter(|flag| earlier.contains(flag));
            let names: Vec<String> = shared.map(|flag| code(bare_name(flag))).collect();
            if names.len() >= SHARED_FLAGS_MIN {
                let link = format!("as in [`{heading}`](#{})", heading.replace(' ', "-"));
                references += &row(&[&names.join(", "), "", &link]);
                own.retain(|flag| !earlier.contains(flag));
            }
        }

        self.page += "\n| argument or flag | default | meaning |\n|---|---|---|\n";
        self.page.extend(own.iter().map(|flag| Flag::of(flag).row()));
        self.page += &references;
        self.sections.push((help.path.clone(), own));
    }
}

/// Returns the long name of a flag without its value, or the name of an argument.
fn bare_name(flag: &Entry) -> &str {
    let long = flag.name.split([' ', '[']).find(|word| word.starts_with("--"));
    long.unwrap_or(&flag.name)
}

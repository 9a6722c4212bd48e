//! Completes commands, flags and the names of objects in a shell.
//!
//! For `kubectl quorate <TAB>`, `kubectl` runs `kubectl_complete-quorate` from the PATH, which is a link to the plugin.
//! The last argument is the word to complete. The reply has one candidate per line, and then a directive of Cobra.
//!
//! `completion SHELL` prints a script for the other way to call the plugin, as `kubectl-quorate`.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use clap::{Arg, Command, ValueHint};
use clap_complete::Shell;

use crate::plugin::flags;
use crate::plugin::kubectl::Kubectl;
use crate::plugin::names::{self, KindNames};
use crate::plugin::text::say;

const COMPLETER: &str = "kubectl_complete-quorate";
pub(crate) const HELP: &str = "To complete `kubectl quorate` too, with the names of clusters, put a link on the PATH: \
    `ln -s kubectl-quorate kubectl_complete-quorate`.";
/// The directives that let the shell offer files, and that keep it from doing so.
const FILES: &str = ":0";
const NO_FILES: &str = ":4";
/// The kinds of the arguments that name an object, by the ID of the argument.
const OBJECTS: [(&str, KindNames); 5] = [
    ("name", names::CLUSTER),
    ("schedule", names::SCHEDULE),
    ("backup", names::BACKUP),
    ("member", names::POD),
    ("skip_claim", names::CLAIM),
];

/// The candidates for a word.
#[derive(Debug, PartialEq)]
enum Candidates {
    Words(Vec<String>),
    /// The lines of a call of `kubectl`, without any `KIND/`. Each follows the prefix.
    Listed {
        args: Vec<&'static str>,
        prefix: String,
    },
    Files,
}

pub(crate) fn print_script(shell: Shell, command: Command) {
    // For Bash, `clap_complete` encodes a hyphen in this name in two ways, and then finds no subcommand.
    let binary = command.get_name().to_owned();
    let name = if shell == Shell::Bash { binary.replace('-', "_") } else { binary.clone() };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command.name(name.clone()), &name, &mut script);
    let script =
        String::from_utf8_lossy(&script).replace(&format!(" {name}\n"), &format!(" {binary}\n"));
    // A closed pipe, as after `| head`, is no failure.
    let _ = io::stdout().write_all(script.as_bytes());
}

/// Returns whether the plugin was started by its link.
pub(crate) fn is_requested(args: &[OsString]) -> bool {
    args.first().and_then(|it| Path::new(it).file_name()).is_some_and(|name| name == COMPLETER)
}

/// Prints the candidates for the last argument. After any failure there are none.
pub(crate) fn run(mut command: Command, args: &[OsString]) {
    command.build();
    let mut words = Vec::from_iter(args.iter().skip(1).map(|it| it.to_string_lossy().into_owned()));
    let mut word = words.pop().unwrap_or_default();
    // The shell keeps `--flag=`, and expects only values.
    if let Some((flag, value)) = word.split_once('=').filter(|_| word.starts_with('-')) {
        words.push(flag.to_owned());
        word = value.to_owned();
    }

    // A last flag of `kubectl` still lacks its value.
    let split = |words: &[String]| flags::split(words.iter().map(OsString::from)).ok();
    let open_flag = split(&words).is_none().then(|| words.pop()).flatten();
    let (flags, own) = split(&words).unwrap_or_default();
    let own = Vec::from_iter(own.iter().filter_map(|it| it.to_str()));
    let found = match open_flag.as_deref() {
        Some("-n" | "--namespace") => listed(vec!["get", "namespaces"], ""),
        Some("--context") => listed(vec!["config", "get-contexts"], ""),
        Some(_) => Candidates::Files,
        None => candidates(&command, &own, &word),
    };

    let lines = match found {
        Candidates::Files => return say(FILES),
        Candidates::Words(words) => words,
        Candidates::Listed { args, prefix } => {
            // The call gets only the grace period, because the shell blocks meanwhile.
            let kubectl = Kubectl::new(flags, Duration::ZERO).without_prompts();
            let output = kubectl.run(&[&args[..], &["--output=name"]].concat()).unwrap_or_default();
            // The name of a context may have a slash.
            let has_kind = args[0] == "get";
            let name = |line: &str| {
                let name = line.split_once('/').filter(|_| has_kind).map_or(line, |(_, name)| name);
                format!("{prefix}{name}")
            };
            output.lines().map(name).collect()
        }
    };
    lines.iter().filter(|line| line.starts_with(&word)).for_each(|line| say(line));
    say(NO_FILES);
}

fn listed(args: Vec<&'static str>, prefix: &str) -> Candidates {
    Candidates::Listed { args, prefix: prefix.to_owned() }
}

/// Returns the candidates for `word`, which follows the plugin's own arguments.
fn candidates(mut command: &Command, before: &[&str], word: &str) -> Candidates {
    // Find the subcommand, and the argument that the word belongs to.
    let mut open_flag: Option<&Arg> = None;
    let mut positionals = 0;
    for text in before {
        if *text == "--" {
            return Candidates::Words(Vec::new());
        } else if open_flag.take().is_some() {
            continue;
        } else if text.starts_with('-') {
            let is_named = |arg: &&Arg| spellings(arg).any(|it| it == *text);
            open_flag =
                command.get_arguments().find(is_named).filter(|it| it.get_action().takes_values());
        } else if let Some(subcommand) = command.find_subcommand(text) {
            command = subcommand;
        } else if !names::CLUSTER.is(text) {
            positionals += 1;
        }
    }

    if let Some(flag) = open_flag {
        values(flag, word)
    } else if word.starts_with('-') {
        let flags = command.get_arguments().filter(|arg| !arg.is_hide_set());
        Candidates::Words(flags.filter_map(|arg| Some(format!("--{}", arg.get_long()?))).collect())
    } else if let Some(arg) = command.get_positionals().nth(positionals) {
        values(arg, word)
    } else {
        let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
        Candidates::Words(subcommands.map(|it| it.get_name().to_owned()).collect())
    }
}

fn spellings(arg: &Arg) -> impl Iterator<Item = String> {
    let short = arg.get_short().map(|short| format!("-{short}"));
    arg.get_long().map(|long| format!("--{long}")).into_iter().chain(short)
}

fn values(arg: &Arg, word: &str) -> Candidates {
    if let Some((_, kind)) = OBJECTS.iter().find(|(id, _)| arg.get_id() == id) {
        let typed_kind = word.split_inclusive('/').next().filter(|start| start.ends_with('/'));
        return listed(vec!["get", kind.short], typed_kind.unwrap_or_default());
    } else if arg.get_value_hint() == ValueHint::AnyPath {
        return Candidates::Files;
    }
    Candidates::Words(arg.get_possible_values().iter().map(|it| it.get_name().to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn complete(line: &str) -> Candidates {
        let mut command = crate::plugin::Args::command();
        command.build();
        let words = Vec::from_iter(line.split(' '));
        let (word, before) = words.split_last().unwrap();
        candidates(&command, before, word)
    }

    #[test]
    fn each_argument_offers_its_own_values() {
        let offers = |line, word: &str| matches!(complete(line), Candidates::Words(words) if words.contains(&word.to_owned()));
        assert!(offers("--timeout 1m ", "status") && !offers("", "supervise"));
        assert!(offers("restore demo --", "--to-time") && offers("status -o ", "yaml"));
        assert_eq!(complete("status -o json qc/d"), listed(vec!["get", "qc"], "qc/"));
        assert_eq!(complete("restore --yes demo --backup "), listed(vec!["get", "qb"], ""));
        assert_eq!(complete("import demo -f "), Candidates::Files);
        for line in ["status demo ", "ctl demo -- -"] {
            assert_eq!(complete(line), Candidates::Words(Vec::new()), "{line}");
        }
    }
}

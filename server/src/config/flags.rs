//! The flags of the command line, made from the table in `flags.txt`.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgMatches, Command};

use super::ETCD_VERSION;
use super::value::Value;
use crate::{ctl, snapshot};

/// The subcommand that starts a cluster on this machine.
pub const DEMO: &str = "demo";

/// Flags that etcd does not have, beside those that begin with `quorate-`.
const OWN_FLAGS: [&str; 3] = ["quota-auto-disarm", "join", "start-dir"];

/// One line of the table.
pub(super) struct Flag {
    pub(super) name: &'static str,
    /// The form of the value. See [`Value::parse`].
    kind: &'static str,
    default: &'static str,
    help: &'static str,
    pub(super) support: Support,
}

/// The effect of a flag, given by the heading above it in the table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    /// The member acts on the flag, which the help lists under this heading.
    Used(&'static str),
    /// The flag is accepted without effect, for this reason.
    NoEffect(&'static str),
    /// Any value but the default is refused, for this reason.
    Refused(&'static str),
}

/// All flags in the order of the table.
pub(super) static FLAGS: LazyLock<Vec<Flag>> =
    LazyLock::new(|| parse_table(include_str!("flags.txt")));

fn parse_table(table: &'static str) -> Vec<Flag> {
    let mut flags = Vec::new();
    let mut support = Support::Used("Options");
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(heading) = line.strip_prefix('[') {
            support = match heading.split_once(']') {
                Some(("no effect", reason)) => Support::NoEffect(reason.trim()),
                Some(("refused", reason)) => Support::Refused(reason.trim()),
                _ => Support::Used(heading.trim_end_matches(']')),
            };
            continue;
        }
        let mut columns = line.splitn(4, '|').map(str::trim);
        let mut column = || columns.next().unwrap_or_default();
        let (name, kind, default, help) = (column(), column(), column(), column());
        flags.push(Flag { name, kind, default, help, support });
    }
    flags
}

impl Flag {
    pub(super) fn parse(&self, text: &str) -> Result<Value, String> {
        Value::parse(self.kind, text)
    }

    pub(super) fn default(&self) -> Value {
        self.parse(self.default).expect("each default in flags.txt is a value of the flag's kind")
    }

    /// Returns the name of the environment variable: `ETCD_MAX_WALS` for `max-wals`.
    ///
    /// Variables of flags that etcd does not have begin with `QUORATE_`.
    pub(super) fn variable(&self) -> String {
        let (prefix, name) = match self.name.strip_prefix("quorate-") {
            Some(name) => ("QUORATE_", name),
            None if OWN_FLAGS.contains(&self.name) => ("QUORATE_", self.name),
            None => ("ETCD_", self.name),
        };
        format!("{prefix}{}", name.to_ascii_uppercase().replace('-', "_"))
    }

    fn arg(&'static self) -> Arg {
        let arg = Arg::new(self.name)
            .long(self.name)
            .help(self.help)
            .default_value(self.default)
            .hide_default_value(self.default.is_empty())
            .allow_negative_numbers(true)
            .value_parser(|text: &str| self.parse(text));
        let arg = match self.name.as_bytes() {
            [letter] => arg.short(char::from(*letter)),
            _ => arg,
        };
        let arg = match self.kind {
            // Go reads `--pre-vote` and `--pre-vote=false`, but not `--pre-vote false`.
            "bool" | "ignored" => {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true")
            }
            _ => arg,
        };
        let arg = match self.kind.contains(',') {
            true => arg.value_name(self.kind.replace(',', "|")),
            false => arg.value_name(self.kind.to_ascii_uppercase()),
        };
        match self.support {
            Support::Used("Options") => arg,
            Support::Used(heading) => arg.help_heading(heading),
            Support::NoEffect(_) | Support::Refused(_) => arg.hide(true),
        }
    }
}

/// Reads the command line, whose first argument is the name of the program.
///
/// # Errors
/// Returns an error that prints itself: a mistake, or the text of `--help` or `--version`.
pub fn parse_args(args: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let mut args: Vec<OsString> = args.into_iter().map(with_two_dashes).collect();
    match args.get(1).and_then(|arg| arg.to_str()) {
        // `help snapshot save` stands for `snapshot save --help`.
        Some("help") => {
            args.remove(1);
            args.push("--help".into());
        }
        // Next to other flags, -v has no effect, as in etcd.
        Some("version" | "-v") if args.len() == 2 => args[1] = "--version".into(),
        _ => {}
    }
    command().try_get_matches_from(args).map_err(with_better_hint)
}

/// The names of flags in other programs, and the flags of this one.
const FOREIGN_FLAGS: [(&str, &str); 6] = [
    ("--port", "--listen-client-urls"),
    ("--host", "--listen-client-urls"),
    ("--bind", "--listen-client-urls"),
    ("--listen", "--listen-client-urls"),
    ("--dir", "--data-dir"),
    ("--datadir", "--data-dir"),
];

/// Names what the user probably meant, where clap would name a flag with similar letters.
fn with_better_hint(mut error: clap::Error) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    let (flag, subcommand) = (text(ContextKind::InvalidArg), text(ContextKind::InvalidSubcommand));
    if let Some((_, ours)) = FOREIGN_FLAGS.iter().find(|(theirs, _)| *theirs == flag) {
        error.insert(ContextKind::SuggestedArg, ContextValue::String((*ours).to_owned()));
    }
    let hint = match subcommand.as_str() {
        "start" | "run" | "serve" | "server" => {
            "`quorate` without a subcommand starts a member".to_owned()
        }
        "get" | "put" | "del" | "txn" | "watch" | "lease" | "member" | "endpoint" | "lock" => {
            format!("clients use `quorate ctl {subcommand}`")
        }
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    error
}

/// Turns `-name` into `--name`: Go's flag package, and so etcd, accepts both.
fn with_two_dashes(arg: OsString) -> OsString {
    match arg.to_str().and_then(|text| text.strip_prefix('-')) {
        Some("-h") => "--help".into(),
        Some(name) if name.len() > 1 && name.starts_with(|c: char| c.is_ascii_alphabetic()) => {
            format!("--{name}").into()
        }
        _ => arg,
    }
}

/// Returns the command line of the whole program.
pub(crate) fn command() -> Command {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    // Tools read the first lines of `etcd --version`, which begin with "etcd Version: ".
    let version = format!(
        "Version: {ETCD_VERSION}\nGit SHA: Not provided\nGo Version: none\nGo OS/Arch: {}/{arch}\n\
         quorate Version: {}",
        std::env::consts::OS,
        env!("CARGO_PKG_VERSION"),
    );
    Command::new("quorate")
        .display_name("etcd")
        .override_usage("quorate [OPTIONS]\n       quorate <COMMAND>")
        .version(version)
        .about(
            "Runs a member of a key-value store that speaks the etcd v3 API.\n\n\
             Without options it stores its data in ./default.etcd and serves clients on localhost:2379.\n\n\
             Each option can be set by an environment variable: --max-wals by ETCD_MAX_WALS. Variables of \
             options that etcd does not have begin with QUORATE_: --quorate-cache-bytes is QUORATE_CACHE_BYTES.",
        )
        .args_override_self(true)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
        .subcommand(Command::new(DEMO).about(
            "Starts a cluster of three members on this machine, with data in a temporary folder",
        ))
        .subcommand(snapshot::command(FLAGS.iter().map(Flag::arg)))
        // For help and completion only: `ctl::args_of` takes its command line before this one is read.
        .subcommand(ctl::command(ctl::NAME))
        .max_term_width(100)
        .args(FLAGS.iter().map(Flag::arg))
        .after_help(format!(
            "Options of etcd without effect here:\n{}\n\
             Options of etcd that are refused, unless they have etcd's default:\n{}",
            names_by_reason(|support| matches!(support, Support::NoEffect(_))),
            names_by_reason(|support| matches!(support, Support::Refused(_))),
        ))
}

/// Lists the flags that `selects` accepts, one paragraph for each reason.
fn names_by_reason(selects: impl Fn(Support) -> bool) -> String {
    let same_reason = FLAGS.chunk_by(|left, right| left.support == right.support);
    let paragraph = |flags: &[Flag]| match flags[0].support {
        Support::NoEffect(reason) | Support::Refused(reason) if selects(flags[0].support) => {
            let names: Vec<&str> = flags.iter().map(|flag| flag.name).collect();
            Some(format!("  {reason}:\n    {}\n", names.join(", ")))
        }
        _ => None,
    };
    same_reason.filter_map(paragraph).collect()
}

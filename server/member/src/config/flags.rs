//! The flags of the command line, made from the table in `flags.txt`.

use std::ffi::OsString;
use std::sync::LazyLock;

use clap::{Arg, ArgAction};

use super::value::{Value, boolean};

/// Flags that etcd does not have, beside those that begin with `quorate-`.
const OWN_FLAGS: [&str; 3] = ["quota-auto-disarm", "join", "start-dir"];

/// Flags outside the headings `TLS` and `Users` that protect a member or its data.
const SECURITY_FLAGS: [&str; 8] = [
    "cors",
    "host-whitelist",
    "discovery-insecure-transport",
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-user",
    "discovery-password",
];

/// The one flag that adds to its earlier values if it is repeated.
pub(super) const FEATURE_GATES: &str = "feature-gates";

/// One line of the table.
pub(super) struct Flag {
    pub(super) name: &'static str,
    /// The form of the value. See [`Value::parse`].
    pub(super) kind: &'static str,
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
    /// The flag is a former name of this flag or feature gate.
    Renamed(&'static str),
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
                Some(("renamed", _)) => Support::Renamed(""),
                Some(("refused", reason)) => Support::Refused(reason.trim()),
                _ => Support::Used(heading.trim_end_matches(']')),
            };
            continue;
        }
        let mut columns = line.splitn(4, '|').map(str::trim);
        let mut column = || columns.next().unwrap_or_default();
        let name = column();
        let kind = column();
        let default = column();
        let help = column();
        let support = match support {
            Support::Renamed(_) => Support::Renamed(help),
            other => other,
        };
        flags.push(Flag { name, kind, default, help, support });
    }
    flags
}

impl Flag {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        FLAGS.iter().find(|flag| flag.name == name)
    }

    pub(super) fn parse(&self, text: &str) -> Result<Value, String> {
        // etcd takes these spellings too.
        let text = match (self.name, text.to_ascii_lowercase().as_str()) {
            ("log-level", "warning") => "warn",
            ("log-level", "dpanic") => "panic",
            ("log-level" | "log-format" | "metrics" | "tls-min-version", "") => self.default,
            ("auto-compaction-retention" | "auth-token", "") => self.default,
            // Other settings decide its default, so the help shows none.
            ("quorate-compact-when-full", "") => "false",
            ("log-level", level) => return Value::parse(self.kind, level),
            (name, _) if name.ends_with("-bytes") => return Value::parse_size(self.kind, text),
            _ => text,
        };
        Value::parse(self.kind, text)
    }

    /// Returns whether etcd has no such flag.
    pub(super) fn is_own(&self) -> bool {
        self.name.starts_with("quorate-") || OWN_FLAGS.contains(&self.name)
    }

    /// Returns whether ignoring the flag could leave the member less protected than its user believes.
    pub(super) fn is_for_security(&self) -> bool {
        matches!(self.support, Support::Used("TLS" | "Users"))
            || SECURITY_FLAGS.contains(&self.name)
    }

    fn is_switch(&self) -> bool {
        matches!(self.kind, "bool" | "ignored")
    }

    pub(super) fn default(&self) -> Value {
        self.parse(self.default).expect("each default in flags.txt is a value of the flag's kind")
    }

    /// Returns the name of the environment variable: `ETCD_MAX_WALS` for `max-wals`.
    ///
    /// Variables of flags that etcd does not have begin with `QUORATE_`.
    pub(super) fn variable(&self) -> String {
        let prefix = if self.is_own() { "QUORATE_" } else { "ETCD_" };
        let name = self.name.trim_start_matches("quorate-");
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
        let arg = match self.name {
            // Go reads `--pre-vote` and `--pre-vote=false`, but not `--pre-vote false`.
            _ if self.is_switch() => {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true")
            }
            FEATURE_GATES => arg.action(ArgAction::Append),
            _ => arg,
        };
        let arg = match self.kind.contains(',') {
            true => arg.value_name(self.kind.replace(',', "|")),
            false => arg.value_name(self.kind.to_ascii_uppercase()),
        };
        match self.support {
            Support::Used("Options") => arg,
            Support::Used(heading) => arg.help_heading(heading),
            Support::NoEffect(_) | Support::Renamed(_) | Support::Refused(_) => arg.hide(true),
        }
    }
}

/// Returns the flags of a member.
pub fn member_args() -> impl Iterator<Item = Arg> {
    FLAGS.iter().map(Flag::arg)
}

/// Returns the name of each flag of a member, and the name of its environment variable.
pub fn member_variables() -> impl Iterator<Item = (&'static str, String)> {
    FLAGS.iter().map(|flag| (flag.name, flag.variable()))
}

/// Returns whether the member flag with this name needs a value, or `None` if there is no such flag.
pub fn takes_value(name: &str) -> Option<bool> {
    Flag::named(name).map(|flag| !flag.is_switch())
}

/// Rewrites the spellings that Go's flag package, and so etcd, accepts: `-name`, and values that begin with a dash.
pub fn in_clap_syntax(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().peekable();
    let mut rewritten = Vec::new();
    while let Some(arg) = args.next() {
        let Some(flag) = without_dashes(&arg) else {
            rewritten.push(arg);
            continue;
        };
        if takes_value(flag) == Some(true)
            && let Some(value) = args.next_if(is_value_with_dash)
        {
            let mut joined = OsString::from(format!("--{flag}="));
            joined.push(value);
            rewritten.push(joined);
            continue;
        }
        match flag.split_once('=') {
            Some(("version", value)) if boolean(value) == Some(false) => {}
            Some(("version", value)) if boolean(value) == Some(true) => {
                rewritten.push("--version".into());
            }
            _ if arg == "--h" => rewritten.push("--help".into()),
            // `-v`, `-w json` and `-w=json` are short flags.
            Some(("w", _)) => rewritten.push(arg),
            _ if flag.len() == 1 => rewritten.push(arg),
            _ => rewritten.push(format!("--{flag}").into()),
        }
    }
    rewritten
}

/// Go takes even a flag for the value of the flag before it. After an empty shell variable, that would hide a setting.
fn is_value_with_dash(arg: &OsString) -> bool {
    let Some(text) = arg.to_str().and_then(|text| text.strip_prefix('-')) else { return false };
    let name = text.split('=').next().unwrap_or(text);
    !name.starts_with('-') && !matches!(name, "h" | "help") && takes_value(name).is_none()
}

/// Returns `name` or `name=value` if the argument looks like a flag.
pub fn without_dashes(arg: &OsString) -> Option<&str> {
    let text = arg.to_str()?.strip_prefix('-')?;
    let flag = text.strip_prefix('-').unwrap_or(text);
    flag.starts_with(|c: char| c.is_ascii_alphabetic()).then_some(flag)
}

/// Returns the end of `--help`.
pub fn unsupported_flags_help() -> String {
    let renamed = FLAGS.iter().filter(|flag| matches!(flag.support, Support::Renamed(_)));
    format!(
        "Options of etcd without effect here:\n{}\n\
             Options of etcd 3.5 and 3.6 that set their successors:\n    {}\n\n\
             Options of etcd that are refused, unless they have etcd's default:\n{}",
        names_by_reason(|support| matches!(support, Support::NoEffect(_))),
        renamed.map(|flag| flag.name).collect::<Vec<_>>().join(", "),
        names_by_reason(|support| matches!(support, Support::Refused(_))),
    )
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

//! The flags of the command line, made from the table in `flags.txt`.

use std::sync::LazyLock;

use clap::Arg;

use super::value::Value;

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

/// Returns the flags of a member.
pub(crate) fn member_args() -> impl Iterator<Item = Arg> {
    FLAGS.iter().map(Flag::arg)
}

/// Returns the end of `--help`.
pub(crate) fn unsupported_flags_help() -> String {
    format!(
        "Options of etcd without effect here:\n{}\n\
             Options of etcd that are refused, unless they have etcd's default:\n{}",
        names_by_reason(|support| matches!(support, Support::NoEffect(_))),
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

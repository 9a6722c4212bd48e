//! The forms of flags that `etcdctl` has, for the attributes of clap's derive.
//!
//! Each command is a struct with a field for each flag. The doc comments of the struct and its fields are the help text.
//! The derive turns an attribute such as `switch()` into a call of the method with that name:
//!
//! ```text
//! /// Removes the history before a revision
//! #[derive(Args)]
//! #[group(skip)]
//! #[command(operands("REVISION"))]
//! struct CompactionArgs {
//!     #[arg(words())]
//!     words: Vec<Bytes>,
//!     /// Wait until the history is removed from the disk
//!     #[arg(long, switch())]
//!     physical: bool,
//! }
//! ```
//!
//! Without `group(skip)`, the flags of a struct would form a group, which clap prints in the usage line of an error.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Args, Command};
use quorate_member::config;
use quorate_proto::shell::shell_word;

pub(crate) trait ArgForms {
    /// A flag with a default. As in Go, its value may begin with a dash.
    fn option(self, default: &'static str) -> Self;
    fn text(self, default: &'static str) -> Self;
    /// A text for an `Option`, which tells an empty value from an absent flag.
    fn optional_text(self) -> Self;
    fn number(self, default: &'static str) -> Self;
    fn revision(self) -> Self;
    fn size(self) -> Self;
    /// Needs the parser [`duration`] too, because the derive knows none for the field's type.
    fn time(self, default: &'static str) -> Self;
    /// A flag that is `--name` or `--name=false`, as Go reads it.
    fn switch(self) -> Self;
    /// A switch for an `Option`, which tells `--name=false` from an absent flag.
    fn optional_switch(self) -> Self;
    /// Any number of arguments that are no flags. The command itself counts them, because the exit code depends on it.
    fn words(self) -> Self;
}

impl ArgForms for Arg {
    fn option(self, default: &'static str) -> Self {
        self.required(false)
            .default_value(default)
            .hide_default_value(matches!(default, "" | "0" | "false"))
            .allow_hyphen_values(true)
    }

    fn text(self, default: &'static str) -> Self {
        self.option(default).value_name("TEXT")
    }

    fn optional_text(self) -> Self {
        self.text("").default_value(None)
    }

    fn number(self, default: &'static str) -> Self {
        let parse = |text: &str| config::integer::<i64>(text).ok_or("expected a whole number");
        self.option(default).value_name("NUMBER").value_parser(parse)
    }

    fn revision(self) -> Self {
        self.option("0").value_name("NUMBER").value_parser(config::revision_flag)
    }

    fn size(self) -> Self {
        self.option("0").value_name("BYTES").value_parser(config::size_flag::<usize>)
    }

    fn time(self, default: &'static str) -> Self {
        self.option(default).value_name("DURATION")
    }

    fn switch(self) -> Self {
        self.option("false")
            .action(ArgAction::Set)
            .value_parser(|text: &str| config::boolean(text).ok_or("expected true or false"))
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .value_name("BOOL")
    }

    fn optional_switch(self) -> Self {
        self.switch().default_value(None)
    }

    fn words(self) -> Self {
        let parse = OsStringValueParser::new().map(|word| Bytes::from(word.into_vec()));
        self.num_args(0..).value_name(None).value_parser(parse).hide(true)
    }
}

pub(crate) trait CommandForms {
    /// Names the [words](ArgForms::words) of a command in its usage line.
    fn operands(self, words: &str) -> Self;
}

impl CommandForms for Command {
    fn operands(self, words: &str) -> Self {
        let usage = format!("{} [OPTIONS] {words}", self.get_name());
        self.override_usage(usage)
    }
}

/// The arguments of a command that has no flags of its own.
#[derive(Args)]
#[group(skip)]
pub(crate) struct Words {
    #[arg(words())]
    pub(crate) words: Vec<Bytes>,
}

/// A hidden command that takes any arguments, so that its refusal can give a reason.
#[derive(Args)]
#[group(skip)]
#[command(about = None, hide = true, disable_help_flag = true)]
pub(crate) struct Unsupported {
    #[arg(num_args = 0.., value_name = None, trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<OsString>,
}

/// The value of a flag, for a command that treats a default in its own way, or repeats the flag as it was typed.
#[derive(Clone)]
pub(crate) struct Sourced<T> {
    pub(crate) value: T,
    /// The text on the command line. `None` if the value is the flag's default.
    pub(crate) typed: Option<OsString>,
}

/// Wraps the parser of a value, and returns the value as [`Sourced`].
#[derive(Clone)]
pub(crate) struct WithSource<P>(pub(crate) P);

impl<P: TypedValueParser> TypedValueParser for WithSource<P> {
    type Value = Sourced<P::Value>;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        self.parse_ref_(command, arg, text, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: &OsStr,
        source: ValueSource,
    ) -> Result<Self::Value, clap::Error> {
        let typed = (source == ValueSource::CommandLine).then(|| text.to_owned());
        Ok(Sourced { value: self.0.parse_ref(command, arg, text)?, typed })
    }

    fn parse_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        text: OsString,
        source: ValueSource,
    ) -> Result<Self::Value, clap::Error> {
        self.parse_ref_(command, arg, &text, source)
    }
}

pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    config::duration(text).ok_or("expected a duration like 500ms, 5s or 1m30s")
}

/// Reads an ID as people and scripts write it.
pub(crate) fn hex_id(word: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()
}

/// Returns a flag as a shell takes it, after a space.
pub(crate) fn shell_flag(name: &str, value: &[u8]) -> String {
    format!(" --{name}={}", shell_word(value).expect("an argument cannot contain a NUL"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_value_differs_from_an_equal_default() {
        let flag = Arg::new("wait").long("wait").time("5s").value_parser(WithSource(duration));
        let read = |line: &[&str]| {
            let mut matches = Command::new("test").arg(flag.clone()).get_matches_from(line);
            let wait: Sourced<Duration> = matches.remove_one("wait").unwrap();
            (wait.value.as_secs(), wait.typed)
        };
        assert_eq!(read(&["test"]), (5, None));
        assert_eq!(read(&["test", "--wait=5000ms"]), (5, Some("5000ms".into())));
    }
}

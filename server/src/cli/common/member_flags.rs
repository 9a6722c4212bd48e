//! The flags of a member, as a field of the commands that take them too.
//!
//! These flags come from the table `flags.txt`, and so have no fields of their own. In `cli`, only this file reads them
//! by their names.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use quorate_member::config::{self, Config, ConfigError};
use quorate_proto::shell::shell_word;

use super::flags::shell_flag;
use super::start_checks;

/// These flags may hold a password, which must not reach a log. A member that has data does not use them.
const UNREPEATED: [&str; 2] = ["discovery-user", "discovery-password"];

pub(crate) struct MemberFlags(ArgMatches);

impl MemberFlags {
    /// Reads pairs of a flag and its value.
    pub(crate) fn parse(flags: &[(&str, &str)]) -> Result<Self, clap::Error> {
        let command = Self::augment_args(Command::new("quorate").no_binary_name(true));
        let words = flags.iter().map(|(name, value)| format!("--{name}={value}"));
        command.try_get_matches_from(words).map(Self)
    }

    /// Returns the settings of the flags alone, without the variables.
    pub(crate) fn config_without_variables(&self) -> Result<Config, ConfigError> {
        config::load(&self.0, [])
    }

    /// Returns the settings for a command that writes a data directory.
    pub(crate) fn config_of_stopped_member(&self) -> Result<Config, ConfigError> {
        let config = config::load(&self.0, variables())?;
        // With an ignored --data-dir, the command would change another directory.
        match config.notices.iter().find(|text| text.contains(config::BESIDE_FILE)) {
            Some(ignored) => Err(ConfigError(ignored.clone())),
            None if start_checks::lacks_member(&config) => config.check_restore().map(|()| config),
            None => Ok(config),
        }
    }

    /// Returns the settings for a command that creates a cluster from a backup.
    pub(crate) fn config_to_restore(&self) -> Result<Config, ConfigError> {
        let config = self.config_of_stopped_member()?;
        if start_checks::lacks_member(&config) {
            config.check_restored_members()?;
        }
        Ok(config)
    }

    /// Returns the settings together with their faults. No member may run with the result.
    pub(crate) fn config_despite_faults(&self) -> Result<(Config, Vec<String>), ConfigError> {
        config::load_despite_faults(&self.0, variables())
    }

    /// Returns the text of `--data-dir`, which is known even if the settings are invalid.
    pub(crate) fn data_dir(&self) -> Option<&OsStr> {
        self.0.get_raw("data-dir").and_then(Iterator::last)
    }

    /// Returns a line for a shell, with each variable and each typed flag of a member.
    pub(crate) fn start_command(&self) -> String {
        let mut command = assignments() + "quorate";
        for flag in config::member_args() {
            let name = flag.get_id().as_str();
            let is_typed = self.0.value_source(name) == Some(ValueSource::CommandLine);
            if !is_typed || UNREPEATED.contains(&name) {
                continue;
            }
            for value in self.0.get_raw(name).into_iter().flatten() {
                command.push_str(&shell_flag(name, value.as_bytes()));
            }
        }
        command
    }
}

impl Args for MemberFlags {
    fn augment_args(command: Command) -> Command {
        command.args(config::member_args())
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for MemberFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

/// Hides a flag of a member from the help, unless it decides what a migration converts.
pub(crate) fn hide_for_migration(arg: Arg) -> Arg {
    let name = arg.get_id().as_str();
    let is_of_member = config::takes_value(name).is_some();
    let is_shown = ["data-dir", "wal-dir", "config-file", "quorate-drop-v2"].contains(&name);
    if is_of_member && !is_shown { arg.hide(true) } else { arg }
}

/// Returns the environment variables that have set a member's flags, as assignments that precede a command.
///
/// Without them, a member that is started in another shell would create an empty store in the default directory. They
/// cannot become flags, because a member refuses a flag whose variable is set too.
fn assignments() -> String {
    let set: HashMap<String, String> = variables().filter(|(_, value)| !value.is_empty()).collect();
    let mut assignments = String::new();
    for (flag, variable) in config::member_variables() {
        if let Some(value) = set.get(&variable).filter(|_| !UNREPEATED.contains(&flag)) {
            let word = shell_word(value.as_bytes()).expect("a variable cannot contain a NUL");
            assignments.push_str(&format!("{variable}={word} "));
        }
    }
    assignments
}

/// Returns the environment variables that are valid UTF-8.
pub(crate) fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

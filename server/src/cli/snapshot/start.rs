//! Ends a restore with the command that starts the restored member.
//!
//! A restore takes the flags of a member, and also flags of its own, such as `--bump-revision`. A member refuses the
//! latter, so the command repeats only the former.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::retry::Created;
use super::{CommandError, say};
use crate::cli::variables;
use crate::config;
use crate::text::shell_word;

/// These flags may hold a password, which must not reach a log. A member that has data does not use them.
const UNREPEATED: [&str; 2] = ["discovery-user", "discovery-password"];

/// Prints the result of a restore, and the next step. `args` has the flags of a member.
pub(super) fn say_restored(
    Created { revision, rows }: Created,
    data_dir: &Path,
    args: &ArgMatches,
) -> Result<(), CommandError> {
    let data_dir = data_dir.display();
    say(&match rows {
        Some(rows) => format!("Restored revision {revision} ({rows} rows) to {data_dir}."),
        None => format!("An earlier attempt has restored revision {revision} to {data_dir}."),
    })?;
    say(
        "Start the member with this command. Add any flags that it still lacks, such as listen URLs or TLS:",
    )?;
    say(&format!("  {}{}", assignments(), start_command(args)))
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

/// Returns a line for a shell, with each flag of a member that the user has typed.
fn start_command(args: &ArgMatches) -> String {
    let mut command = String::from("quorate");
    for flag in config::member_args() {
        let name = flag.get_id().as_str();
        let is_typed = args.value_source(name) == Some(ValueSource::CommandLine);
        if !is_typed || UNREPEATED.contains(&name) {
            continue;
        }
        for value in args.get_raw(name).into_iter().flatten() {
            let word = shell_word(value.as_bytes()).expect("an argument cannot contain a NUL");
            command.push_str(&format!(" --{name}={word}"));
        }
    }
    command
}

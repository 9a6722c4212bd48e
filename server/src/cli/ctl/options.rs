//! The flags that every command takes, and their `ETCDCTL_*` variables. Names and defaults are those of `etcdctl`.
//!
//! A variable stands for the flag of the same name, and a suggested command repeats the flags that lead to the cluster.
//! Both rules hold for any flag, so this file alone in `ctl` walks over flags by their names.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::builder::StringValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches as _};
use quorate_member::config;
use quorate_proto::shell::shell_word;

use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, Sourced, WithSource, duration, shell_flag};
use crate::cli::common::login::{self, LoginFlags};
use crate::cli::common::member_flags::variables;
use crate::cli::common::output::Output;
use crate::client::DialOptions;

/// The name of the client of etcd.
pub(super) const ETCDCTL: &str = "etcdctl";

/// Variables that `etcdctl` itself or older versions of it read.
const OTHER_VARIABLES: &[&str] = &["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
/// The short help shows only these flags.
const COMMON: [&str; 2] = ["endpoints", "write-out"];
/// The console accepts these flags without effect, because their variables may be set for `ctl`.
const UNUSED_BY_CONSOLE: [&str; 2] = ["write-out", "hex"];
/// [`Options::repeated_flags`] lacks these flags, because they are secret or concern only the output.
const UNREPEATED: [&str; 5] = ["password", "auth-jwt-token", "write-out", "hex", "debug"];
/// The flags of [`Options::assignments`]. They lead to the cluster, and have no secret.
const ASSIGNED: [&str; 6] =
    ["endpoints", "cacert", "cert", "key", "insecure-transport", "insecure-skip-tls-verify"];

#[derive(Args)]
#[group(skip)]
struct GlobalFlags {
    /// Members to ask, separated by commas
    #[arg(long, option("127.0.0.1:2379"), value_delimiter = ',')]
    endpoints: Vec<String>,
    /// Output format: simple, json, fields, table or protobuf
    #[arg(long, short, text("simple"), value_name = "FORMAT")]
    #[arg(value_parser = WithSource(StringValueParser::new()))]
    write_out: Sourced<String>,
    /// Print keys, values and IDs as hexadecimal numbers
    #[arg(long, switch())]
    hex: bool,
    /// Time limit of a short command
    #[arg(long, time("5s"), value_parser = WithSource(duration))]
    command_timeout: Sourced<Duration>,
    /// Time limit for connecting to a member
    #[arg(long, time("2s"), value_parser = duration)]
    dial_timeout: Duration,
    /// Time between two keepalive pings
    #[arg(long, time("2s"), value_parser = duration)]
    keepalive_time: Duration,
    /// Time after which a silent connection is lost
    #[arg(long, time("6s"), value_parser = duration)]
    keepalive_timeout: Duration,
    /// Size limit of a request; 0 stands for 2 MiB
    #[arg(long, size())]
    max_request_bytes: usize,
    /// Size limit of a reply; 0 stands for 2 GiB
    #[arg(long, size())]
    max_recv_bytes: usize,
    /// Report each connection on standard error
    #[arg(long, switch())]
    debug: bool,
    #[command(flatten)]
    login: LoginFlags,
    #[command(flatten)]
    discovery: DiscoveryFlags,
}

/// Flags for finding members by DNS. A client that ignored them would mislead its user.
#[derive(Args)]
#[group(skip)]
struct DiscoveryFlags {
    #[arg(long, text(""), help = "", hide = true)]
    discovery_srv: String,
    #[arg(long, text(""), help = "", hide = true)]
    discovery_srv_name: String,
    // It has no effect without the other two.
    #[arg(long, switch(), help = "", hide = true)]
    insecure_discovery: bool,
}

/// Adds the flags for all subcommands of `command`. Replaces the description of `command`.
pub(super) fn add_for_subcommands(command: Command) -> Command {
    add(command, "Options of all commands", |arg| arg.global(true))
}

/// Adds the flags after those of the console. Replaces the description of `command`.
pub(super) fn add_for_console(command: Command) -> Command {
    add(command, "Options of the connection, as for ctl", |arg| {
        let is_hidden = arg.is_hide_set() || UNUSED_BY_CONSOLE.contains(&name_of(&arg));
        arg.hide(is_hidden)
    })
}

fn add(command: Command, heading: &'static str, adapt: fn(Arg) -> Arg) -> Command {
    GlobalFlags::augment_args(command.next_help_heading(heading)).mut_args(|arg| {
        let is_common = COMMON.contains(&name_of(&arg));
        match arg.get_help_heading() == Some(heading) {
            true => adapt(arg.hide_short_help(!is_common)),
            false => arg,
        }
    })
}

fn name_of(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

/// The values of the flags that every command takes.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) dial: DialOptions,
    pub(super) output: Output,
    /// Whether a flag or a variable has set the time limit of a command.
    pub(super) has_command_timeout: bool,
    /// The typed flags that lead to the cluster, each after a space. A flag beside its variable would be an error.
    pub(super) repeated_flags: String,
    /// The typed flags that lead to the cluster, as shell assignments of their variables.
    ///
    /// Without them, a command from a page of the console would go to the default endpoint, which may be another cluster.
    /// They are no flags, because `ctl` refuses a flag if the user's shell also exports its variable.
    pub(super) assignments: String,
}

/// A valid command line, without the variables.
pub(super) struct CommandLine {
    program: &'static str,
    command: fn(&'static str) -> Command,
    words: Vec<OsString>,
    pub(super) matches: ArgMatches,
}

impl CommandLine {
    pub(super) fn parse(
        program: &'static str,
        command: fn(&'static str) -> Command,
        words: Vec<OsString>,
    ) -> Result<Self, Failure> {
        let root = command(program).bin_name(program);
        let words = commands_first(&root, words);
        let matches = root.try_get_matches_from(&words)?;
        Ok(Self { program, command, words, matches })
    }

    /// Reads the flags that every command takes, and their variables. `is_offline` tells that the command needs no endpoint.
    pub(super) fn options(self, is_offline: bool) -> Result<Options, Failure> {
        let is_used =
            |(name, value): &(String, String)| name.starts_with("ETCDCTL_") && !value.is_empty();
        let variables: BTreeMap<String, String> = variables().filter(is_used).collect();
        let flags = GlobalFlags::augment_args(Command::new(ETCDCTL));
        let typed = typed_flags(&flags, &self.matches);
        let is_typed = |flag: &str| typed.iter().any(|(name, _)| *name == flag);
        if !is_offline && !is_typed("endpoints") {
            refuse_misspelled_endpoints(&variables)?;
        }

        // Each variable becomes its flag, so that clap checks the value.
        let mut words = vec![OsString::from(self.program)];
        for (variable, value) in &variables {
            let flag = variable.trim_start_matches("ETCDCTL_").to_lowercase().replace('_', "-");
            if OTHER_VARIABLES.contains(&variable.as_str()) {
                continue;
            }
            if !flags.get_arguments().any(|global| name_of(global) == flag) {
                warn(&format!("the environment variable {variable} is unknown"));
            } else if is_typed(&flag) {
                let reason = format!(
                    "--{flag} and the environment variable {variable} are both set: remove one of them"
                );
                return Err(Failure::new(Failure::ERROR, reason));
            } else {
                words.push(format!("--{flag}={value}").into());
            }
        }
        words.extend(self.words.into_iter().skip(1));
        let matches = Self::parse(self.program, self.command, words)?.matches;

        let mut typed = typed_flags(&flags, &matches);
        typed.retain(|(name, _)| !variables.contains_key(&login::variable(name)));
        GlobalFlags::from_arg_matches(&matches)?.options(self.program, &typed)
    }
}

/// The name of a flag on the command line, and its values with commas between them.
type TypedFlag<'a> = (&'a str, Vec<u8>);

fn typed_flags<'a>(flags: &'a Command, matches: &ArgMatches) -> Vec<TypedFlag<'a>> {
    let typed = |flag: &'a Arg| {
        let id = flag.get_id().as_str();
        let values = Vec::from_iter(matches.get_raw(id)?.map(|value| value.as_encoded_bytes()));
        let is_typed = matches.value_source(id) == Some(ValueSource::CommandLine);
        is_typed.then(|| (name_of(flag), values.join(&b',')))
    };
    flags.get_arguments().filter_map(typed).collect()
}

/// Refuses a variable such as `ETCDCTL_ENDPOINT`, unless the right variable is set too. The command would otherwise go to
/// the default endpoint, and so could change another cluster than the user means.
fn refuse_misspelled_endpoints(variables: &BTreeMap<String, String>) -> Result<(), Failure> {
    const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
    const TYPOS_MAX: usize = 2;
    if variables.keys().any(|name| name.eq_ignore_ascii_case(ENDPOINTS)) {
        return Ok(());
    }
    match variables.keys().find(|name| config::typos(name, ENDPOINTS) <= TYPOS_MAX) {
        Some(name) => Err(Failure::arguments(format!(
            "the environment variable {name} is unknown, so the command would go to the default endpoint; rename the \
             variable to {ENDPOINTS}, or unset it"
        ))),
        None => Ok(()),
    }
}

/// Moves the names of commands before all flags. Go's `cobra` also takes the flags of a command before its name.
pub(super) fn commands_first(root: &Command, mut args: Vec<OsString>) -> Vec<OsString> {
    let mut path = vec![root];
    let mut at = 1;
    while let Some(word) = args.get(at).and_then(|arg| arg.to_str()).filter(|arg| *arg != "--") {
        if let Some(name) = word.strip_prefix('-') {
            let flags = path.iter().flat_map(|command| command.get_arguments());
            let mut switches = flags.filter(|flag| flag.is_require_equals_set());
            let is_switch = switches.any(|flag| flag.get_long() == name.strip_prefix('-'));
            let has_value = word.contains('=') || (!name.starts_with('-') && name.len() > 1);
            at += if is_switch || has_value || matches!(name, "h" | "-help") { 1 } else { 2 };
            continue;
        }
        let commands = || path[path.len() - 1].get_subcommands();
        // clap reports an ambiguous beginning of a name.
        let found = commands().find(|command| command.get_name() == word);
        let found = found.or_else(|| commands().find(|it| it.get_name().starts_with(word)));
        let Some(found) = found else { break };
        args[path.len()..=at].rotate_right(1);
        path.push(found);
        at += 1;
    }
    args
}

impl GlobalFlags {
    fn options(self, program: &str, typed: &[TypedFlag<'_>]) -> Result<Options, Failure> {
        let DiscoveryFlags { discovery_srv, discovery_srv_name, .. } = &self.discovery;
        let refused =
            [("discovery-srv", discovery_srv), ("discovery-srv-name", discovery_srv_name)];
        if let Some((flag, _)) = refused.iter().find(|(_, value)| !value.is_empty()) {
            return Err(Failure::arguments(format!(
                "--{flag}: finding members by DNS is not supported; name them with --endpoints"
            )));
        }
        // Go reads the list as CSV, which may have quotes.
        let endpoints = self.endpoints.iter().map(|url| url.trim().trim_matches('"').to_owned());
        let size = |bytes, default| if bytes == 0 { default } else { bytes };
        let dial = DialOptions {
            endpoints: endpoints.filter(|endpoint| !endpoint.is_empty()).collect(),
            credentials: self.login.credentials().map_err(Failure::arguments)?,
            dial_timeout: self.dial_timeout,
            command_timeout: self.command_timeout.value,
            keepalive_time: self.keepalive_time,
            keepalive_timeout: self.keepalive_timeout,
            request_bytes_max: size(self.max_request_bytes, 2 << 20),
            reply_bytes_max: size(self.max_recv_bytes, i32::MAX as usize),
            is_verbose: self.debug,
            is_patient: true,
        };
        let output = Output {
            hex: self.hex,
            // A script may have a terminal, as under `kubectl exec -it`. It calls `etcdctl`, or names its format.
            may_align: program != ETCDCTL && self.write_out.typed.is_none(),
            ..Output::named(&self.write_out.value)?
        };
        Ok(Options {
            dial,
            output,
            has_command_timeout: self.command_timeout.typed.is_some(),
            repeated_flags: typed.iter().filter_map(repeated_flag).collect(),
            assignments: typed.iter().filter_map(assignment).collect(),
        })
    }
}

fn repeated_flag((name, value): &TypedFlag<'_>) -> Option<String> {
    // `--user` may have the password after a colon.
    let colon = value.iter().position(|byte| *byte == b':').filter(|_| *name == "user");
    (!UNREPEATED.contains(name)).then(|| shell_flag(name, &value[..colon.unwrap_or(value.len())]))
}

fn assignment((name, value): &TypedFlag<'_>) -> Option<String> {
    let word = shell_word(value).filter(|_| ASSIGNED.contains(name))?;
    Some(format!("{}={word} ", login::variable(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_name_only_flags_that_exist() {
        let flags = GlobalFlags::augment_args(Command::new(ETCDCTL));
        for name in [&COMMON[..], &UNUSED_BY_CONSOLE, &UNREPEATED, &ASSIGNED].concat() {
            assert!(flags.get_arguments().any(|flag| name_of(flag) == name), "{name}");
        }
    }
}

//! The commands with their flags, and the flags that every command takes. Names and defaults are those of `etcdctl`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use bytes::Bytes;
use clap::builder::ValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use super::output::Output;
use super::{Failure, login, say};
use crate::cli::snapshot;
use crate::config::{self, boolean, duration};
use crate::tools::client::DialOptions;

/// The arguments of a command that are no flags.
const WORDS: &str = "words";
/// The program that `watch` runs for each event, behind `--`.
pub(super) const PROGRAM: &str = "program";

/// Flags for finding members by DNS. A client that ignored them would mislead its user.
const REFUSED: [&str; 2] = ["discovery-srv", "discovery-srv-name"];
/// Variables that `etcdctl` itself or older versions of it read.
const OTHER_VARIABLES: &[&str] = &["ETCDCTL_API", "ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// The commands that another tool does.
pub(super) const MISSING: &[(&str, &str)] = &[(
    "downgrade",
    "a Quorate cluster has no older version to go back to; for an older etcd, use `quorate snapshot save --etcd-version`",
)];

/// The values of the flags that every command takes.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) dial: DialOptions,
    pub(super) output: Output,
}

/// Reads the command line. `ETCDCTL_*` variables stand for the flags that every command takes.
pub(super) fn parse(
    program: &'static str,
    command: fn(&'static str) -> Command,
    args: Vec<OsString>,
    variables: &BTreeMap<String, String>,
) -> Result<(ArgMatches, Options), Failure> {
    let command = || command(program).bin_name(program);
    let args = commands_first(&command(), args);
    let given = command().try_get_matches_from(&args)?;
    refuse_misspelled_endpoints(&given, variables)?;
    let mut used = vec![OsString::from(program)];
    for (variable, value) in variables {
        let flag = variable.trim_start_matches("ETCDCTL_").to_lowercase().replace('_', "-");
        if OTHER_VARIABLES.contains(&variable.as_str()) {
            continue;
        }
        if !globals().iter().any(|global| global.get_id() == flag.as_str()) {
            warn(&format!("the environment variable {variable} is unknown"));
        } else if leaf(&given).value_source(&flag) == Some(ValueSource::CommandLine) {
            let reason = format!(
                "--{flag} and the environment variable {variable} are both set: remove one of them"
            );
            return Err(Failure::new(Failure::ERROR, reason));
        } else {
            used.push(format!("--{flag}={value}").into());
        }
    }
    used.extend(args.into_iter().skip(1));
    let matches = command().try_get_matches_from(commands_first(&command(), used))?;
    let options = Options::read(program, leaf(&matches))?;
    Ok((matches, options))
}

/// Refuses a variable such as `ETCDCTL_ENDPOINT`, unless the endpoints are given in another way too. The command would
/// otherwise go to the default endpoint, and so could change another cluster than the user means.
fn refuse_misspelled_endpoints(
    given: &ArgMatches,
    variables: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    const ENDPOINTS: &str = "ETCDCTL_ENDPOINTS";
    const TYPOS_MAX: usize = 2;
    let has_flag = leaf(given).value_source("endpoints") == Some(ValueSource::CommandLine);
    let has_variable = variables.keys().any(|name| name.eq_ignore_ascii_case(ENDPOINTS));
    let names = given.subcommand().map(|(name, args)| (name, args.subcommand_name()));
    let is_offline = matches!(
        names,
        Some(("version" | "completion", _) | ("snapshot", Some("restore" | "status")))
    );
    if has_flag || has_variable || is_offline {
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
    let (mut path, mut at) = (vec![root], 1);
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

/// Returns the arguments of the innermost command, which include the flags of all.
fn leaf(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, matches)| leaf(matches))
}

pub(super) fn warn(text: &str) {
    say(&format!("Warning: {text}"));
}

impl Options {
    fn read(program: &str, args: &ArgMatches) -> Result<Self, Failure> {
        if let Some(flag) = REFUSED.iter().find(|flag| !text(args, flag).is_empty()) {
            return Err(Failure::arguments(format!(
                "--{flag}: finding members by DNS is not supported; name them with --endpoints"
            )));
        }
        let endpoints = args.get_many::<String>("endpoints").into_iter().flatten();
        // Go reads the list as CSV, which may have quotes.
        let endpoints = endpoints.map(|endpoint| endpoint.trim().trim_matches('"').to_owned());
        let size = |flag, default| match *get::<usize>(args, flag) {
            0 => default,
            bytes => bytes,
        };
        let dial = DialOptions {
            endpoints: endpoints.filter(|endpoint| !endpoint.is_empty()).collect(),
            credentials: login::read(args).map_err(Failure::arguments)?,
            dial_timeout: *get(args, "dial-timeout"),
            command_timeout: *get(args, "command-timeout"),
            keepalive_time: *get(args, "keepalive-time"),
            keepalive_timeout: *get(args, "keepalive-timeout"),
            request_bytes_max: size("max-request-bytes", 2 << 20),
            reply_bytes_max: size("max-recv-bytes", i32::MAX as usize),
            is_verbose: is_set(args, "debug"),
            is_patient: true,
        };
        // A script may have a terminal, as under `kubectl exec -it`. It calls `etcdctl`, or names its format.
        let has_format = args.value_source("write-out") == Some(ValueSource::CommandLine);
        let output = Output {
            hex: is_set(args, "hex"),
            may_align: program != super::ETCDCTL && !has_format,
            ..Output::named(text(args, "write-out"))?
        };
        Ok(Self { dial, output })
    }
}

/// Returns the value of a flag that has a default.
pub(super) fn get<'a, T: Clone + Send + Sync + 'static>(args: &'a ArgMatches, flag: &str) -> &'a T {
    args.get_one(flag).expect("each flag has a default")
}

pub(super) fn is_set(args: &ArgMatches, flag: &str) -> bool {
    *get(args, flag)
}

pub(super) fn integer(args: &ArgMatches, flag: &str) -> i64 {
    *get(args, flag)
}

pub(super) fn text<'a>(args: &'a ArgMatches, flag: &str) -> &'a str {
    get::<String>(args, flag)
}

/// Returns the arguments that are no flags.
pub(super) fn words(args: &ArgMatches) -> Vec<Bytes> {
    all(args, WORDS).into_iter().map(|word| word.into_vec().into()).collect()
}

pub(super) fn all(args: &ArgMatches, name: &str) -> Vec<OsString> {
    args.get_many::<OsString>(name).into_iter().flatten().cloned().collect()
}

fn option(name: &'static str, default: &'static str, parser: impl Into<ValueParser>) -> Arg {
    Arg::new(name)
        .long(name)
        .default_value(default)
        .hide_default_value(default.is_empty() || default == "0" || default == "false")
        .allow_hyphen_values(true)
        .value_parser(parser.into())
}

pub(super) fn string(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    option(name, default, value_parser!(String)).value_name("TEXT").help(help)
}

fn whole_number<T: TryFrom<i128>>(text: &str) -> Result<T, &'static str> {
    config::integer(text).ok_or("expected a whole number")
}

fn number(name: &'static str, help: &'static str) -> Arg {
    option(name, "0", whole_number::<i64>).value_name("NUMBER").help(help)
}

pub(super) fn revision(name: &'static str, help: &'static str) -> Arg {
    option(name, "0", config::revision_flag).value_name("NUMBER").help(help)
}

fn bytes(name: &'static str, help: &'static str) -> Arg {
    option(name, "0", config::size_flag::<usize>).value_name("BYTES").help(help)
}

/// A flag that is `--name` or `--name=false`, as Go reads it.
pub(in crate::cli) fn flag(name: &'static str, help: &'static str) -> Arg {
    let parse = |text: &str| boolean(text).ok_or("expected true or false");
    option(name, "false", parse)
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .value_name("BOOL")
        .help(help)
}

pub(super) fn time(name: &'static str, default: &'static str, help: &'static str) -> Arg {
    let parse = |text: &str| duration(text).ok_or("expected a duration like 500ms, 5s or 1m30s");
    option(name, default, parse).value_name("DURATION").help(help)
}

/// The flags that every command takes.
pub(super) fn globals() -> Vec<Arg> {
    let mut globals = vec![
        string("endpoints", "127.0.0.1:2379", "Members to ask, separated by commas")
            .action(ArgAction::Append)
            .value_delimiter(',')
            .value_name("ENDPOINTS"),
        string("write-out", "simple", "Output format: simple, json, fields, table or protobuf")
            .short('w')
            .value_name("FORMAT"),
        flag("hex", "Print keys, values and IDs as hexadecimal numbers"),
        time("command-timeout", "5s", "Time limit of a short command"),
        time("dial-timeout", "2s", "Time limit for connecting to a member"),
        time("keepalive-time", "2s", "Time between two keepalive pings"),
        time("keepalive-timeout", "6s", "Time after which a silent connection is lost"),
        bytes("max-request-bytes", "Size limit of a request; 0 stands for 2 MiB"),
        bytes("max-recv-bytes", "Size limit of a reply; 0 stands for 2 GiB"),
        flag("debug", "Report each connection on standard error"),
    ];
    globals.extend(login::args());
    globals.extend(REFUSED.map(|name| string(name, "", "").hide(true)));
    // It only concerns finding members by DNS.
    globals.push(flag("insecure-discovery", "").hide(true));
    let global = |arg: Arg| {
        let is_common = arg.get_id() == "endpoints" || arg.get_id() == "write-out";
        arg.global(true).hide_short_help(!is_common).help_heading("Options of all commands")
    };
    globals.into_iter().map(global).collect()
}

/// A command that takes any number of arguments. The command itself counts them, because the exit code depends on it.
pub(super) fn with_words(name: &'static str, words: &'static str, about: &'static str) -> Command {
    let usage = format!("{name} [OPTIONS] {words}");
    let words = Arg::new(WORDS).num_args(0..).value_parser(value_parser!(OsString)).hide(true);
    Command::new(name).about(about).override_usage(usage).arg(words)
}

pub(super) fn group(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).subcommand_required(true).arg_required_else_help(true)
}

fn cluster() -> Arg {
    flag("cluster", "Ask all members of the cluster, not only the given endpoints").global(true)
}

pub(super) fn consistency() -> Arg {
    string("consistency", "l", "l for linearizable, s for serializable")
}

pub(super) fn put() -> Command {
    with_words("put", "KEY [VALUE]", "Stores a value. Without VALUE, reads it from standard input")
        .args([
            string("lease", "0", "Delete the key together with this lease"),
            flag("prev-kv", "Print the previous value"),
            flag("ignore-value", "Keep the value"),
            flag("ignore-lease", "Keep the lease"),
        ])
}

pub(super) fn get_keys() -> Command {
    with_words("get", "KEY [RANGE_END]", "Prints a key, or the keys from KEY up to RANGE_END").args(
        [
            flag("prefix", "Print all keys that begin with KEY"),
            flag("from-key", "Print all keys from KEY on"),
            number("limit", "Print at most this many keys"),
            revision("rev", "Print the keys as they were at this revision"),
            string("order", "", "ASCEND or DESCEND"),
            string("sort-by", "", "KEY, VERSION, CREATE, MODIFY or VALUE"),
            flag("keys-only", "Leave out the values"),
            flag("count-only", "Print only the number of keys, with --write-out=fields"),
            flag("print-value-only", "Leave out the keys"),
            consistency(),
            revision("min-create-rev", "Leave out keys that were created before this revision"),
            revision("max-create-rev", "Leave out keys that were created after this revision"),
            revision("min-mod-rev", "Leave out keys that were changed last before this revision"),
            revision("max-mod-rev", "Leave out keys that were changed last after this revision"),
            flag("stream", "Receive the keys in several messages"),
        ],
    )
}

pub(super) fn del() -> Command {
    with_words("del", "KEY [RANGE_END]", "Deletes a key, or the keys from KEY up to RANGE_END")
        .args([
            flag("prefix", "Delete all keys that begin with KEY"),
            flag("from-key", "Delete all keys from KEY on"),
            flag("prev-kv", "Print the deleted keys and values"),
            flag("range", "Delete a range without waiting for Ctrl-C first"),
        ])
}

pub(super) fn watch() -> Command {
    let program = Arg::new(PROGRAM).last(true).num_args(0..).value_parser(value_parser!(OsString));
    with_words("watch", "KEY [RANGE_END]", "Prints each change of a key or a range")
        .arg(program.help("Program to run for each change"))
        .args([
            flag("prefix", "Watch all keys that begin with KEY"),
            revision("rev", "Begin with the changes of this revision"),
            flag("prev-kv", "Print the previous value of each change"),
            flag("progress-notify", "Print from time to time which revision was reached"),
            flag("interactive", "Read commands from standard input: watch KEY, or progress")
                .short('i'),
        ])
}

fn lease() -> Command {
    group("lease", "Creates, renews and revokes leases").subcommands([
        with_words("grant", "TTL", "Creates a lease that expires after TTL seconds"),
        with_words("revoke", "LEASE", "Ends a lease, and deletes its keys"),
        with_words("timetolive", "LEASE", "Prints the remaining time of a lease")
            .arg(flag("keys", "Print the keys of the lease")),
        with_words("list", "", "Lists all leases"),
        with_words("keep-alive", "LEASE", "Renews a lease until Ctrl-C")
            .arg(flag("once", "Renew it once")),
    ])
}

fn member() -> Command {
    let urls = || string("peer-urls", "", "URLs for the other members, separated by commas");
    group("member", "Lists and changes the members of the cluster").subcommands([
        with_words("list", "", "Lists the members").arg(consistency()),
        with_words("add", "NAME", "Adds a member")
            .args([urls(), flag("learner", "Add it without a vote, until it is promoted")]),
        with_words("remove", "MEMBER", "Removes a member"),
        with_words("update", "MEMBER", "Changes the URLs of a member").arg(urls()),
        with_words("promote", "MEMBER", "Gives a learner its vote"),
    ])
}

fn endpoint() -> Command {
    group("endpoint", "Checks the members one by one").arg(cluster()).subcommands([
        with_words("health", "", "Tells whether each member serves requests"),
        with_words("status", "", "Prints version, size, leader and raft index of each member"),
        with_words("hashkv", "", "Prints a hash over all keys of each member")
            .arg(revision("rev", "Hash the keys up to this revision")),
    ])
}

fn auth() -> Command {
    group("auth", "Turns authentication on and off").subcommands([
        with_words("enable", "", "Demands a user for each request. The user root must exist"),
        with_words("disable", "", "Allows every client everything"),
        with_words("status", "", "Tells whether authentication is on"),
    ])
}

fn user() -> Command {
    let interactive = || {
        flag("interactive", "If false, read the password once, without a prompt")
            .default_value("true")
    };
    // `etcdctl` has no `usage`, so scripts may shorten `user` to one or two letters.
    group("user", "Lists and changes users").aliases(["u", "us"]).subcommands([
        with_words("add", "USER[:PASSWORD]", "Adds a user").args([
            interactive(),
            string("new-user-password", "", "Password of the new user"),
            flag("no-password", "Identify the user by its client certificate only"),
        ]),
        with_words("delete", "USER", "Deletes a user"),
        with_words("get", "USER", "Prints the roles of a user")
            .arg(flag("detail", "Print the permissions of each role")),
        with_words("list", "", "Lists the users"),
        with_words("passwd", "USER", "Changes the password of a user").arg(interactive()),
        with_words("grant-role", "USER ROLE", "Grants a role to a user"),
        with_words("revoke-role", "USER ROLE", "Revokes a role from a user"),
    ])
}

fn role() -> Command {
    let range = || {
        [flag("prefix", "All keys that begin with KEY"), flag("from-key", "All keys from KEY on")]
    };
    // `etcdctl` has no `revert`, so scripts may shorten `role` to one letter.
    group("role", "Lists and changes roles and their permissions").alias("r").subcommands([
        with_words("add", "ROLE", "Adds a role"),
        with_words("delete", "ROLE", "Deletes a role, and revokes it from all users"),
        with_words("get", "ROLE", "Prints the permissions of a role"),
        with_words("list", "", "Lists the roles"),
        with_words(
            "grant-permission",
            "ROLE read|write|readwrite KEY [RANGE_END]",
            "Grants access to a key or a range",
        )
        .args(range()),
        with_words("revoke-permission", "ROLE KEY [RANGE_END]", "Revokes a permission")
            .args(range()),
    ])
}

fn check() -> Command {
    group("check", "Measures the cluster").subcommand(missing("datascale")).subcommand(
        Command::new("perf")
            .about("Writes for a minute, and tells whether the cluster keeps up")
            .args([
                string("load", "s", "s, m, l or xl: 150, 1000, 8000 or 15000 writes per second"),
                string(
                    "prefix",
                    "/etcdctl-check-perf/",
                    "Write below this prefix, and delete it at the end",
                ),
                flag("auto-compact", "Compact the history at the end"),
                flag("auto-defrag", "Defragment the members at the end"),
            ]),
    )
}

fn make_mirror() -> Command {
    let about = "Copies keys to another cluster, and follows their changes until Ctrl-C";
    let file = |name, help| string(name, "", help).value_name("FILE");
    with_words("make-mirror", "DESTINATION", about).args([
        string("prefix", "", "Copy only the keys that begin with this prefix"),
        revision("rev", "Copy only the changes from this revision on"),
        number("max-txn-ops", "Most operations in a transaction").default_value("128"),
        string("dest-prefix", "", "Replace --prefix by this prefix"),
        flag("no-dest-prefix", "Remove --prefix from the keys"),
        file("dest-cacert", "Verify the destination with this CA bundle"),
        file("dest-cert", "Client certificate for the destination"),
        file("dest-key", "Private key of --dest-cert"),
        flag("dest-insecure-transport", "If false, use TLS even without other TLS options")
            .default_value("true"),
        string("dest-user", "", "Log in at the destination as this user")
            .value_name("NAME[:PASSWORD]"),
        string("dest-password", "", "Password of --dest-user"),
    ])
}

fn snapshot_save() -> Command {
    with_words("save", "FILE", "Saves all keys and leases to a file")
        .args([snapshot::accept_stale_arg(), snapshot::encrypt_arg()])
        .after_help(
            "Example:\n  quorate ctl snapshot save saved.db --endpoints http://10.0.0.1:2379",
        )
}

fn revert() -> Command {
    with_words(
        "revert",
        "[KEY]...",
        "Puts keys back to an earlier revision or time. Writes only with --yes",
    )
    .after_help(
        "Example:\n  \
         quorate ctl revert --prefix /app/ --to-revision 42\n  \
         quorate ctl revert --prefix /app/ --to-time '10m ago' --source s3://bucket/archive --yes",
    )
    .args([
        option("prefix", "", value_parser!(OsString))
            .value_name("TEXT")
            .help("Revert the keys that begin with this prefix"),
        flag("all-keys", "Revert all keys, instead of a prefix"),
        revision("to-revision", "Give the keys the values and leases of this revision"),
        revision("from-revision", "Leave keys alone that changed after this revision"),
        flag("yes", "Write the changes, after showing them"),
    ])
    .args(super::revert::args())
}

/// Returns a hidden command that takes any arguments, so that its refusal can give a reason.
pub(super) fn missing(name: &'static str) -> Command {
    let any = Arg::new(WORDS).num_args(0..).trailing_var_arg(true).allow_hyphen_values(true);
    Command::new(name)
        .hide(true)
        .disable_help_flag(true)
        .arg(any.value_parser(value_parser!(OsString)))
}

/// Returns all commands below a command with this name.
pub(crate) fn command(name: &'static str) -> Command {
    Command::new(name)
        .about("Reads and changes a cluster, with the commands of etcdctl")
        .after_help(
            "An ETCDCTL_* variable can stand for each option of all commands: ETCDCTL_ENDPOINTS for --endpoints. \
             QUORATE_CLIENT_DIR names a directory whose ca.crt, tls.crt and tls.key are the defaults of --cacert, --cert and --key.",
        )
        .args_override_self(true)
        .infer_subcommands(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .max_term_width(100)
        .args(globals())
        .subcommands([
            get_keys().args(super::yaml::args()),
            put(),
            del(),
            with_words("txn", "", "Reads comparisons and requests, and runs them as one transaction")
                .arg(flag("interactive", "Ask for each part").short('i'))
                // etcdctl takes this abbreviation, which `top` would make ambiguous.
                .alias("t"),
            watch(),
            lease(),
            with_words("compaction", "REVISION", "Removes the history before a revision")
                .arg(flag("physical", "Wait until the history is removed from the disk")),
            member(),
            endpoint(),
            super::top::command(),
            with_words("move-leader", "MEMBER", "Makes another member the leader"),
            group("alarm", "Lists and disarms alarms").subcommands([
                with_words("list", "", "Lists the alarms"),
                with_words("disarm", "", "Disarms all alarms"),
            ]),
            with_words("quotas", "", "Lists the quotas per prefix that each endpoint enforces, with their usage")
                .arg(cluster()),
            with_words("defrag", "", "Gives unused space back to the disk").arg(cluster()),
            group("snapshot", "Makes, checks and restores backups")
                // etcdctl 3.7 takes this abbreviation, which `status` would make ambiguous.
                .subcommand(snapshot_save().alias("s"))
                .subcommands(super::etcdutl::snapshot_commands()),
            with_words("lock", "NAME [PROGRAM] [ARGS]", "Holds a lock until Ctrl-C, or while a program runs")
                .arg(option("ttl", "10", whole_number::<i64>).help("Seconds after which a lost client loses the lock. Its program is ended before that")),
            with_words("elect", "NAME [PROPOSAL]", "Takes part in an election, or observes it")
                .arg(flag("listen", "Observe the election").short('l')),
            auth(),
            user(),
            role(),
            check(),
            make_mirror(),
            revert(),
            super::undelete::command(),
            super::usage::command(),
            with_words("completion", "SHELL", "Prints a completion script for bash, elvish, fish, powershell or zsh"),
            with_words("version", "", "Prints the version"),
        ])
        .subcommands(MISSING.iter().map(|(name, _)| missing(name)))
}

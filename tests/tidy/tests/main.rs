//! Checks the source tree: which folder imports which, how large things may be, and how sentences are written.
//!
//! Each rule is a table at the top of this file, with its reason. A finding names file and line, and what to do.
//! Except for the rule for prose, comments and strings do not count.

mod features;
mod operator;
mod platform;
mod prose;
mod source;

use std::collections::BTreeSet;

use source::{File, Tree, declared, has_word, tracked};

/// The folders of the server's crates, with the folders and crates that each may import. Cargo enforces the order of the
/// crates, and this table the order within them. Imports point down, so they form no cycle. Any folder may import `base`.
const IMPORTS: &[(&str, &[&str])] = &[
    ("server::main", &["member::config", "member::telemetry", "storage"]),
    (
        "server::cli",
        &[
            "server::lifecycle",
            "server::rehearsal",
            "server::console",
            "server::undo",
            "server::client",
            "server::yaml",
            "member::runtime",
            "member::net",
            "member::load",
            "member::config",
            "member::telemetry",
            "backup",
            "storage",
            "logic",
        ],
    ),
    (
        "server::lifecycle",
        &[
            "member::http",
            "member::grpc",
            "member::api",
            "member::peer",
            "member::runtime",
            "member::net",
            "member::quota",
            "member::config",
            "member::telemetry",
            "backup",
            "storage",
            "logic",
        ],
    ),
    // A rehearsal converts a snapshot, and applies etcd's entries to the result.
    ("server::rehearsal", &["server::client", "backup", "storage", "logic"]),
    ("server::console", &["server::client", "server::yaml", "member::load", "logic"]),
    ("server::undo", &["server::client", "backup", "storage", "logic"]),
    ("server::client", &["member::load", "member::telemetry", "logic"]),
    ("server::yaml", &[]),
    // `/health` names alarms, and shows the progress of the recovery.
    (
        "member::http",
        &[
            "member::grpc",
            "member::runtime",
            "member::net",
            "member::config",
            "member::telemetry",
            "storage",
            "logic",
        ],
    ),
    (
        "member::grpc",
        &[
            "member::api",
            "member::runtime",
            "member::net",
            "member::load",
            "member::config",
            "member::telemetry",
            "logic",
        ],
    ),
    // `Maintenance.Snapshot` builds a file of etcd while it sends the file.
    (
        "member::api",
        &[
            "member::runtime",
            "member::net",
            "member::quota",
            "member::fair",
            "member::load",
            "member::config",
            "member::telemetry",
            "storage",
            "logic",
        ],
    ),
    // A state snapshot goes from the state store of one member to that of another.
    (
        "member::peer",
        &[
            "member::runtime",
            "member::net",
            "member::config",
            "member::telemetry",
            "storage",
            "logic",
        ],
    ),
    (
        "member::runtime",
        &["member::fair", "member::config", "member::telemetry", "storage", "logic"],
    ),
    ("member::net", &["member::fair", "member::config", "member::telemetry"]),
    ("member::quota", &["member::fair", "member::config", "logic"]),
    ("member::fair", &[]),
    ("member::load", &[]),
    ("member::config", &["member::telemetry"]),
    ("member::telemetry", &[]),
    (
        "logic::replica",
        &["logic::state_machine", "logic::consensus", "logic::lease", "logic::auth", "logic::mvcc"],
    ),
    // A flush stores the members together with the keys that were applied at the same index.
    ("logic::state_machine", &["logic::consensus", "logic::lease", "logic::auth", "logic::mvcc"]),
    ("logic::auth", &["logic::lease", "logic::mvcc"]),
    ("logic::consensus", &[]),
    ("logic::lease", &["logic::mvcc"]),
    ("logic::watch", &["logic::mvcc"]),
    ("logic::usage", &["logic::mvcc"]),
    ("logic::mvcc", &[]),
];

/// The crate without I/O, clock, randomness and environment. The same input gives the same bytes on every member, and
/// the simulator can replay a whole member from a seed.
const PURE: &str = "logic";
/// Names that no pure folder contains. The order of a `HashMap` is random.
const IMPURE: &[&str] = &[
    "tokio",
    "std::fs",
    "std::net",
    "std::env",
    "std::process",
    "std::thread",
    "std::{",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "rand",
    "getrandom",
    "rustix",
];

/// The backup commands, which the simulator runs as a Job does. They get flags, variables, output, time, randomness and
/// the member's disk from their caller.
const COMMANDS: &str = "server/backup/src/commands/";
/// Names that [`COMMANDS`] does not contain.
const OF_THE_PROCESS: &[&str] = &[
    "clap",
    "ArgMatches",
    "env",
    "print!",
    "println!",
    "eprint!",
    "eprintln!",
    "stdout",
    "stderr",
    "tracing",
    "tokio",
    "thread::sleep",
    "Instant::now",
    "SystemTime",
    "now_ms",
    "getrandom",
    "OsFs",
    "BulkFs",
];

/// Crates that only some folders may name, so that each can be replaced in one place.
const CONFINED: &[(&str, &[&str])] = &[
    ("raft", &["logic::consensus"]),
    // This type of tonic dials.
    ("Endpoint", &["member::net"]),
    // `consensus` reads changes of the configuration from entries. `config` shares its parsers with the plugin.
    // `backup` shares the variables and the reports of Jobs with the operator.
    // `text` and `yaml` share the rule for printable characters with the quoting for a shell.
    (
        "quorate_proto",
        &[
            "server::cli",
            "server::console",
            "server::undo",
            "server::client",
            "server::yaml",
            "member::grpc",
            "member::api",
            "member::peer",
            "member::config",
            "backup",
            "storage",
            "logic::state_machine",
            "logic::auth",
            "logic::consensus",
            "logic::usage",
            "base::text",
        ],
    ),
];

/// Lines of code in a file, without comments, blank lines and test modules.
const FILE_LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;
/// Parameters of a function without `self`.
const PARAMETERS_MAX: usize = 5;
const FIELDS_MAX: usize = 13;
/// A struct in this folder has the fields of its CRD, however many these are.
const SCHEMAS: &str = "operator/src/api/v1alpha1/";
/// The paths in which only tests have these limits: types that a schema generated, and the libraries of the tests.
const UNLIMITED: &[&str] = &[
    "proto/facades/raft-proto/src/eraftpb.rs",
    "tests/bench/compare/src/",
    "tests/harness/src/",
    "tests/simulator/src/",
];

/// Sentences that open with a relative clause or hide their actor. Lower this number whenever the tree allows it.
const UNCLEAR_SENTENCES_MAX: usize = 0;

/// Names at the top of the repository, besides those that begin with a dot.
const TOP_LEVEL: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "LICENSE",
    "rust-toolchain.toml",
    "rustfmt.toml",
    "clippy.toml",
    "deny.toml",
    "Dockerfile",
    "server",
    "operator",
    "proto",
    "crds",
    "charts",
    "docs",
    "tests",
];

/// Fails with one line for each finding: place, rule and advice.
fn assert_none(findings: &[String], advice: &str) {
    assert!(findings.is_empty(), "{}\n{advice}", findings.join("\n"));
}

#[test]
fn folders_import_only_listed_folders() {
    let found = imports(Tree::of_the_project());
    assert_none(
        &found,
        "pass in what is needed, or move the type to a folder that both may import",
    );
}

#[test]
fn imports_form_no_cycle() {
    let mut found = Vec::new();
    for (at, (folder, allowed)) in IMPORTS.iter().enumerate() {
        let is_below = |name: &str| IMPORTS[at + 1..].iter().any(|(below, _)| *below == name);
        let of_own_crate = allowed.iter().filter(|name| crate_of(name) == crate_of(folder));
        let upward = of_own_crate.filter(|name| !is_below(name));
        found.extend(upward.map(|name| format!("`{name}` is not below `{folder}` in `IMPORTS`")));
    }
    assert_none(&found, "move the shared code to a folder below both");
}

fn crate_of(folder: &str) -> &str {
    folder.split("::").next().unwrap_or(folder)
}

/// After a move, a rule with the former name would check nothing.
#[test]
fn every_rule_matches_a_file() {
    assert_none(&unmatched(Tree::of_the_project()), "correct the name in the rule, or delete it");
}

fn unmatched(tree: &Tree) -> Vec<String> {
    let mut names = BTreeSet::from([PURE]);
    names.extend(IMPORTS.iter().map(|(folder, _)| *folder));
    names.extend(CONFINED.iter().flat_map(|(_, folders)| *folders));
    for (folder, _) in tree.server() {
        names.remove(folder);
        names.remove(crate_of(folder));
    }
    let exists = |path: &str| tree.rust().any(|file| file.path.starts_with(path));
    names.extend(UNLIMITED.iter().chain(&[COMMANDS]).filter(|path| !exists(path)));
    names.iter().map(|name| format!("`{name}` matches no file")).collect()
}

fn imports(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    let has_rules = |folder: &str| folder.contains("::") && crate_of(folder) != "base";
    for (folder, file) in tree.server().filter(|(folder, _)| has_rules(folder)) {
        let Some((_, allowed)) = IMPORTS.iter().find(|(name, _)| *name == folder) else {
            found.push(format!("{}: `{folder}` is not in `IMPORTS`", file.path));
            continue;
        };
        for (number, line) in file.shipped() {
            // Former names of folders and `crate::{a, b}` are findings too, because they would hide an import.
            for named in file.folders_named_in(line) {
                let is_listed = |name: &str| allowed.contains(&name);
                let is_allowed = is_listed(&named) || is_listed(crate_of(&named));
                if named != folder && crate_of(&named) != "base" && !is_allowed {
                    found.push(format!("{}:{number}: `{folder}` imports `{named}`", file.path));
                }
            }
        }
    }
    found
}

#[test]
fn pure_folders_do_no_io() {
    let found = impure(Tree::of_the_project());
    assert_none(&found, "let the caller do it, and pass in time as ticks and data as events");
}

fn impure(tree: &Tree) -> Vec<String> {
    let pure = tree.server().filter(|(folder, _)| crate_of(folder) == PURE);
    pure.flat_map(|(_, file)| file.lines_with(IMPURE)).collect()
}

#[test]
fn backup_commands_neither_parse_nor_print() {
    let found = bound_to_the_process(Tree::of_the_project());
    assert_none(&found, "add a field to the request, or ask the `Host`");
}

fn bound_to_the_process(tree: &Tree) -> Vec<String> {
    let commands = tree.rust().filter(|file| file.path.starts_with(COMMANDS));
    commands.flat_map(|file| file.lines_with(OF_THE_PROCESS)).collect()
}

#[test]
fn crates_stay_in_their_folders() {
    let found = escaped(Tree::of_the_project());
    assert_none(
        &found,
        "use our own types, or move the code into the folder that may name the crate",
    );
}

fn escaped(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for (name, folders) in CONFINED {
        let path = format!("{name}::");
        let others = tree.server().filter(|(folder, _)| !folders.contains(folder));
        found.extend(others.flat_map(|(_, file)| file.lines_with(&[&path])));
    }
    found
}

/// A test that sleeps for a fixed time is slow or fails on a busy machine. A helper that polls sleeps in a loop.
#[test]
fn tests_neither_sleep_nor_are_ignored() {
    let found = idle_tests(Tree::of_the_project());
    assert_none(
        &found,
        "wait for the condition with `quorate_harness::wait`; skip with a printed reason",
    );
}

fn idle_tests(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for file in tree.rust() {
        // On tokio's paused clock, a sleep takes no real time.
        let has_line = |text: &str| file.tests().any(|(_, line)| line.contains(text));
        let is_paused = has_line("start_paused") && !has_line("test]");
        let mut loops: Vec<usize> = Vec::new();
        for (number, line) in file.tests() {
            let indent = line.len() - line.trim_start().len();
            loops.retain(|of_loop| indent > *of_loop);
            if ["loop", "while", "for"].iter().any(|word| has_word(line, word)) {
                loops.push(indent);
            }
            let sleeps = line.contains("sleep(") && !line.contains("fn ") && loops.is_empty();
            if sleeps && !is_paused || line.contains("#[ignore") {
                found.push(format!("{}:{number}: {}", file.path, line.trim()));
            }
        }
    }
    found
}

#[test]
fn files_functions_and_types_are_small() {
    let found = too_large(Tree::of_the_project());
    assert_none(&found, "find the second idea and give it a name of its own");
}

fn too_large(tree: &Tree) -> Vec<String> {
    let mut found = Vec::new();
    for file in tree.rust() {
        let is_limited = !UNLIMITED.iter().any(|path| file.path.starts_with(path));
        let mut lines: Vec<(usize, &str)> = file.shipped().filter(|_| is_limited).collect();
        if lines.is_empty() && file.path.starts_with("tests/") {
            lines.extend(file.tests());
        }
        if lines.len() > FILE_LINES_MAX {
            found.push(format!("{}: {} lines, at most {FILE_LINES_MAX}", file.path, lines.len()));
        }
        for item in declared(&lines) {
            let (count, max, what) = match item.keyword {
                "fn" if item.lines > FUNCTION_LINES_MAX => {
                    (item.lines, FUNCTION_LINES_MAX, "lines")
                }
                "fn" => (item.members, PARAMETERS_MAX, "parameters"),
                _ if file.path.starts_with(SCHEMAS) => continue,
                _ => (item.members, FIELDS_MAX, "fields"),
            };
            if count > max {
                let place = format!("{}:{}", file.path, item.line);
                found.push(format!("{place}: `{}` has {count} {what}, at most {max}", item.name));
            }
        }
    }
    found
}

/// A flag that is accepted and ignored misleads its user.
#[test]
fn every_setting_is_read() {
    const CONFIG: &str = "server/member/src/config/mod.rs";
    let tree = Tree::of_the_project();
    let config = tree.rust().find(|file| file.path == CONFIG).expect("the settings are there");
    let readers: String = tree
        .server()
        .filter(|(folder, _)| *folder != "member::config")
        .flat_map(|(_, file)| file.shipped())
        .map(|(_, line)| line)
        .collect();
    let unread: Vec<String> = config
        .shipped()
        .filter_map(|(number, line)| {
            let field = line.strip_prefix("    pub ").or(line.strip_prefix("    pub(crate) "))?;
            Some((number, field.split_once(": ")?.0))
        })
        .filter(|(_, name)| !name.contains(' ') && !has_word(&readers, &format!(".{name}")))
        .map(|(number, name)| format!("{CONFIG}:{number}: `{name}` is never read"))
        .collect();
    assert_none(&unread, "use the setting, or refuse its flag");
}

#[test]
fn every_file_says_what_it_holds() {
    let tree = Tree::of_the_project();
    let silent = tree.rust().filter(|file| !file.text.trim_start().starts_with("//!"));
    let found: Vec<String> = silent.map(|file| format!("{}:1: no `//!`", file.path)).collect();
    assert_none(&found, "open the file with a sentence that says what it holds");
}

#[test]
fn top_level_holds_only_listed_names() {
    let paths = tracked();
    let names: BTreeSet<&str> = paths.iter().filter_map(|path| path.split('/').next()).collect();
    let is_strange = |name: &&&str| !name.starts_with('.') && !TOP_LEVEL.contains(name);
    let found: Vec<String> = names.iter().filter(is_strange).map(|name| (*name).into()).collect();
    assert_none(&found, "move it into one of the crates or into `.ci/`");
    for name in TOP_LEVEL {
        assert!(names.contains(name), "`{name}` matches no file; delete it from `TOP_LEVEL`");
    }
}

#[test]
fn sentences_name_their_actor() {
    let tree = Tree::of_the_project();
    let found: Vec<String> = tree.files.iter().flat_map(prose::unclear).collect();
    if found.len() > UNCLEAR_SENTENCES_MAX {
        assert_none(
            &found,
            "begin with a verb or a named subject: the client, the leader, the flusher",
        );
    }
}

/// The rules find what they are for, and nothing else.
mod rules {
    use super::*;

    fn server(path: &str, text: &str) -> Tree {
        Tree { files: vec![File::new(format!("server/{path}"), text.to_owned())] }
    }

    #[test]
    fn imports_are_found_behind_crate_super_and_other_crates() {
        let text = "//! A file.\n\
                    use crate::api::Kv;\n\
                    use super::super::runtime;\n\
                    use super::storage;\n\
                    fn f() { quorate_logic::mvcc::ok(\"crate::api::x\") } // crate::peer::y\n\
                    use quorate_base::text;\n\
                    #[cfg(test)]\n\
                    mod tests {\n    use crate::api::Fake;\n}\n";
        let found = imports(&server("member/src/net/a.rs", text));
        let expected = [
            "server/member/src/net/a.rs:2: `member::net` imports `member::api`",
            "server/member/src/net/a.rs:3: `member::net` imports `member::runtime`",
            "server/member/src/net/a.rs:5: `member::net` imports `logic::mvcc`",
        ];
        assert_eq!(found, expected);
        assert_eq!(imports(&server("src/misc/a.rs", "//! A file.\n")).len(), 1);
        let text = "pub use crate::cli::B;\nuse quorate_member::{api, load};\n";
        assert_eq!(imports(&server("src/client/mod.rs", text)).len(), 2);
    }

    #[test]
    fn relative_paths_hide_no_import() {
        let count = |line| imports(&server("logic/src/lease/a.rs", line)).len();
        for line in ["use crate::mvcc::A;", "use super::super::mvcc::A;"] {
            assert_eq!(count(line), 0, "{line}");
        }
        for line in [
            "use crate::logic::mvcc::A;",
            "use crate::{mvcc, watch};",
            "use super::super::watch::A;",
            "use self::super::super::watch::A;",
        ] {
            assert_eq!(count(line), 1, "{line}");
        }
    }

    #[test]
    fn rule_of_a_moved_folder_is_found() {
        let finding = "`logic::mvcc` matches no file".to_owned();
        assert!(unmatched(&server("src/mvcc/a.rs", "")).contains(&finding));
        assert!(!unmatched(&server("logic/src/mvcc/a.rs", "")).contains(&finding));
    }

    #[test]
    fn impure_names_are_whole_words() {
        let text = "use std::time::Duration;\nlet rand_id = operand;\nuse std::time::Instant;\n";
        let found = impure(&server("logic/src/mvcc/a.rs", text));
        assert_eq!(found, ["server/logic/src/mvcc/a.rs:3: use std::time::Instant;"]);
        assert_eq!(impure(&server("storage/src/a.rs", text)).len(), 0);
        assert_eq!(
            escaped(&server("logic/src/mvcc/a.rs", "raft::a();\nnot_raft::b();\n")).len(),
            1
        );
    }

    #[test]
    fn commands_name_no_flag_parser_variable_or_output() {
        let count = |path, line| bound_to_the_process(&server(path, line)).len();
        for line in ["use clap::Arg;", "std::env::var_os(A);", "use std::{env, io};", "println!();"]
        {
            assert_eq!(count("backup/src/commands/retry/a.rs", line), 1, "{line}");
            assert_eq!(count("src/cli/snapshot/a.rs", line), 0, "{line}");
        }
        assert_eq!(count("backup/src/commands/a.rs", "host.say(envelope);"), 0);
    }

    #[test]
    fn sleep_is_allowed_in_a_loop_only() {
        let text = "#[cfg(test)]\nmod tests {\n    fn poll() {\n        loop {\n            sleep(d);\n\
                    \x20       }\n        sleep(d);\n    }\n    #[ignore = \"slow\"]\n    fn f() {}\n}\n";
        let found = idle_tests(&server("src/a.rs", text));
        assert_eq!(found, ["server/src/a.rs:7: sleep(d);", "server/src/a.rs:9: #[ignore = \"\"]"]);
    }

    #[test]
    fn sizes_count_code_only() {
        let function =
            |lines| format!("fn f() {{\n{}}}\n", "    x();\n    // no\n\n".repeat(lines));
        assert_eq!(too_large(&server("src/a.rs", &function(FUNCTION_LINES_MAX - 2))).len(), 0);
        assert_eq!(too_large(&server("src/a.rs", &function(FUNCTION_LINES_MAX - 1))).len(), 1);
        let fields = |count| format!("struct A<T> {{\n{}}}\n", "    a: B<C, D>,\n".repeat(count));
        assert_eq!(too_large(&server("src/a.rs", &fields(FIELDS_MAX))).len(), 0);
        assert_eq!(too_large(&server("src/a.rs", &fields(FIELDS_MAX + 1))).len(), 1);
        let parameters =
            "    fn f(&self, a: A<B, C>, b: fn(A, A) -> B, c: (A, B), d: D, e: E) {}\n";
        assert_eq!(too_large(&server("src/a.rs", parameters)).len(), 0);
        assert_eq!(too_large(&server("src/a.rs", &parameters.replace("&self", "z: Z"))).len(), 1);
    }
}

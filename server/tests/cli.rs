//! The output and the exit codes of the program, run by hand.

use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Output};

fn quorate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .env_clear()
        .output()
        .expect("the program is built with its tests")
}

#[test]
fn help_and_version_go_to_stdout() {
    let cases =
        [("--version", "etcd Version: 3.7.3\n"), ("--help", "Options:"), ("-h", "Options:")];
    for (arg, expected) in cases {
        let output = quorate(&[arg]);
        assert_eq!(output.status.code(), Some(0), "{arg}");
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(expected), "{arg}: {text}");
        assert!(output.stderr.is_empty(), "{arg}");
    }
}

#[test]
fn invalid_flags_are_explained_on_stderr() {
    // The exit codes are etcd's.
    let cases: [(&[&str], i32, &str); 3] = [
        (&["--dat-dir=x"], 2, "a similar argument exists: '--data-dir'"),
        (&["-max-wals", "3.5"], 2, "invalid value '3.5' for '--max-wals <NUMBER>'"),
        (&["--election-timeout=300"], 1, "error: --election-timeout must be at least 5 times"),
    ];
    for (args, code, expected) in cases {
        let output = quorate(args);
        assert_eq!(output.status.code(), Some(code), "{args:?}");
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(text.contains(expected), "{args:?}: {text}");
        assert!(output.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn first_argument_may_name_an_etcd_binary() {
    let cases = [
        (["/usr/local/bin/etcd", "--version"], "etcd Version: "),
        (["etcd", "--version"], "etcd Version: "),
        (["etcdctl", "version"], "etcdctl version: "),
        (["/usr/local/bin/etcdutl", "version"], "etcdutl version: "),
        (["--data-dir=/usr/local/bin/etcdctl", "--version"], "etcd Version: "),
    ];
    for (args, expected) in cases {
        let output = quorate(&args);
        assert!(output.stdout.starts_with(expected.as_bytes()), "{args:?}: {output:?}");
    }
}

#[test]
fn only_the_journal_gets_priorities() {
    let journal = tempfile::NamedTempFile::new().unwrap();
    let stat = journal.as_file().metadata().unwrap();
    // The member warns of the first flag, and fails on the second.
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["--enable-pprof", "--data-dir=/dev/null", "--log-outputs=systemd/journal,stdout"])
        .env_clear()
        .env("JOURNAL_STREAM", format!("{}:{}", stat.dev(), stat.ino()))
        .stderr(journal.reopen().unwrap())
        .output()
        .unwrap();
    let plain = String::from_utf8(output.stdout).unwrap();
    let prefixed = std::fs::read_to_string(journal.path()).unwrap();
    for (level, priority) in [("WARN", 4), ("ERROR", 3)] {
        let line = plain.lines().find(|line| line.contains(level)).expect(level);
        assert!(line.starts_with('{'), "{plain}");
        assert!(prefixed.contains(&format!("<{priority}>{line}\n")), "{prefixed}");
    }
}

#[test]
fn manual_lists_every_exit_code() {
    let manual = include_str!("../../docs/troubleshooting.md");
    let own = include_str!("../storage/src/data_dir/error.rs").lines();
    let shared = include_str!("../../proto/src/member_exit.rs").lines();
    let lines = own.filter(|line| !line.contains("member_exit::")).chain(shared);
    let constants = lines.filter_map(|line| Some(line.split_once(" const ")?.1));
    let codes: Vec<&str> =
        constants.filter_map(|line| Some(line.split_once(": u8 = ")?.1)).collect();
    assert!(codes.len() > 10, "{codes:?}");
    for code in codes.iter().map(|code| code.trim_end_matches(';')) {
        assert!(
            manual.contains(&format!("\n| {code} | ")),
            "{code} is not in docs/troubleshooting.md"
        );
    }
}

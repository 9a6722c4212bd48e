//! The help, the version and the hints of the whole program.

use super::*;

fn parse(line: &str) -> Result<ArgMatches, clap::Error> {
    parse_args(["quorate"].into_iter().chain(line.split_whitespace()).map(Into::into))
}

/// The attributes `requires` and `conflicts_with` name fields in strings, which only clap can check.
#[test]
fn attributes_name_only_flags_that_exist() {
    command().debug_assert();
}

#[test]
fn command_line_mistakes_are_explained() {
    for (line, expected) in [
        ("--data-dirr x", "a similar argument exists: '--data-dir'"),
        ("--name", "a value is required for '--name <TEXT>'"),
        ("--name --client-cert-auth", "a value is required for '--name <TEXT>'"),
        ("extra", "unrecognized subcommand 'extra'"),
        ("start", "`quorate` without a subcommand starts a member"),
        ("get", "clients use `quorate ctl get`"),
        ("--port 6380", "a similar argument exists: '--listen-client-urls'"),
        ("--pre-vote false", "the subcommand 'false' cannot be used with '--pre-vote"),
        ("--pre-vote=maybe", "expected true or false"),
        ("--quota-backend-bytes 8X", "expected a size like"),
        ("--max-wals=-1", "expected a whole number, 0 or more"),
        ("--grpc-keepalive-interval 5", "expected a duration like 500ms, 5s or 1m30s"),
        ("--initial-cluster-state foo", "expected new,existing"),
        ("--listen-client-urls localhost", "has no scheme"),
    ] {
        let error = parse(line).expect_err(line);
        assert!(error.to_string().contains(expected), "{line}: {error}");
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn version_begins_with_the_lines_of_etcd() {
    let text = parse("--version").unwrap_err().to_string();
    for word in ["version", "-v"] {
        assert_eq!(parse(word).unwrap_err().to_string(), text);
    }
    let starts = ["etcd Version: 3.7.3", "Git SHA: ", "Go Version: ", "Go OS/Arch: ", "quorate "];
    assert_eq!(text.lines().count(), starts.len(), "{text}");
    assert!(text.lines().zip(starts).all(|(line, start)| line.starts_with(start)), "{text}");
}

#[test]
fn help_shows_working_flags_first_and_names_all() {
    let help = parse("--help").unwrap_err().to_string();
    assert_eq!(parse("help").unwrap_err().to_string(), help);
    let of_save = parse("help snapshot save").unwrap_err().to_string();
    assert!(of_save.contains("quorate snapshot save"), "{of_save}");
    assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    let (works, rest) = help.split_once("Options of etcd without effect").unwrap();
    for flag in config::member_args() {
        let name = flag.get_id().as_str();
        let is_named = match flag.is_hide_set() {
            true => rest.contains(name),
            false => works.contains(&format!("--{name}")),
        };
        assert!(is_named, "--{name}: {help}");
    }
}

#[test]
fn flag_with_a_wrong_prefix_suggests_the_real_flag() {
    let error = |line: &str| parse(line).expect_err(line).to_string();
    for flag in config::member_args() {
        let name = flag.get_id().as_str();
        let Some(bare) = name.strip_prefix("quorate-") else { continue };
        assert!(error(&format!("--{bare}")).contains(&format!("exists: '--{name}'")), "{bare}");
    }
    assert!(error("--compression").contains("exists: '--quorate-compress'"));
    assert!(error("--quorate-join=http://a:1").contains("exists: '--join'"));
    for command in ["snapshot restore a.db", "snapshot resume a", "migrate"] {
        let text = error(&format!("{command} --compress"));
        assert!(
            text.contains("exists: '--quorate-compress'") && !text.contains("--cors"),
            "{text}"
        );
    }
    assert!(!error("snapshot save a.db --compress").contains("--quorate-compress"));
}

#[test]
fn forbidden_data_directory_points_to_chown() {
    let error = quorate_storage::data_dir::DataDirError::Forbidden {
        path: "/data/member/wal".into(),
        above: "/data/member".into(),
    };
    assert!(error.to_string().contains("`chown -R`"), "{error}");
}

//! `quorate snapshot history`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorate_harness::blocking::{COMMAND_DEADLINE, succeed};
use quorate_harness::process::run_to_end;
use quorate_proto::etcdserverpb::PutRequest;
use serde_json::{Value, json};

use super::corrupt;
use super::fixture::{Fixture, assert_fails};
use crate::{Outcome, quorate};

const VALUE: &str = "classified";

fn numbers(listed: &[Value]) -> Vec<i64> {
    listed.iter().filter_map(|it| it["revision"].as_i64()).collect()
}

#[test]
fn filters_find_the_large_deletion() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let first = it.put_archived("a/1")?;
    let second = it.put_archived("a/2")?;
    let other = it.put_archived("b/1")?;
    it.ctl("del a/ --prefix")?;
    it.ctl("del b/1")?;
    let last = it.put_archived("b/2")?;
    archiver.stop()?;
    let mistake = other + 1;

    let select = |flags: &[&str]| it.history(flags).map(|listed| numbers(&listed));
    assert_eq!(select(&[])?, Vec::from_iter(first..=last));
    assert_eq!(select(&["--prefix=a/"])?, [first, second, mistake]);
    assert_eq!(select(&["--prefix=b/", "--min-deletes=1"])?, [mistake + 1]);
    assert_eq!(select(&["--prefix=c/"])?, [0; 0]);
    let [found] = &it.history(&["--min-deletes=2"])?[..] else { panic!("not one deletion") };
    assert_eq!([&found["revision"], &found["puts"], &found["deletes"]], [mistake, 0, 2]);

    let all = it.history(&[])?;
    let time = |position: usize| all[position]["time"].as_str().unwrap_or_default();
    assert_eq!(select(&["--from", time(1), "--to", time(2)])?, [second, other]);
    assert_eq!(select(&["--to", time(0)])?, [first]);
    let mut swapped = it.command(&["history", &it.archive, "--from", time(2), "--to", time(1)]);
    assert_fails(&mut swapped, &["--from is after --to"])?;
    assert_fails(&mut it.command(&["history", &it.archive, "--timeline=1"]), &["no timeline"])
}

#[test]
fn values_need_asking_and_keys_are_escaped() -> Outcome {
    const KEY: &[u8] = b"\xff\x1b[2J\n";
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let put = PutRequest { key: KEY.into(), value: VALUE.into(), ..PutRequest::default() };
    it.client.runtime.block_on(it.client.kv().put(put))?;
    it.put_archived("other")?;
    archiver.stop()?;
    let list = |flags: &[&str]| -> Result<String> {
        let mut command = it.command(&["history", &it.archive, "--prefix"]);
        succeed(command.arg(OsStr::from_bytes(&KEY[..1])).args(flags))
    };

    let encoded = BASE64_STANDARD.encode(VALUE);
    for flags in [&[][..], &["--keys"], &["-w", "json"], &["--keys", "-w", "json"]] {
        let output = list(flags)?;
        assert!(
            ![VALUE, &encoded, "\x1b", "other"].iter().any(|it| output.contains(it)),
            "{output}"
        );
    }
    assert!(list(&[])?.ends_with("  \\xff\\x1b[2J\\n\n"));
    assert!(list(&["--values"])?.ends_with(&format!("put \\xff\\x1b[2J\\n = {VALUE}\n")));
    assert!(list(&["--yaml"])?.ends_with(&format!("put \"\\xff\\x1b[2J\\n\" = {VALUE}\n")));
    let changes = json!([{"type": "PUT", "key": BASE64_STANDARD.encode(KEY), "value": encoded}]);
    assert_eq!(it.history(&["--values"])?[0]["changes"], changes);
    Ok(())
}

#[test]
fn yaml_hides_the_data_of_secrets() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "data": {"a": "aHVzaA=="}});
    it.put("/registry/secrets/shop/db", secret.to_string())?;
    it.put_archived("other")?;
    archiver.stop()?;
    for (flags, is_shown) in [(&["--yaml"][..], false), (&["--yaml", "--show-secrets"], true)] {
        let output = succeed(it.command(&["history", &it.archive, "--from", "-1h"]).args(flags))?;
        assert!(
            output.contains("\n    kind: Secret\n") && output.contains("put other = "),
            "{output}"
        );
        assert_eq!(output.contains("aHVzaA=="), is_shown, "{output}");
    }
    Ok(())
}

#[test]
fn corrupt_chunk_leaves_a_named_hole() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    let before = it.put_archived("a")?;
    let lost = it.put_archived("b")?;
    let after = it.put_archived("c")?;
    archiver.stop()?;
    corrupt(&it.chunks_with(lost)?.pop().context("no chunk")?)?;

    let ended =
        run_to_end(&mut it.command(&["history", &it.archive, "-w", "json"]), COMMAND_DEADLINE)?;
    assert_eq!(ended.code, Some(1));
    let (listed, warning) = ended.text.split_once("warning:").context("no warning")?;
    assert!(warning.contains(&format!("revisions {lost} to {lost} ")), "{warning}");
    let listed: Value = serde_json::from_str(listed)?;
    assert_eq!(numbers(listed["revisions"].as_array().context("no list")?), [before, after]);
    Ok(())
}

//! `etcdctl` works on `quorate` as on etcd: the same commands print the same.

use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::process::{locate, run_to_end};

use super::{Outcome, on_both};

const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

struct Etcdctl<'a> {
    path: &'a Path,
    url: String,
}

impl Etcdctl<'_> {
    /// Returns what a command printed. Fails if the exit code is not 0.
    fn run(&self, words: &[&str]) -> anyhow::Result<String> {
        self.run_with(words, "")
    }

    fn run_with(&self, words: &[&str], input: &str) -> anyhow::Result<String> {
        let mut file = tempfile::tempfile()?;
        file.write_all(input.as_bytes())?;
        file.rewind()?;
        let mut command = Command::new(self.path);
        command.arg(format!("--endpoints={}", self.url)).args(words).stdin(file);
        let ended = run_to_end(&mut command, COMMAND_DEADLINE)?;
        ensure!(ended.code == Some(0), "etcdctl {words:?} failed: {}", ended.text);
        Ok(ended.text)
    }
}

fn with_etcdctl(check: impl Fn(&Etcdctl<'_>) -> Outcome) -> Outcome {
    let path = locate::required("etcdctl")?;
    on_both(&[], |server| check(&Etcdctl { path: &path, url: server.url() }))
}

#[test]
fn etcdctl_reads_writes_and_compacts() -> Outcome {
    with_etcdctl(|etcdctl| {
        let ctl = |words: &[&str]| etcdctl.run(words);
        assert_eq!(ctl(&["put", "a", "1"])?, "OK\n");
        assert_eq!(ctl(&["put", "a", "2", "--prev-kv"])?, "OK\na\n1\n");
        assert_eq!(ctl(&["put", "b", "3"])?, "OK\n");
        assert_eq!(ctl(&["get", "", "--prefix"])?, "a\n2\nb\n3\n");
        assert_eq!(ctl(&["get", "a", "--rev=2", "--print-value-only"])?, "1\n");
        let swap = "mod(\"a\") = \"3\"\n\nput a swapped\nget b\n\nget a\n\n";
        assert_eq!(etcdctl.run_with(&["txn"], swap)?, "SUCCESS\n\nOK\n\nb\n3\n");
        assert_eq!(ctl(&["del", "b"])?, "1\n");
        assert_eq!(ctl(&["compaction", "4", "--physical"])?, "compacted revision 4\n");
        let compacted = ctl(&["get", "a", "--rev=2"]).expect_err("the revision is compacted");
        let reason = "required revision has been compacted";
        assert!(compacted.to_string().contains(reason), "{compacted}");
        let status = ctl(&["endpoint", "status", "-w", "json"])?;
        let expected = ["\"version\":\"3.7.3\"", "\"revision\":6"];
        assert!(expected.iter().all(|field| status.contains(field)), "{status}");
        let hash = ctl(&["endpoint", "hashkv", "-w", "json"])?;
        assert!(hash.contains("\"compact_revision\":4"), "{hash}");
        Ok(())
    })
}

#[test]
fn etcdctl_grants_renews_and_revokes() -> Outcome {
    with_etcdctl(|etcdctl| {
        let ctl = |words: &[&str]| etcdctl.run(words);
        let granted = ctl(&["lease", "grant", "600"])?;
        let id = granted.split_whitespace().nth(1).context("an ID")?.to_owned();
        assert_eq!(granted, format!("lease {id} granted with TTL(600s)\n"));
        assert_eq!(ctl(&["put", "k", "v", &format!("--lease={id}")])?, "OK\n");
        let left = ctl(&["lease", "timetolive", &id, "--keys"])?;
        let begins = format!("lease {id} granted with TTL(600s), remaining(");
        assert!(left.starts_with(&begins) && left.ends_with("attached keys([k])\n"), "{left}");
        let renewed = ctl(&["lease", "keep-alive", "--once", &id])?;
        assert_eq!(renewed, format!("lease {id} keepalived with TTL(600)\n"));
        assert_eq!(ctl(&["lease", "list"])?, format!("found 1 leases\n{id}\n"));
        assert_eq!(ctl(&["lease", "revoke", &id])?, format!("lease {id} revoked\n"));
        assert_eq!(ctl(&["get", "k"])?, "");
        assert_eq!(ctl(&["lease", "timetolive", &id])?, format!("lease {id} already expired\n"));
        let gone = ctl(&["lease", "keep-alive", "--once", &id]).expect_err("the lease is revoked");
        assert!(gone.to_string().contains("etcdserver: requested lease not found"), "{gone}");
        Ok(())
    })
}

//! `quorate ctl` beside the real `etcdctl` on the same server: standard output and exit code are equal.

use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::process::{START_DEADLINE, Server, locate};
use quorate_harness::tool::{Ended, Tool};
use quorate_harness::wait::poll;

use super::{Outcome, etcd, on_both, quorate};

/// Replaces numbers, IDs and durations, which differ between two runs of a command that writes.
fn masked(text: &str) -> String {
    let mut masked = String::new();
    let is_part = |c: char| c.is_alphanumeric() || c == '.';
    for piece in text.split_inclusive(|c| !is_part(c)) {
        let word = piece.trim_end_matches(|c| !is_part(c));
        let is_number = word.starts_with(|c: char| c.is_ascii_digit())
            // An ID has up to 16 digits, fewer if it begins with zeros.
            || (word.len() >= 12 && word.chars().all(|c| c.is_ascii_hexdigit()));
        masked.push_str(if is_number { "#" } else { word });
        masked.push_str(&piece[word.len()..]);
    }
    masked
}

/// Calls `check` with `etcdctl` and then with `quorate ctl`, on each server.
fn with_tools(check: impl Fn(&[Tool; 2]) -> Outcome) -> Outcome {
    on_both(&[], |server| check(&tools(server)?))
}

/// Returns `etcdctl` and `quorate ctl` for a server.
pub(super) fn tools(server: &Server) -> anyhow::Result<[Tool; 2]> {
    let etcdctl = locate::required("etcdctl")?;
    // The name of the program makes it the client.
    let ours = server.folder().join("etcdctl");
    symlink(quorate().path, &ours)?;
    Ok([etcdctl, ours].map(|path| Tool { path, endpoints: server.url() }))
}

/// Runs each line with both tools. `=` expects equal output, `~` equal output apart from numbers.
fn assert_same(tools: &[Tool; 2], script: &str) -> Outcome {
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (kind, words) = line.split_once(' ').context("a line has a kind")?;
        let words: Vec<&str> = words.split_whitespace().collect();
        let [theirs, ours] = [tools[0].run(&words, "")?, tools[1].run(&words, "")?];
        assert_ended_same(line, &theirs, &ours, kind == "=");
    }
    Ok(())
}

fn assert_ended_same(command: &str, theirs: &Ended, ours: &Ended, is_exact: bool) {
    let out = |ended: &Ended| if is_exact { ended.out.clone() } else { masked(&ended.out) };
    assert_eq!(out(theirs), out(ours), "{command}: {theirs:?} {ours:?}");
    assert_eq!(theirs.code, ours.code, "{command}: {theirs:?} {ours:?}");
    // The reason of the server is part of our own text.
    let reason = theirs.errors.lines().find_map(|line| line.strip_prefix("Error: etcdserver: "));
    assert!(ours.errors.contains(reason.unwrap_or_default()), "{command}: {theirs:?} {ours:?}");
    assert_eq!(theirs.code == Some(0), ours.errors.is_empty(), "{command}: {ours:?}");
}

#[test]
fn endpoint_without_a_host_is_local() -> Outcome {
    let server = Server::start(&quorate())?;
    let mut tools = tools(&server)?;
    for scheme in ["", "http://"] {
        for tool in &mut tools {
            tool.endpoints = server.url().replace("http://127.0.0.1", scheme);
        }
        assert_same(&tools, "= put a 1")?;
        assert_eq!(tools[1].run(&["get", "a"], "")?.out, "a\n1\n");
    }
    Ok(())
}

#[test]
fn ctl_reads_and_writes_as_etcdctl() -> Outcome {
    with_tools(|tools| {
        let odd = "x<y>&\"\u{e9}\n\u{200b}\u{1}";
        tools[0].run(&["put", "odd"], odd)?;
        assert_eq!(tools[1].run(&["get", "odd"], "")?.out, format!("odd\n{odd}\n"));
        tools[1].run(&["put", "odd"], odd)?;
        assert_same(
            tools,
            "~ put a 1
             ~ put a 1 --prev-kv
             ~ put a 1 --prev-kv -w json
             ~ put a 1 --prev-kv -w fields
             ~ put b --ignore-value
             ~ put a --ignore-value
             = put a x --lease=zz
             = put a x --lease=1234
             = put a
             = put
             = put a 5 -w table
             ~ put b -- -dash
             = get odd
             = get odd --dial-timeout=0
             = get odd --hex
             = get odd -w json
             = get odd -w fields
             = get odd -w fields --hex
             = get a z
             = get a z --limit=1 -w json
             = get a --prefix --keys-only
             = get a --from-key --order=descend --sort-by=modify
             = get a --from-key --count-only -w fields
             = get a --count-only
             = get a --print-value-only
             = get a --print-value-only -w json
             = get a --rev=3 -w json
             = get a --rev=1000
             = get a --consistency=s --stream -w json
             = get a --consistency=x
             = get a --min-mod-rev=3 --max-mod-rev=2
             = get a --sort-by=x
             = get a --unknown
             = get a z --limit 0x1 --rev=0_3 -wjson --keys-only=T
             = --limit 1 --hex get a z -w=fields
             = --keys-only=true -w json ge a
             = get a --hex=x
             = get a --prefix --from-key
             = get nothing -w json
             = get a -w bad
             = get a --endpoints=127.0.0.1:1
             = get
             = unknown
             ~ del nothing -w json
             ~ del nothing -w fields
             = del a b c
             = version",
        )?;
        for (tool, revision) in tools.iter().zip(["3", "4"]) {
            let compacted = tool.run(&["compaction", revision], "")?;
            assert_eq!(compacted.out, format!("compacted revision {revision}\n"));
            tool.run(&["put", "d/1", "x"], "")?;
            tool.run(&["put", "d/2", "y"], "")?;
            let deleted = tool.run(&["del", "--prefix", "d/", "--prev-kv"], "")?;
            assert_eq!((deleted.code, &*deleted.out), (Some(0), "2\nd/1\nx\nd/2\ny\n"));
        }
        assert_same(
            tools,
            "= compaction 3
             = compaction 1000
             = compaction x
             = compaction
             = get a --rev=2",
        )
    })
}

#[test]
fn ctl_runs_transactions_as_etcdctl() -> Outcome {
    with_tools(|tools| {
        let all =
            "\n\nput k \"a b\"\nput k2 'c d' --prev-kv\nget k --limit=1\nget none\ndel none\n\n\n";
        let failed = "val(\"k\") = \"other\"\n\nput k 1\n\nget k\ndel k2 --prev-kv\n\n";
        let inputs = [
            all,
            failed,
            &all[1..],
            "mod(\"k\") > \"0\"\ncreate(\"x\") = \"0\"\nver(\"x\") < \"1\"\n\n\n\n",
            "\n\n\n",
            "\nput k 1\nput k 2\n\n\n",
            "\nput k 1\n",
            "foo\n",
            "mod(\"k\") = 3\n\n\n\n",
            "what(\"k\") = \"3\"\n\n\n\n",
            "mod(\"k\") = \"x\"\n\n\n\n",
            "\nmove k\n\n\n",
            "",
        ];
        for flags in
            [&["txn"][..], &["txn", "-i"], &["txn", "-w", "json"], &["txn", "-w", "fields"]]
        {
            for input in inputs {
                let run = |tool: &Tool| {
                    tool.run(&["put", "k", "a b"], "")?;
                    tool.run(&["put", "k2", "c d"], "")?;
                    tool.run(flags, input)
                };
                let [theirs, ours] = [run(&tools[0])?, run(&tools[1])?];
                assert_ended_same(&format!("{flags:?} {input:?}"), &theirs, &ours, false);
            }
        }
        Ok(())
    })
}

#[test]
fn ctl_watches_and_locks_as_etcdctl() -> Outcome {
    with_tools(|tools| {
        tools[0].run(&["put", "w", "1"], "")?;
        tools[0].run(&["put", "w", "2"], "")?;
        tools[0].run(&["del", "w"], "")?;
        let cases: [(&[&str], &str); 3] = [
            (&[], "DELETE\nw\n\n"),
            (&["--prev-kv"], "DELETE\nw\n2\nw\n\n"),
            (&["-w", "json", "--prev-kv"], "}\n"),
        ];
        for (flags, last) in cases {
            let watch = [&["watch", "w", "--rev=2"], flags].concat();
            let [theirs, ours] = [0, 1].map(|tool| tools[tool].run_until(&watch, "", last));
            let (theirs, ours) = (theirs?, ours?);
            assert_eq!((&theirs.out, theirs.code), (&ours.out, ours.code), "{watch:?}");
        }
        let input = "watch none\nprogress\n";
        let ended = tools.each_ref().map(|tool| tool.run_until(&["watch", "-i"], input, "\n"));
        let [theirs, ours] = ended;
        assert_eq!(theirs?.out, ours?.out);
        assert_same(
            tools,
            "= watch w --rev=2 -- false
             = watch w --rev=2 -- printenv ETCD_WATCH_REVISION ETCD_WATCH_KEY ETCD_WATCH_VALUE ETCD_WATCH_EVENT_TYPE none
             = watch
             = watch a b --prefix
             = lock l echo held
             = lock l false
             = lock l /nowhere
             = lock
             ~ lock l printenv ETCD_LOCK_REV
             = elect
             = elect e
             = elect e x -l",
        )?;
        for hold in [["lock", "l", "--ttl=7"], ["elect", "e", "me"]] {
            let name = format!("{}/", hold[1]);
            let [theirs, ours] = [0, 1].map(|tool| tools[tool].run_until(&hold, "", &name));
            assert_ended_same(&format!("{hold:?}"), &theirs?, &ours?, false);
        }
        tools[0].run(&["compaction", "4"], "")?;
        assert_same(tools, "= watch w --rev=2\n= watch w --rev=2 -w json")
    })
}

#[test]
fn ctl_handles_leases_as_etcdctl() -> Outcome {
    with_tools(|tools| {
        assert_same(
            tools,
            "= lease list
             = lease list -w json
             ~ lease grant 600
             ~ lease grant 600 -w json
             ~ lease grant 600 -w fields --hex
             = lease grant x
             = lease grant
             = lease timetolive 1234
             = lease timetolive 1234 -w json
             = lease timetolive zz
             = lease keep-alive 1234
             = lease keep-alive 1234 --once
             = lease revoke 1234
             = lease revoke",
        )?;
        let transcript = |tool: &Tool| -> anyhow::Result<String> {
            let granted = tool.run(&["lease", "grant", "600"], "")?.out;
            let id = granted.split_whitespace().nth(1).context("an ID")?;
            let lease = format!("--lease={id}");
            let mut all = String::new();
            for words in [
                &["put", "k1", "v", &lease][..], // etcd returns several keys in any order.
                &["get", "k1", "-w", "fields", "--hex"],
                &["lease", "timetolive", id],
                &["lease", "timetolive", id, "--keys"],
                &["lease", "timetolive", id, "--keys", "-w", "json"],
                &["lease", "timetolive", id, "--keys", "-w", "fields"],
                &["lease", "keep-alive", "--once", id],
                &["lease", "keep-alive", "--once", id, "-w", "json"],
                &["lease", "revoke", id],
                &["get", "k1"],
            ] {
                let ended = tool.run(words, "")?;
                ensure!(ended.code == Some(0), "{words:?}: {ended:?}");
                all.push_str(&masked(&ended.out));
            }
            Ok(all)
        };
        assert_eq!(transcript(&tools[0])?, transcript(&tools[1])?);
        Ok(())
    })
}

#[test]
fn ctl_maintains_members_as_etcdctl() -> Outcome {
    with_tools(|tools| {
        // etcd sets the version of its storage some time after its start, which may be between two commands.
        let status = || tools[0].run(&["endpoint", "status", "-w", "json"], "");
        let is_in_time = poll(START_DEADLINE, Duration::from_millis(50), || {
            Ok(status()?.out.contains(super::STORAGE_VERSION))
        })?;
        ensure!(is_in_time, "the server has not upgraded its storage");
        let list = tools[0].run(&["member", "list"], "")?.out;
        let id = list.split(',').next().context("an ID")?;
        let script = "= member list
             = member list -w json
             = member list -w json --hex
             = member list -w fields --hex
             = member list -w table --consistency=s
             = member add
             = member add x
             = member add x http://a
             = member remove zz
             = member remove 1234
             = member update ID --peer-urls=
             = member promote ID
             = move-leader ID
             = move-leader ID -w json
             = move-leader 1234
             = move-leader
             ~ endpoint status
             ~ endpoint status -w json
             ~ endpoint status -w fields --hex
             ~ endpoint status -w table --cluster
             ~ endpoint health
             ~ endpoint health -w json
             ~ endpoint health -w fields
             = endpoint hashkv
             = endpoint hashkv -w json
             = endpoint hashkv -w table
             = endpoint hashkv -w fields --cluster
             = alarm list
             = alarm list -w json
             = alarm list -w fields
             = alarm list x
             = alarm disarm
             ~ defrag
             ~ defrag --cluster
             = check perf --load=x
             = snapshot save
             = snapshot save /nowhere/x";
        assert_same(tools, &script.replace("ID", id))?;
        for tool in tools {
            let file = tempfile::NamedTempFile::new()?;
            let path = file.path().to_str().context("the path is text")?;
            let saved = tool.run(&["snapshot", "save", path], "")?;
            assert_eq!(saved.out, format!("Snapshot saved at {path}\nServer version 3.7.0\n"));
            ensure!(file.path().metadata()?.len() > 0, "the snapshot is empty");
        }
        Ok(())
    })
}

/// Commands with their input after `<`. A comma stands for a line break, and `''` for an empty argument.
const USERS: &str = "auth status
    auth enable
    put a 1 --user=any:thing
    user list -w json
    role list -w fields
    user add root < pw,pw,
    user add amy:p:w -w json
    user add b:c --new-user-password=pw -w fields
    user add cert --no-password
    user add dan --interactive=false < pw,
    user add dan:pw
    user add eve < pw,other,
    user add eve < ,
    user add :pw
    user add
    role add r
    role add r
    role add a b
    role grant-permission r read a
    role grant-permission r WRITE b d -w json
    role grant-permission r readwrite p/ --prefix -w fields
    role grant-permission r read x --from-key
    role grant-permission r write '' --prefix
    role grant-permission r read '' z
    role grant-permission r read b a
    role grant-permission r all a
    role grant-permission r read a b --prefix
    role grant-permission r read a --prefix --from-key
    role grant-permission r read
    role get r
    role get r -w json
    role get r -w fields
    role get r -w table
    role revoke-permission r '' --prefix
    role revoke-permission r b d
    role revoke-permission r a
    role revoke-permission r a
    role revoke-permission r
    user grant-role amy r
    user grant-role amy
    user get amy
    user get dan
    user get amy -w json
    user get amy -w fields
    user get amy --detail
    user get none
    user list
    user list -w json
    user list -w fields
    auth enable
    auth status -w json
    auth status -w fields
    auth status x
    get p/1
    put p/1 v --user=amy:p:w
    put q v --user=amy --password=p:w
    get p/1 --user=amy < p:w,
    get p/1 --user=amy:wrong
    get p/1 --user=b:c --password=pw
    get p/1 --auth-jwt-token=wrong
    get p/1 --cacert=
    watch q --user=amy:p:w
    watch p/1 --rev=1 --user=amy:p:w -- false
    lock p/l echo held --user=amy:p:w
    user passwd dan --user=root < new,new,pw,
    user get dan --user=dan:new
    role get root --user=root:pw
    role list --user=root:pw
    role list -w json --user=root:pw
    role list -w fields --user=root:pw
    user revoke-role amy r --user=root:pw
    role delete r --user=root:pw
    user delete amy --user=root:pw
    auth disable --user=dan:new
    auth disable --user=root:pw";

/// Each tool gets a server of its own, because most commands succeed only once.
#[test]
fn ctl_manages_users_as_etcdctl() -> Outcome {
    let flags = ["--bcrypt-cost=4"];
    let run = |tool: &Tool, line: &str| {
        let (words, input) = line.split_once(" < ").unwrap_or((line, ""));
        let words: Vec<&str> =
            words.split_whitespace().map(|word| word.trim_matches('\'')).collect();
        tool.run(&words, &input.replace(',', "\n"))
    };
    let reference = Server::start(&etcd()?.with(&flags))?;
    let [etcdctl, _] = tools(&reference)?;
    let expected = USERS.lines().map(|line| run(&etcdctl, line)).collect::<Result<Vec<_>, _>>()?;
    on_both(&flags, |server| {
        let [_, ours] = tools(server)?;
        for (line, theirs) in USERS.lines().zip(&expected) {
            assert_ended_same(line, theirs, &run(&ours, line)?, !line.contains(" -w "));
        }
        Ok(())
    })
}

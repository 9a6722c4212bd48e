//! The deleted keys in the console's view `keys`, on Quorate and on etcd. The tests run the commands that it offers.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::ensure;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_proto::etcdserverpb as pb;

use super::keys::{between, encode, put_all};
use super::{Console, command};
use crate::{Outcome, on_both, quorate};

/// A server with its console.
struct Store {
    url: String,
    client: Client,
    login: Login,
    console: Console,
}

impl Store {
    fn of(server: &Server) -> anyhow::Result<Self> {
        let url = server.url();
        Ok(Self {
            client: Client::open(&url)?,
            login: Login::anonymous(&url)?,
            console: Console::start(&mut command(&url))?,
            url,
        })
    }

    fn put_numbered(&self, prefix: &str, count: usize) -> Outcome {
        let keys = (0..count).map(|number| format!("{prefix}{number:05}").into_bytes());
        put_all(&self.login, &keys.collect(), 100)
    }

    fn delete_range(&self, key: &[u8], range_end: &[u8]) -> Outcome {
        let delete = pb::DeleteRangeRequest {
            key: key.to_vec().into(),
            range_end: range_end.to_vec().into(),
            prev_kv: false,
        };
        self.login.send("KV/DeleteRange", delete)
    }

    fn put_leased(&self, key: &str, lease: i64) -> Outcome {
        let put = pb::PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        self.login.send("KV/Put", put)
    }

    fn contents(&self) -> anyhow::Result<Vec<(bytes::Bytes, bytes::Bytes)>> {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let found: pb::RangeResponse = self.login.call("KV/Range", all)?;
        let pair = |encoded: &bytes::Bytes| {
            let kv = <quorate_proto::mvccpb::KeyValue as prost::Message>::decode(encoded.clone())?;
            Ok((kv.key, kv.value))
        };
        found.kvs.iter().map(pair).collect()
    }

    /// Returns the commands of a page, once that page has all `texts`.
    fn commands(&self, route: &str, texts: &[&str]) -> anyhow::Result<Vec<String>> {
        let page = self.console.address.wait_for(route, texts)?;
        let commands = between(&page, "aria-label=\"Command\">", "<");
        Ok(commands.iter().map(|command| command.replace("&#39;", "'")).collect())
    }

    fn run_with_yes(&self, command: &str) -> Outcome {
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("quorate() {{ \"$0\" \"$@\"; }}\n{command} --yes")]);
        succeed(shell.arg(quorate().path).env("ETCDCTL_ENDPOINTS", &self.url)).map(drop)
    }
}

#[test]
fn routine_deletes_do_not_hide_an_accident() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        store.put_numbered("/shop/orders/", 250)?;
        store.put_numbered("/shop/products/", 30)?;
        let before = store.contents()?;
        store.delete_range(b"/shop/orders/", b"/shop/orders0")?;
        for number in 0..30 {
            store.client.delete(&format!("/shop/products/{number:05}"))?;
        }
        // The application goes on, and deletes two keys at a time.
        for round in 0..8 {
            let prefix = format!("/shop/orders/new-{round}-");
            store.put_numbered(&prefix, 2)?;
            store.delete_range(prefix.as_bytes(), b"/shop/orders/z")?;
        }
        store.client.put("/shop/orders/live", "")?;

        let texts =
            ["<h2>1 key</h2>", ">266 deleted<", "<h3>250 keys<", "omits 4 smaller deletions"];
        let of_orders = store.commands("keys?prefix=/shop/orders/", &texts)?;
        let texts = [
            "orders/</bdo></a> <span class=\"badge bad\">266",
            "products/</bdo></a> <span class=\"badge bad\">30",
        ];
        let of_parent = store.commands("keys?prefix=/shop/", &texts)?;
        assert_eq!(of_orders[0], of_parent[0]);

        // A later deletion does not change the meaning of a command.
        store.client.delete("/shop/orders/live")?;
        of_parent[..2].iter().try_for_each(|command| store.run_with_yes(command))?;
        assert_eq!(store.contents()?, before);
        let page =
            store.console.address.wait_for("keys?prefix=/shop/", &["17 keys are missing"])?;
        ensure!(!page.contains("products/</bdo></a> <span") && !page.contains("<h3>250"), "{page}");
        Ok(())
    })
}

#[test]
fn commands_bring_back_the_last_values() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        for key in ["a/1", "a/2", "a/3", "a/4"] {
            store.client.put(key, "first")?;
        }
        // The first delete loses its old value, and `a/3` is deleted twice within a series.
        store.client.delete("a/1")?;
        let compacted_at = store.client.put("a/4", "last")? - 1;
        store.client.delete("a/2")?;
        store.client.delete("a/3")?;
        store.client.put("a/3", "last")?;
        store.client.delete("a/3")?;
        store.client.delete("a/4")?;
        store.client.compact(compacted_at, true)?;

        assert_eq!(store.commands("keys-key?key=a/1", &["needs an archive"])?, [""; 0]);
        for command in
            store.commands("keys?prefix=a/", &["keys are missing since the compaction"])?
        {
            store.run_with_yes(&command)?;
        }
        let expected = [("a/2", "first"), ("a/3", "last"), ("a/4", "last")];
        assert_eq!(store.contents()?, expected.map(|(key, value)| (key.into(), value.into())));
        Ok(())
    })
}

#[test]
fn series_does_not_revive_an_outdated_value() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        for key in ["a/1", "a/2", "a/3"] {
            store.client.put(key, "first")?;
        }
        // The first deletion of `a/2` lies between two others, and its last deletion is a request of its own.
        for key in ["a/1", "a/2", "a/3"] {
            store.client.delete(key)?;
        }
        store.client.put("a/2", "last")?;
        store.client.put("a/2b", "last")?;
        store.delete_range(b"a/2", b"a/3")?;

        // The oldest deletion comes first, so that a wrong value would be written before the right one.
        for command in store.commands("keys?prefix=a/", &["4 keys are missing"])?.iter().rev() {
            store.run_with_yes(command)?;
        }
        let expected = [("a/1", "first"), ("a/2", "last"), ("a/2b", "last"), ("a/3", "first")];
        assert_eq!(store.contents()?, expected.map(|(key, value)| (key.into(), value.into())));
        Ok(())
    })
}

#[test]
fn routine_objects_have_commands_only_one_by_one() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        store.put_numbered("/registry/pods/shop/web-", 2)?;
        store.delete_range(b"/registry/pods/", b"/registry/pods0")?;
        assert_eq!(store.commands("keys", &["in its daily work"])?, [""; 0]);

        let key = "/registry/pods/shop/web-00000";
        let commands = store.commands(&format!("keys-key?key={key}"), &["quorate ctl undelete"])?;
        store.run_with_yes(&commands[0])?;
        assert_eq!(store.contents()?, [(key.into(), "".into())]);
        Ok(())
    })
}

#[test]
fn commands_of_awkward_keys_take_an_appended_flag() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        let names: [&[u8]; 7] =
            [b"plain", b"-", b"--yes", b"-it's $(x)", b"true", b"a\0b", b"\xff\n"];
        for name in names {
            let child = |last: &[u8]| [name, last].concat();
            put_all(&store.login, &BTreeSet::from([child(b""), child(b"/1"), child(b"/2")]), 3)?;
            let before = store.contents()?;
            store.delete_range(name, b"")?;
            store.delete_range(&child(b"/"), &child(b"0"))?;
            for route in
                [format!("keys-key?key={}", encode(name)), format!("keys?prefix={}/", encode(name))]
            {
                store.run_with_yes(&store.commands(&route, &["quorate ctl undelete"])?[0])?;
            }
            assert_eq!(store.contents()?, before, "{name:?}");
        }
        Ok(())
    })
}

#[test]
fn deletion_of_all_keys_has_a_command() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        store.put_numbered("app/", 3)?;
        store.put_numbered("web/", 3)?;
        let before = store.contents()?;
        store.delete_range(b"\0", b"\0")?;
        store.run_with_yes(&store.commands("keys", &["6 keys are missing", "--all-keys"])?[0])?;
        assert_eq!(store.contents()?, before);
        Ok(())
    })
}

#[test]
fn keys_of_a_lost_lease_and_locks_have_no_command() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        for id in [0xa, 0xb] {
            store.login.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id, ttl: 600 })?;
        }
        for (key, lease) in [("gone/1", 0xa), ("gone/2", 0xa), ("mixed/1", 0xa), ("mixed/2", 0xb)] {
            store.put_leased(key, lease)?;
        }
        store.put_leased("lock/b", 0xb)?;
        store.client.delete("lock/b")?;
        store.delete_range(b"mixed/", b"mixed0")?;
        store.login.send("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 0xa })?;

        for route in ["keys-key?key=gone/1", "keys?prefix=gone/", "keys-key?key=mixed/1"] {
            assert_eq!(store.commands(route, &["lease has expired"])?, [""; 0], "{route}");
        }
        assert_eq!(store.commands("keys?prefix=lock/", &["key of a lock"])?, [""; 0]);
        store.run_with_yes(&store.commands("keys?prefix=mixed/", &["quorate ctl undelete"])?[0])?;
        assert_eq!(store.contents()?, [("mixed/2".into(), "".into())]);
        Ok(())
    })
}

#[test]
fn huge_deletions_keep_their_numbers() -> Outcome {
    on_both(&[], |server| {
        let store = Store::of(server)?;
        // Long keys exceed the memory for one revision, and five such revisions exceed that of the search.
        for round in 0..5 {
            store.put_numbered(&format!("a/{round}/{}", "k".repeat(10_000)), 120 + round)?;
            store.delete_range(b"a/", b"a0")?;
        }
        let texts = ["369 keys are missing since revision", "judging by a sample", "<h3>124 keys<"];
        store.run_with_yes(&store.commands("keys?prefix=a/", &texts)?[0])?;
        assert_eq!(store.contents()?.len(), 124);
        store
            .console
            .address
            .wait_for("keys?prefix=a/4/&whole", &["No key is missing in the whole"])
            .map(drop)
    })
}

//! The fragments of the console's view `keys`, on Quorate and on etcd. `tests/hosts/console` has the tests in a browser.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::login::{Login, password};
use quorate_harness::process::Server;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb as pb;

use super::{Console, command};
use crate::{Outcome, on_both, quorate};

/// The view groups longer keys.
const KEY_BYTES_MAX: usize = 16 << 10;

/// The link of a row without its revision, and the number of its keys.
type Row = (String, usize);

pub(crate) fn encode(bytes: &[u8]) -> String {
    let encoded = |&byte: &u8| match byte {
        _ if byte.is_ascii_alphanumeric() || b"/-_.".contains(&byte) => char::from(byte).into(),
        _ => format!("%{byte:02X}"),
    };
    bytes.iter().map(encoded).collect()
}

/// Returns all texts between `start` and `end`, with their ampersands and quotes unescaped.
pub(crate) fn between(html: &str, start: &str, end: &str) -> Vec<String> {
    let texts = html.split(start).skip(1).filter_map(|rest| Some(rest.split_once(end)?.0));
    texts
        .map(|text| text.replace("&#38;", "&").replace("&amp;", "&").replace("&#34;", "\""))
        .collect()
}

/// Returns a fragment and those that continue it, which the attribute `link` names.
fn pages(console: &Console, route: &str, link: &str) -> anyhow::Result<Vec<String>> {
    let mut pages = Vec::new();
    let mut next = Some(route.to_owned());
    while let Some(route) = next {
        let page = console.address.get(&route)?;
        ensure!(page.starts_with("HTTP/1.1 200"), "{route}: {page}");
        next = between(&page, &format!("{link}=\""), "\"").pop();
        pages.push(page);
    }
    Ok(pages)
}

fn listed(console: &Console, prefix: &[u8]) -> anyhow::Result<Vec<Row>> {
    let pages = pages(console, &format!("keys-children?prefix={}", encode(prefix)), "data-next")?;
    let row = |html: &String| {
        let link = between(html, "href=\"keys?", "\"").pop().unwrap_or_default();
        let count = between(html, "class=\"count\">", "<").pop().unwrap_or("1".into());
        let count = count.replace(',', "").split(' ').next().unwrap_or_default().parse()?;
        Ok((link.split('&').next().unwrap_or_default().to_owned(), count))
    };
    let rows = between(&pages.concat(), "<a role=\"treeitem\"", "</a>");
    rows.iter().filter(|html| !html.contains("data-next")).map(row).collect()
}

/// Returns the rows of a prefix by a plain scan.
fn scanned(keys: &BTreeSet<Vec<u8>>, prefix: &[u8]) -> Vec<Row> {
    let link = |key: &Vec<u8>| match key[prefix.len()..].iter().position(|&byte| byte == b'/') {
        Some(at) => format!("prefix={}", encode(&key[..=prefix.len() + at])),
        None => format!("key={}", encode(key)),
    };
    let links = Vec::from_iter(keys.iter().filter(|key| key.starts_with(prefix)).map(link));
    links.chunk_by(|a, b| a == b).map(|same| (same[0].clone(), same.len())).collect()
}

/// Returns a name from the bytes around the separator and from the ends of the key space.
fn random_name(random: &mut fastrand::Rng, len_max: usize) -> Vec<u8> {
    (0..random.usize(1..=len_max)).map(|_| b"\0./0a\xff"[random.usize(..6)]).collect()
}

/// Returns many siblings, and children with more keys than a batch has.
fn random_keys(random: &mut fastrand::Rng) -> BTreeSet<Vec<u8>> {
    let mut keys = BTreeSet::from_iter((0..1200).map(|_| random_name(random, 7)));
    for _ in 0..12 {
        let parent = random_name(random, 3);
        let child = |number| [&parent[..], format!("/{number}").as_bytes()].concat();
        keys.extend((0..random.usize(90..250)).map(child));
    }
    keys
}

pub(crate) fn put_all(login: &Login, keys: &BTreeSet<Vec<u8>>, keys_per_txn: usize) -> Outcome {
    let put = |key: &Vec<u8>| {
        let put = pb::PutRequest { key: key.clone().into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    for puts in Vec::from_iter(keys.iter().map(put)).chunks(keys_per_txn) {
        login.send("KV/Txn", pb::TxnRequest { success: puts.to_vec(), ..Default::default() })?;
    }
    Ok(())
}

#[test]
fn tree_equals_a_plain_scan() -> Outcome {
    on_both(&[], |server| {
        let login = Login::anonymous(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        for seed in quorate_seeds::seeds(4) {
            let mut random = fastrand::Rng::with_seed(seed);
            let keys = random_keys(&mut random);
            put_all(&login, &keys, 128)?;
            let prefixes = (0..12).map(|_| random_name(&mut random, 3));
            for prefix in prefixes.chain([vec![], vec![0], vec![0xff], vec![b'/']]) {
                assert_eq!(
                    listed(&console, &prefix)?,
                    scanned(&keys, &prefix),
                    "{seed} {prefix:?}"
                );
            }
            let all =
                pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
            login.send("KV/DeleteRange", all)?;
        }
        Ok(())
    })
}

#[test]
fn tree_has_exactly_the_readable_keys() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        let mut random = fastrand::Rng::with_seed(quorate_seeds::seed(1));
        let keys = random_keys(&mut random);
        put_all(&Login::anonymous(&server.url())?, &keys, 128)?;
        let root = Login::secure(&server.url())?;
        let login = format!("--user=shop:{}", password("shop"));
        let console = Console::start(command(&server.url()).arg(login))?;

        // The ranges overlap, and begin and end inside children. Every fourth allows only writes.
        let sorted = Vec::from_iter(&keys);
        let mut readable = BTreeSet::new();
        for round in 0..16 {
            let start = random.usize(..sorted.len());
            let len = if round % 3 == 0 { 1 } else { random.usize(2..400) };
            let range_end = match sorted.get(start + len) {
                _ if len == 1 => Vec::new(),
                Some(end) => end.to_vec(),
                None => vec![0],
            };
            let access =
                if round % 4 == 3 { permission::Type::Write } else { permission::Type::Read };
            if access == permission::Type::Read {
                readable.extend(keys.iter().skip(start).take(len).cloned());
            }
            let key = sorted[start].clone().into();
            let perm =
                Some(Permission { perm_type: access.into(), key, range_end: range_end.into() });
            let grant = pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm };
            root.send("Auth/RoleGrantPermission", grant)?;
            assert_eq!(listed(&console, b"")?, scanned(&readable, b""), "round {round}");
        }
        Ok(())
    })
}

#[test]
fn huge_keys_become_one_row() -> Outcome {
    on_both(&[], |server| {
        let longest = vec![b'k'; KEY_BYTES_MAX];
        let huge = |last| [&longest[..], &vec![last; 1 << 20]].concat();
        let keys = (b'1'..=b'5').map(huge).chain([longest.clone(), b"z".to_vec()]).collect();
        put_all(&Login::anonymous(&server.url())?, &keys, 1)?;
        let console = Console::start(&mut command(&server.url()))?;
        let expected =
            [(format!("key={}", encode(&longest)), 1), (String::new(), 5), ("key=z".into(), 1)];
        assert_eq!(listed(&console, b"")?, expected);
        Ok(())
    })
}

#[test]
fn history_ends_at_creation_or_compaction() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let mut between_versions = Vec::new();
        for version in 1..=25 {
            client.put("key", format!("text-{version};"))?;
            between_versions.push(client.put("other", "")?);
        }
        let console = Console::start(&mut command(&server.url()))?;
        let check = |oldest: usize, end: &str| -> Outcome {
            let history = pages(&console, "keys-key?key=key", "data-more")?.concat();
            ensure!(history.contains(end) && !history.contains("text-"), "{history}");
            let mut shown = Vec::new();
            for route in between(&history, "data-show=\"", "\"").iter().skip(1) {
                shown.push(between(&console.address.get(route)?, "text-", ";").join(" to "));
            }
            let differences = |version: usize| {
                (version > oldest).then(|| format!("{} to {version}", version - 1))
            };
            let buttons =
                |version: usize| differences(version).into_iter().chain([version.to_string()]);
            assert_eq!(shown, Vec::from_iter((oldest..=25).rev().flat_map(buttons)));
            Ok(())
        };
        check(1, "was created here")?;
        // The oldest version outlives the revision that wrote it. Its predecessor would begin a new page.
        client.compact(between_versions[5], true)?;
        check(6, "have been compacted")?;

        // A page that is older than a compaction still shows the current value.
        client.compact(client.put("other", "")?, true)?;
        let value = |revision| console.address.get(&format!("keys-value?key=key&rev={revision}"));
        ensure!(value(between_versions[24])?.contains("text-25;"));
        ensure!(value(between_versions[23])?.contains("This version is gone"));
        Ok(())
    })
}

#[test]
fn history_continues_through_deletions() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        // The newest generation fills one page exactly, and the second page ends inside a generation.
        let mut events = Vec::new();
        let mut revision = 0;
        for versions in [1, 3, 9, 10] {
            if !events.is_empty() {
                client.delete("key")?;
                events.push(format!("deleted at {}", revision + 1));
            }
            for _ in 0..versions {
                revision = client.put("key", format!("text-{};", events.len()))?;
                events.push(events.len().to_string());
            }
        }
        events.reverse();

        let shown = |end: &str| -> anyhow::Result<Vec<String>> {
            let history = pages(&console, "keys-key?key=key", "data-more")?.concat();
            let history =
                &history[history.find("<h3>History").context("the key has a history")?..];
            assert_eq!(between(history, "<p class=\"note\">", "<"), [end]);
            let mut shown = Vec::new();
            for part in history.split("<div class=\"part").skip(1) {
                if part.starts_with(" tombstone") {
                    shown.push(format!("deleted at {}", between(part, "revision ", "<")[0]));
                }
                for route in between(part, "data-show=\"", "\"") {
                    let texts = between(&console.address.get(&route)?, "text-", ";");
                    match route.ends_with("&diff") {
                        true => assert_eq!(texts.len(), 2, "{route} compares two versions"),
                        false => shown.extend(texts),
                    }
                }
            }
            Ok(shown)
        };
        assert_eq!(shown("The key was created here.")?, events);

        let compacted_at = revision - 9;
        client.compact(compacted_at, true)?;
        let end = format!(
            "The key was created here. It may also have existed before the compaction at revision {compacted_at}."
        );
        assert_eq!(shown(&end)?, events[..10]);
        Ok(())
    })
}

#[test]
fn outdated_value_names_its_revision() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        let written = client.put("key", "first")?;
        let route =
            between(&console.address.get("keys-key?key=key")?, "data-show=\"", "\"").remove(0);
        let note = || -> anyhow::Result<Vec<String>> {
            Ok(between(&console.address.get(&route)?, "This is the value of revision ", " since."))
        };
        client.put("other", "")?;
        assert_eq!(note()?, [""; 0]);
        client.put("key", "second")?;
        assert_eq!(note()?, [format!("{written}. The key has changed")]);
        client.delete("key")?;
        assert_eq!(note()?, [format!("{written}. The key has been deleted")]);
        Ok(())
    })
}

#[test]
fn changes_of_a_key_omit_its_siblings() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        let start = client.put("a/1", "")?;
        // The siblings alone exceed the limit of one request, and their names begin with the key.
        for number in 0..60 {
            client.put(&format!("a/1{number}"), "")?;
        }
        let changed = client.put("a/1", "")?;
        let changes = console.address.get(&format!("keys-changes?key=a/1&rev={start}"))?;
        assert_eq!(between(&changes, "href=\"keys?", "\""), [format!("key=a/1&rev={changed}")]);
        ensure!(!changes.contains("Skipped"), "{changes}");
        Ok(())
    })
}

#[test]
fn changes_are_complete_or_marked() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        let since =
            |revision| console.address.get(&format!("keys-changes?prefix=a/&rev={revision}"));
        let start = client.put("a/before", "")?;
        client.put("a/1", "hidden")?;
        client.delete("a/1")?;
        let last = client.put("b", "")?;
        let changes = since(start)?;
        let expected = format!("key=a/1&rev={}", start + 1);
        assert_eq!(between(&changes, "href=\"keys?", "\""), [expected.clone(), expected]);
        assert_eq!(between(&changes, "data-revision=\"", "\""), [last.to_string()]);
        ensure!(!changes.contains("hidden") && !changes.contains("Skipped"), "{changes}");

        client.compact(last, true)?;
        ensure!(since(start)?.contains("Skipped"));
        Ok(())
    })
}

/// Returns the text of a value, after it has checked that the first page is short, and that one click shows the rest.
fn shown_text(console: &Console, route: &str) -> anyhow::Result<String> {
    let pages = pages(console, route, "data-more")?;
    ensure!(pages[0].len() < 100_000 && pages.len() <= 2);
    let lines = pages.iter().filter_map(|page| Some(&page[page.find("<span class=\"\">")?..]));
    let texts = lines.flat_map(|html| between(html, ">", "<"));
    Ok(texts.filter(|text| text != "Show more").collect())
}

#[test]
fn values_stay_exact_across_pages() -> Outcome {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    let console = Console::start(&mut command(&server.url()))?;
    let json = r#" {"z":[1e400, {}],"z" :-0.10,"a\"{,":[ ],"id":18446744073709551616} "#;
    let indented = "{\n  \"z\": [\n    1e400,\n    {}\n  ],\n  \"z\": -0.10,\n  \"a\\\"{,\": [],\n  \
                    \"id\": 18446744073709551616\n}";
    let long = format!("a{}\n{}", "é€".repeat(20_000), "line\n".repeat(2000));
    let deep = "[".repeat(50_000) + &"]".repeat(50_000);
    let hex = format!("000000  61 00{}  a.\n", "   ".repeat(14));
    for (value, shown) in [(json, indented), (&long, &long), (&deep, &deep), ("a\0", &hex)] {
        client.put("key", value.to_owned())?;
        ensure!(shown_text(&console, "keys-value?key=key")? == shown, "{shown:.80}");
    }
    Ok(())
}

#[test]
fn search_finds_deletions_until_their_compaction() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        let shows = |route: &str, texts: &[&str]| {
            let page = console.address.get(route)?;
            ensure!(texts.iter().all(|text| page.contains(text)), "{texts:?} in {page}");
            Ok(())
        };
        let first = client.put("a/gone", "1")?;
        client.delete("a/gone")?;
        client.put("a/gone", "2")?;
        client.put("a/gone", "3")?;
        client.delete("a/gone")?;
        client.put("nul\0key", "")?;
        client.delete("nul\0key")?;
        shows("keys?prefix=", &["2 keys are missing in the whole history"])?;
        let last = client.put("other", "")?;

        let found = [
            "quorate ctl undelete a/gone --since=6 --until=6<",
            "deleted at revision 6",
            "version 2 of",
        ];
        shows("keys?find=a/gone", &found)?;
        shows("keys?key=nul%00key", &["undelete --prefix nul --since=8 --until=8<", "NUL byte"])?;
        shows("keys?key=never", &["The history has no deletion"])?;
        client.compact(first + 1, true)?;
        shows("keys?find=a/gone", &found)?;
        shows("keys?find=a/", &["1 key is missing since the compaction at revision 3", found[0]])?;
        client.compact(last, true)?;
        shows("keys?key=a/gone", &["after the compaction at revision 9", "needs an archive"])
    })
}

#[test]
fn live_prefix_searches_only_recent_history() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let console = Console::start(&mut command(&server.url()))?;
        let offers_undo = |key: &str| -> anyhow::Result<bool> {
            let page = console.address.get(&format!("keys?find={key}"))?;
            Ok(page.contains("Bring it back")
                && page.contains(&format!("quorate ctl undelete {key} ")))
        };
        for key in ["app", "web"] {
            client.put(key, "")?;
            client.delete(key)?;
        }
        client.put("app/child", "")?;
        client.put("web-canary", "")?;
        ensure!(offers_undo("app")?, "a recent deletion is missing");

        for _ in 0..500 {
            client.put("other", "")?;
        }
        ensure!(!offers_undo("app")?, "the search for a live prefix read old history");
        ensure!(offers_undo("web")?, "an old deletion is missing");
        Ok(())
    })
}

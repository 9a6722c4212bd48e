//! Compares the summaries with exact counts, and checks names, windows and the ranking.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;

use super::Dimension::{Clients, Prefixes};
use super::Measure::{ReadBytes, Requests, Watchers};
use super::summary::{ERROR_DIVISOR, ROWS_MAX};
use super::*;

fn key(text: &str) -> Name {
    Name::of_keys(text.as_bytes(), b"")
}

fn request() -> Counts {
    Counts::of(Requests, 1)
}

fn text(name: &[u8]) -> String {
    name.escape_ascii().to_string()
}

fn ranked(tree: &Tree, limit: usize) -> Vec<String> {
    rank(tree, Prefixes, Requests, limit).iter().map(|row| text(&row.name)).collect()
}

/// Spreads a million requests of the crowd over three members, two threads and 200 seconds. The source adds a twentieth
/// of the load, in the rhythm that suits a summary least: evenly, so that it never stands out in a batch.
///
/// The short form of the tests sends a tenth of the requests.
fn flood(dimension: Dimension, crowd: fn(u64) -> Name, source: fn(u64) -> Name) -> Tree {
    const SECONDS: u64 = 200;
    let rounds = u64::from(quorate_seeds::batch(52_632));
    let members = [(); 3].map(|()| Recorder::new(dimension));
    let send = |thread: u64| {
        let mut rng = Rng::with_seed(thread);
        for round in (thread..rounds).step_by(2) {
            let now = Duration::from_secs(round * SECONDS / rounds);
            for name in (0..19).map(|at| crowd(round * 19 + at)).chain([source(round)]) {
                members[rng.usize(..members.len())].count(now, &name, request());
            }
        }
    };
    // One thread after the other, so that the seed decides the result. The batches of the second thread arrive late.
    for thread in 0..2 {
        std::thread::scope(|scope| drop(scope.spawn(|| send(thread))));
    }
    let windows = members.iter().map(|member| member.window(Duration::from_secs(SECONDS), 300));
    let tree = windows.fold(Tree::default(), |sum, window| sum.merged(&window.tree));
    assert_eq!(tree.total[Requests], rounds * 20);
    tree
}

#[test]
fn twentieth_is_found_among_million_prefixes() {
    let tree = flood(
        Prefixes,
        |at| key(&format!("/r/{at:x}/")),
        |at| key(&format!("/r/example.com/widgets/{at}/w")),
    );
    assert_eq!(ranked(&tree, 10), ["/r/", "/r/example.com/widgets/"]);
}

#[test]
fn twentieth_is_found_among_million_clients() {
    let tree = flood(
        Clients,
        |at| Name::of_client("", &format!("[{at:x}]:1")),
        |at| Name::of_client("", &format!("10.0.0.7:{at}")),
    );
    let rows = rank(&tree, Clients, Requests, 10);
    let hosts = Vec::from_iter(rows.iter().map(|row| ClientName::parse(&row.name)));
    let anonymous = |host: Option<&str>| ClientName {
        user: String::new(),
        host: host.map(str::to_owned),
        port: None,
    };
    assert_eq!(hosts, [anonymous(None), anonymous(Some("10.0.0.7"))]);
}

#[test]
fn bounds_hold_after_merges_in_any_order() {
    for seed in quorate_seeds::seeds(4) {
        let mut rng = Rng::with_seed(seed);
        let mut exact = BTreeMap::<Vec<u8>, Counts>::new();
        let mut trees = Vec::new();
        for _ in 0..30 {
            let mut batch = Batch::default();
            // Each batch has other large names, with other weights in each measure.
            let shift = rng.u64(..50);
            for _ in 0..rng.usize(..600) {
                let [first, second] = [(); 2].map(|()| {
                    let bits = rng.u32(..14);
                    shift + rng.u64(..1 << bits)
                });
                let name = key(&format!("{first}/{second}"));
                let counts = Counts(Measure::ALL.map(|_| rng.u64(..1000) >> rng.u32(..16)));
                batch.push(&name, counts);
                for start in Prefixes.levels(name.as_bytes()) {
                    *exact.entry(start.to_vec()).or_default() += counts;
                }
            }
            trees.push(batch.take(Prefixes));
        }
        while let [.., _, _] = trees[..] {
            let [first, second] = [(); 2].map(|()| trees.swap_remove(rng.usize(..trees.len())));
            trees.push(first.merged(&second));
        }
        check_bounds(&trees[0], &exact);
    }
}

fn check_bounds(tree: &Tree, exact: &BTreeMap<Vec<u8>, Counts>) {
    for (name, counts) in exact {
        let summary = &tree.levels[Prefixes.levels(name).count() - 1];
        let row = summary.rows().iter().find(|row| *row.name == **name);
        assert!(summary.rows().len() <= ROWS_MAX);
        for measure in Measure::ALL {
            let floor = summary.floor()[measure];
            assert!(floor > 0 && floor <= tree.total[measure] / ERROR_DIVISOR as u64);
            let bounds =
                row.map_or(0..=floor, |row| row.counts[measure]..=row.upper_bound(measure));
            assert!(bounds.contains(&counts[measure]), "{} {measure:?}", text(name));
            assert!(bounds.end() - bounds.start() <= floor);
        }
    }
}

#[test]
fn flooded_resource_is_first_and_exact() {
    type Name = fn(u64) -> String;
    let floods: [(Name, &str); 3] = [
        (|at| format!("{at}/w"), ""),
        (|at| format!("{}/{at}", at % 10), ""),
        (|at| format!("shop/{at}"), "shop/"),
    ];
    for (object, namespace) in floods {
        let recorder = Recorder::new(Prefixes);
        let count = |name: &str, counts| recorder.count(Duration::ZERO, &key(name), counts);
        for at in 0..3000 {
            count(&format!("/registry/example.com/widgets/{}", object(at)), request());
            if at % 3 == 0 {
                count(&format!("/registry/leases/kube-node-lease/{at}"), request());
                count(&format!("/registry/example.com/{}/", at % 50), Counts::of(Watchers, 1));
            }
        }
        let tree = recorder.window(Duration::ZERO, 10).tree;
        let rows = rank(&tree, Prefixes, Requests, 10);
        assert_eq!(text(&rows[0].name), format!("/registry/example.com/widgets/{namespace}"));
        assert_eq!((rows[0].counts[Requests], rows[0].missed[Requests]), (3000, 0));
    }
}

#[test]
fn large_reader_is_listed_beyond_the_limit() {
    let mut batch = Batch::default();
    for at in 0..100 {
        batch.push(&key(&format!("busy{at}")), Counts::of(Requests, 100 + at));
    }
    batch.push(&key("lists/"), request().with(ReadBytes, 1 << 30));
    assert_eq!(ranked(&batch.take(Prefixes), 3), ["busy99", "busy98", "lists/"]);
}

#[test]
fn windows_forget_old_load() {
    let recorder = Recorder::new(Prefixes);
    for second in 0..1000 {
        recorder.count(Duration::from_secs(second), &key("k"), request());
        assert!(recorder.slot_count() <= 33);
    }
    let window = |now_ms, seconds| {
        let window = recorder.window(Duration::from_millis(now_ms), seconds);
        (window.tree.total[Requests], window.length.as_millis())
    };
    assert_eq!(window(999_500, 10), (11, 10_500));
    assert_eq!(window(999_500, 60), (70, 69_500));
    assert_eq!(window(999_500, 300), (310, 309_500));
    assert_eq!(window(1_010_000, 10), (0, 10_000));
    assert_eq!(window(1_010_000, 300), (295, 305_000));
    assert_eq!(window(1_400_000, 300).0, 0);
    assert_eq!(recorder.slot_count(), 0);
}

#[test]
fn range_counts_for_its_common_prefix() {
    let long = [b'k'; 200];
    let cases: [(&[u8], &[u8], &[u8]); 9] = [
        (b"/a/b", b"", b"/a/b"),
        (b"/a/", b"/a0", b"/a/"),
        (b"/a/next/page\0", b"/a0", b"/a/"),
        (b"/a/k1", b"/a/k5", b"/a/k"),
        (b"a", b"ab", b"a"),
        (b"a\xff", b"a\x01", b"a"),
        (b"\0", b"\0", b""),
        (b"", b"x", b""),
        (&long, b"", &long[..128]),
    ];
    for (key, range_end, expected) in cases {
        assert_eq!(Name::of_keys(key, range_end).as_bytes(), expected, "{}", text(key));
    }
}

#[test]
fn colon_ends_a_level_before_the_first_slash() {
    let levels = |name: &str| Vec::from_iter(Prefixes.levels(name.as_bytes()).map(text));
    assert_eq!(levels("user:42:name"), ["user:", "user:42:", "user:42:name"]);
    assert_eq!(levels("a:b/c:d"), ["a:", "a:b/", "a:b/c:d"]);
    assert_eq!(levels(":a"), [":a"]);
}

#[test]
fn user_name_cannot_hide_the_address() {
    let user = format!("a/{}", "\u{20ac}".repeat(100));
    let host = "[1111:2222:3333:4444:5555:6666:7777:8888]";
    let name = Name::of_client(&user, &format!("{host}:65535"));
    let expected =
        ClientName { user: user[..62].to_owned(), host: Some(host.to_owned()), port: Some(65535) };
    assert_eq!(Clients.levels(name.as_bytes()).count(), 3);
    assert_eq!(ClientName::parse(name.as_bytes()), expected);
}

//! The layers of the operator, and the one file with its labels and annotations.

use std::collections::{BTreeMap, BTreeSet};

use super::assert_none;
use super::source::{File, Tree, has_word};

const ROOT: &str = "operator/src/";

/// The layers that do I/O, from the top. A file imports only from its own layer and from lower layers.
/// A name with `/` stands for the files of that folder which have no entry of their own.
const WITH_IO: &[&[&str]] = &[
    &[
        "main",
        "admission",
        "connections",
        "kubeconfig",
        "lib",
        "controller",
        "lease",
        "pinned",
        "bin/",
        "plugin",
        "plugin/",
        "tests",
        "tests/",
    ],
    &["watches", "watches/"],
    &["cluster"],
    &["cluster/"],
    &["backup", "backup/", "member_client", "objects", "obstacles", "user_secrets"],
    &["queue", "queue/", "cache", "cache/"],
    &["metrics", "rights", "context", "telemetry"],
];
/// The layers below those. Their results depend only on their arguments, except for new private keys.
const WITHOUT_IO: &[&[&str]] = &[
    &["backup/rules", "backup/rules/"],
    &["backup/archiver", "backup/health", "backup/observed", "backup/plan", "backup/window"],
    &["backup/cron", "backup/names", "backup/outcome"],
    &[
        "cluster/apply/departures",
        "cluster/apply/edits/rules",
        "cluster/apply/forecast/rules",
        "cluster/apply/partitions",
        "cluster/apply/slow_disks",
        "cluster/backend_quota",
        "cluster/backend_quota/",
        "cluster/children",
        "cluster/decide",
        "cluster/decide/",
        "cluster/manifests",
        "cluster/manifests/",
        "cluster/prepare/rollout",
        "cluster/prepare/validate",
        "cluster/quotas/rules",
        "cluster/secure/access",
        "cluster/secure/certificates",
        "cluster/secure/issuance",
        "cluster/secure/logins",
        "cluster/secure/names",
        "cluster/secure/ports",
        "cluster/secure/progress",
        "cluster/secure/settings",
        "cluster/secure/trust",
        "cluster/sizing",
        "cluster/sizing/",
        "cluster/state",
        "cluster/status",
        "cluster/status/",
        "cluster/switches",
        "cluster/topology",
        "cluster/volume_failure",
    ],
    &["backup/backoff", "backup/forecast"],
    &["job_state", "job_state/"],
    // The restore Job is an object of the cluster.
    &["backup/job", "backup/readiness", "backup/settings", "backup/state", "owners", "pods"],
    &["cluster/desired", "cluster/observed", "cluster/inventory", "cluster/replies"],
    &["cluster/backend_quota/rule", "conditions", "values"],
    &["api", "api/"],
];
/// Names that no file without I/O contains.
const IO: &[&str] = &[
    "async",
    "await",
    "tokio",
    "tonic",
    "Api",
    "kube::Client",
    "&Client",
    "std::fs",
    "std::env",
    "std::process",
    "std::{",
    "TcpStream",
    "Timestamp::now",
    "unix_now",
    "Instant",
    "SystemTime",
];
/// The file that chooses a step, and then the rules that only this file may ask.
const DECIDING: &[&str] = &["cluster/decide", "cluster/decide/members", "cluster/decide/restore"];
/// The folder that only reads.
const OBSERVING: &str = "cluster/observe";
/// The calls that change an object or a member, or publish an Event.
const WRITES: &[&str] = &[
    "PatchParams",
    "PostParams",
    "DeleteParams",
    "EvictParams",
    ".patch(",
    ".patch_metadata(",
    ".replace(",
    ".delete_collection(",
    ".patch_status(",
    ".create(",
    ".replace_status(",
    ".delete(",
    ".delete_opt(",
    ".evict(",
    "delete_exactly",
    ".publish(",
    ".add_learner(",
    ".promote(",
    ".set_peer_url(",
    ".remove(",
    ".auth(",
];
/// Searches in a text. A search for a reference is one in a set, and passes.
const SEARCHES: &[&str] =
    &[".contains(", ".starts_with(", ".matches(", ".split_once(\"", ".find(\""];
/// The lines in `backup/` that search a set or a text of the operator itself, and not the words of a pod.
const OWN_TEXTS: &[&str] =
    &["it.name.starts_with(of)", "ids.contains(", "problem.starts_with(DEFECTS)"];
/// The modules that list objects during a reconcile.
const RECONCILING: &[&str] = &["backup", "cluster", "obstacles"];
const KEYS: &str = "api/keys";

/// The files by their module, such as `cluster` and `cluster/desired`.
type Modules<'a> = BTreeMap<&'a str, &'a File>;

fn modules(tree: &Tree) -> Modules<'_> {
    let named = tree.rust().filter_map(|file| {
        let inside = file.path.strip_prefix(ROOT)?.trim_end_matches(".rs");
        Some((inside.trim_end_matches("/mod"), file))
    });
    named.collect()
}

/// Returns the position of a module's layer, from the top. An inner folder stands lower than its parent, and wins.
fn layer(module: &str) -> Option<usize> {
    let find = |is_meant: &dyn Fn(&&str) -> bool| {
        [WITH_IO, WITHOUT_IO].concat().iter().rposition(|names| names.iter().any(is_meant))
    };
    find(&|name| *name == module)
        .or_else(|| find(&|name| name.ends_with('/') && module.starts_with(name)))
}

/// Returns all paths in some code. `a::{b, c::d}` gives `a::b` and `a::c::d`.
fn paths(code: &str) -> Vec<String> {
    let (mut found, mut path, mut groups) = (Vec::new(), String::new(), Vec::<String>::new());
    for c in code.chars().chain([';']) {
        match c {
            '{' if path.ends_with("::") => groups.push(std::mem::take(&mut path)),
            _ if c.is_alphanumeric() || c == '_' || c == ':' => path.push(c),
            _ => {
                if !path.is_empty() {
                    found.push(groups.concat() + &std::mem::take(&mut path));
                }
                groups.pop_if(|_| c == '}');
            }
        }
    }
    found.retain(|path| path.contains("::"));
    found
}

/// Returns the paths that the shipped code of a module names, from the root of the crate and with `/`.
fn named_paths(modules: &Modules, module: &str) -> Vec<String> {
    let lines: Vec<&str> = modules[module].shipped().map(|(_, line)| line).collect();
    // A visibility imports nothing.
    let code = lines.join("\n").replace("pub(in crate::", "pub(in ");
    let absolute = |path: &String| {
        let mut place: Vec<&str> = module.split('/').collect();
        for part in path.split("::") {
            match part {
                "crate" | "quorate_operator" => place.clear(),
                "super" => drop(place.pop()),
                "self" => {}
                _ => place.push(part),
            }
        }
        place.join("/")
    };
    paths(&code).iter().map(absolute).collect()
}

/// Returns whether a path is `folder` or leads into it.
fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the other modules that the shipped code of a module names.
fn imports<'a>(modules: &Modules<'a>, module: &str) -> BTreeSet<&'a str> {
    let resolve =
        |path: &String| modules.keys().copied().filter(|name| is_within(path, name)).max();
    named_paths(modules, module).iter().filter_map(resolve).filter(|name| *name != module).collect()
}

/// Returns the writes in [`OBSERVING`], and its imports of the phases that write.
fn writes_while_observing(modules: &Modules) -> Vec<String> {
    let may_write = |name: &&str| {
        is_within(name, "cluster")
            && !is_within(name, OBSERVING)
            && layer(name) < Some(WITH_IO.len())
    };
    let mut found = Vec::new();
    for (module, file) in modules.iter().filter(|(module, _)| is_within(module, OBSERVING)) {
        let lines =
            file.shipped().filter(|(_, line)| WRITES.iter().any(|call| line.contains(call)));
        found
            .extend(lines.map(|(number, line)| format!("{}:{number}: {}", file.path, line.trim())));
        let writers = imports(modules, module).into_iter().filter(may_write);
        found.extend(writers.map(|name| format!("{}: imports `{name}`", file.path)));
    }
    found
}

fn upward_imports(modules: &Modules) -> Vec<String> {
    let mut found = Vec::new();
    for (module, file) in modules {
        let Some(own) = layer(module) else {
            found.push(format!("{}: `{module}` is in no layer", file.path));
            continue;
        };
        let upward = imports(modules, module).into_iter().filter(|it| layer(it) < Some(own));
        found.extend(upward.map(|name| format!("{}: imports `{name}`", file.path)));
    }
    found
}

/// Returns the modules that import themselves through other modules.
fn cycles(modules: &Modules) -> Vec<String> {
    let graph: BTreeMap<_, _> =
        modules.keys().map(|name| (*name, imports(modules, name))).collect();
    let reaches = |from: &str, to: &str| {
        let (mut open, mut seen) = (vec![from], BTreeSet::new());
        while let Some(name) = open.pop() {
            open.extend(graph[name].iter().filter(|next| seen.insert(**next)));
        }
        seen.contains(to)
    };
    let edges = graph.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
    let closed = edges.filter(|(from, to)| reaches(to, from));
    closed.map(|(from, to)| format!("`{from}` imports `{to}`, which leads back")).collect()
}

fn io_below_the_line(modules: &Modules) -> Vec<String> {
    let below = modules.iter().filter(|(module, _)| layer(module) >= Some(WITH_IO.len()));
    below.flat_map(|(_, file)| file.lines_with(IO)).collect()
}

fn other_choices(modules: &Modules) -> Vec<String> {
    let mut found = Vec::new();
    let may_ask = |module: &str| DECIDING.contains(&module);
    for (module, file) in modules.iter().filter(|(module, _)| !may_ask(module)) {
        let asked = imports(modules, module).into_iter().filter(|it| DECIDING[1..].contains(it));
        found.extend(asked.map(|name| format!("{}: imports `{name}`", file.path)));
        found.extend(file.lines_with(&[".amend("]));
    }
    found
}

fn searches_in_backups(modules: &Modules) -> Vec<String> {
    let is_search = |line: &str| {
        let line = line.replace(".contains(&", "");
        SEARCHES.iter().any(|it| line.contains(it)) && !OWN_TEXTS.iter().any(|it| line.contains(it))
    };
    let mut found = Vec::new();
    for (module, file) in modules {
        if module.starts_with("backup") && *module != "backup/legacy" {
            let lines = file.shipped().filter(|(_, line)| is_search(line));
            found.extend(
                lines.map(|(number, line)| format!("{}:{number}: {}", file.path, line.trim())),
            );
        }
    }
    found
}

/// Returns the shipped lines that spell a label, an annotation or a port. Comments may name them.
fn spelled_keys(modules: &Modules) -> Vec<String> {
    let mut found = Vec::new();
    for (_, file) in modules.iter().filter(|(module, _)| **module != KEYS) {
        for (number, line) in file.shipped_text() {
            let text = line.replace("quorate.io/v1alpha1", "");
            let spells = text.contains("quorate.io/")
                || text.contains("{DOMAIN}/")
                || ["2379", "2380", "2381"].iter().any(|port| has_word(&text, port));
            if spells && !line.trim_start().starts_with("//") {
                found.push(format!("{}:{number}: {}", file.path, line.trim()));
            }
        }
    }
    found
}

#[test]
fn every_rule_matches_a_file() {
    let modules = modules(Tree::of_the_project());
    let mut names =
        [WITH_IO, WITHOUT_IO, &[DECIDING, RECONCILING, &[KEYS, OBSERVING]]].concat().concat();
    names.retain(|name| {
        let is_folder =
            name.ends_with('/') && modules.keys().any(|module| module.starts_with(name));
        !is_folder && !modules.contains_key(name)
    });
    let is_unused = |text: &&&str| !modules.values().any(|file| file.text.contains(**text));
    names.extend(OWN_TEXTS.iter().filter(is_unused));
    let found: Vec<String> = names.iter().map(|name| format!("`{name}` matches no file")).collect();
    assert_none(&found, "correct the name in the rule, or delete it");
}

#[test]
fn imports_point_down() {
    let found = upward_imports(&modules(Tree::of_the_project()));
    assert_none(&found, "move the definition down, or name a new file's layer in this file");
}

#[test]
fn files_form_no_cycle() {
    let found = cycles(&modules(Tree::of_the_project()));
    assert_none(&found, "move the shared definition to a file below both");
}

#[test]
fn lower_layers_do_no_io() {
    let found = io_below_the_line(&modules(Tree::of_the_project()));
    assert_none(&found, "let the caller read it, and pass in the result or the time");
}

#[test]
fn observing_writes_nothing() {
    let found = writes_while_observing(&modules(Tree::of_the_project()));
    assert_none(&found, "move the write to `prepare`, `secure`, `apply` or `execute`");
}

#[test]
fn only_decide_asks_the_rules() {
    let found = other_choices(&modules(Tree::of_the_project()));
    assert_none(&found, "choose the step in `cluster/decide`, which the model test drives");
}

#[test]
fn backups_search_no_messages() {
    let found = searches_in_backups(&modules(Tree::of_the_project()));
    assert_none(&found, "add a fault or a warning to `quorate_proto::jobs`");
}

#[test]
fn lists_accept_any_time() {
    let modules = modules(Tree::of_the_project());
    let reconciling = modules
        .iter()
        .filter(|(module, _)| RECONCILING.iter().any(|name| module.starts_with(name)));
    let found: Vec<_> =
        reconciling.flat_map(|(_, file)| file.lines_with(&[".list(", ".list_metadata("])).collect();
    assert_none(&found, "use `find_all` of `objects::Find`, so that one object fails no list");
}

#[test]
fn only_one_file_spells_keys() {
    let mut modules = modules(Tree::of_the_project());
    // This file is compiled only for tests.
    modules.remove("pinned");
    assert_none(&spelled_keys(&modules), "use a constant of `api/keys`");
}

#[test]
fn rules_find_their_faults() {
    let files = [
        (
            "cluster/mod",
            "use self::{\n    decide::members::plan,\n    status::{self, Inputs},\n};\n",
        ),
        ("backup/check", "fn f() { a.contains(&b) && error.contains(\"NoSuchKey\") }\n"),
        ("cluster/decide/members", "fn f() { crate::cluster::status::g(Timestamp::now()) }\n"),
        ("cluster/status", "use crate::{cluster::decide::members, objects};\n// quorate.io/a\n"),
        ("cluster/observe/nodes", "use crate::cluster::apply::label;\nfn f() { api.patch(a) }\n"),
        ("cluster/apply", ""),
        (
            "objects",
            "const A: &str = \"a \\\n    quorate.io/b\";\n#[cfg(test)]\nuse crate::cluster;\n",
        ),
    ];
    let file = |(name, text): (&str, &str)| File::new(format!("{ROOT}{name}.rs"), text.to_owned());
    let tree = Tree { files: files.map(file).into() };
    let modules = modules(&tree);
    assert_eq!(upward_imports(&modules), ["operator/src/cluster/status.rs: imports `objects`"]);
    assert_eq!(writes_while_observing(&modules).len(), 2);
    assert_eq!(cycles(&modules).len(), 2);
    assert_eq!(io_below_the_line(&modules).len(), 1);
    assert_eq!(other_choices(&modules).len(), 2);
    assert_eq!(searches_in_backups(&modules).len(), 1);
    assert_eq!(spelled_keys(&modules), ["operator/src/objects.rs:2: quorate.io/b\";"]);
}

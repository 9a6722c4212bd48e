//! Finds the data of etcd's v2 API, which a migration drops.
//!
//! The database lacks that data. The last `.snap` file has it as a tree in JSON, and the WAL has the later requests.
//! Keys are below `/1`, users and roles below `/2`, and etcd's own records below `/0`.
//!
//! A condition on a v2 index cannot be judged without all of etcd's rules. So a write always counts, and a deletion
//! counts only if it has surely succeeded. The result may thus name a deleted key, but misses no existing key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use quorate_logic::consensus::{Entry, EntryKind};

use super::{EtcdError, Log, members};

const METHODS: [&str; 5] = ["PUT", "POST", "DELETE", "QGET", "SYNC"];
const KEYS: &str = "/1/";
const USERS: [&str; 2] = ["/2/users/", "/2/roles/"];

/// The data of the v2 API.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct V2Data {
    /// The keys with their expiry in Unix nanoseconds, which is `i64::MAX` without a TTL.
    pub keys: Vec<(String, i64)>,
    pub users_and_roles: usize,
    pub directories: usize,
}

/// etcd's `Request`.
#[derive(Message)]
struct Request {
    /// An entry may also wrap the request in a field with this number.
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(bool, tag = "5")]
    is_directory: bool,
    #[prost(bytes = "bytes", tag = "6")]
    previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, optional, tag = "8")]
    must_exist: Option<bool>,
    #[prost(int64, tag = "9")]
    expiry_ns: i64,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
    #[prost(bool, tag = "17")]
    keeps_value: bool,
}

impl Request {
    /// Returns the request of an entry that may change the data of clients.
    fn of(entry: &Entry) -> Option<Self> {
        let mut request = Self::decode(entry.data.clone()).ok()?;
        if !METHODS.iter().any(|method| request.method == method) {
            request = Self::decode(request.method).ok()?;
        }
        let is_change = matches!(&*request.method, b"PUT" | b"POST" | b"DELETE");
        let is_internal = request.path.starts_with(b"/0/");
        (entry.kind == EntryKind::Normal && is_change && !is_internal).then_some(request)
    }

    fn compares(&self) -> bool {
        self.previous_index > 0 || !self.previous_value.is_empty()
    }
}

/// Returns the entry if [`read`] needs it.
pub(super) fn keep(entry: Entry) -> Option<Entry> {
    Request::of(&entry).map(|_| entry)
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct StoreJson {
    root: NodeJson,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeJson {
    path: String,
    value: String,
    expire_time: String,
    /// `None` for a key.
    children: Option<BTreeMap<String, NodeJson>>,
}

struct Key {
    /// `None` after a write that may have failed.
    value: Option<Bytes>,
    /// The latest possible expiry.
    expiry_ns: i64,
}

/// The keys and directories that may exist, by their paths.
#[derive(Default)]
struct Store {
    keys: BTreeMap<String, Key>,
    directories: BTreeSet<String>,
}

impl Store {
    fn add(&mut self, node: NodeJson) {
        let Some(children) = node.children else {
            // Without a TTL the time is in the year 1, which has no Unix nanoseconds.
            let expiry = chrono::DateTime::parse_from_rfc3339(&node.expire_time).ok();
            let expiry_ns = expiry.and_then(|time| time.timestamp_nanos_opt()).unwrap_or(i64::MAX);
            self.keys.insert(node.path, Key { value: Some(node.value.into()), expiry_ns });
            return;
        };
        self.directories.insert(node.path);
        children.into_values().for_each(|child| self.add(child));
    }

    fn apply(&mut self, entry: &Entry, is_committed: bool) {
        let Some(request) = Request::of(entry) else { return };
        let path = String::from_utf8_lossy(&request.path).trim_end_matches('/').to_owned();
        match &*request.method {
            // etcd names the key after an index of its own.
            b"POST" => self.write(format!("{path}/(entry {})", entry.index), request, is_committed),
            // etcd refuses to change the root of the keys.
            _ if path == "/1" => {}
            b"PUT" => self.write(path, request, is_committed),
            _ if is_committed => self.delete(&path, &request),
            _ => {}
        }
    }

    fn write(&mut self, path: String, request: Request, is_committed: bool) {
        let needs_key = request.must_exist.unwrap_or(request.compares() || request.keeps_value);
        if needs_key && !self.keys.contains_key(&path) {
            return;
        }
        let parents = path.match_indices('/').map(|(end, _)| path[..end].to_owned());
        self.directories.extend(parents);
        if request.is_directory && !needs_key {
            self.directories.insert(path);
            return;
        }
        let is_certain = is_committed && !needs_key && request.must_exist.is_none();
        let expiry_ns = if request.expiry_ns == 0 { i64::MAX } else { request.expiry_ns };
        let key = match self.keys.get(&path) {
            Some(old) if !is_certain => {
                let is_same = |value: &Bytes| request.keeps_value || *value == request.value;
                let value = old.value.clone().filter(is_same);
                Key { value, expiry_ns: expiry_ns.max(old.expiry_ns) }
            }
            _ => Key { value: Some(request.value), expiry_ns },
        };
        self.keys.insert(path, key);
    }

    fn delete(&mut self, path: &str, request: &Request) {
        if request.compares() {
            let value = self.keys.get(path).and_then(|key| key.value.as_ref());
            if request.previous_index == 0 && value == Some(&request.previous_value) {
                self.keys.remove(path);
            }
            return;
        }
        self.keys.remove(path);
        // `0` follows `/` in ASCII.
        let below = format!("{path}/")..format!("{path}0");
        if request.is_recursive {
            self.keys.extract_if(below.clone(), |_, _| true).for_each(drop);
            self.directories.extract_if(below, |_| true).for_each(drop);
        }
        if request.is_recursive || request.is_directory {
            self.directories.remove(path);
        }
    }

    fn into_data(self) -> V2Data {
        let is_user = |path: &&String| USERS.iter().any(|prefix| path.starts_with(prefix));
        let of_client = |(path, key): (&String, &Key)| {
            Some((format!("/{}", path.strip_prefix(KEYS)?), key.expiry_ns))
        };
        V2Data {
            keys: self.keys.iter().filter_map(of_client).collect(),
            users_and_roles: self.keys.keys().filter(is_user).count(),
            directories: self.directories.iter().filter(|path| path.starts_with(KEYS)).count(),
        }
    }
}

/// Returns the data at the end of the WAL.
pub(super) fn read(log: &Log, snap_dir: &Path) -> Result<V2Data, EtcdError> {
    let (position, _) = log.last_snapshot()?;
    let mut store = Store::default();
    if position.index > 0 {
        let json = members::read_snap_file(snap_dir, *position)?.data;
        let invalid =
            |error| EtcdError::corrupt(snap_dir, format!("the v2 store is invalid ({error})"));
        store.add(serde_json::from_slice::<StoreJson>(&json).map_err(invalid)?.root);
    }
    let commit = log.hard_state.commit.max(log.applied_index);
    for entry in log.entries.iter().filter(|entry| entry.index > position.index) {
        store.apply(entry, entry.index <= commit);
    }
    Ok(store.into_data())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the keys after requests of the form `METHOD PATH OPTION…`.
    fn keys_after(requests: &str) -> Vec<String> {
        let mut store = Store::default();
        for (line, index) in requests.split("; ").zip(1..) {
            let words: Vec<_> = line.split(' ').collect();
            let text = |name| words.iter().find_map(|word| word.strip_prefix(name)).unwrap_or("");
            let request = Request {
                method: words[0].to_owned().into(),
                path: format!("/1{}", words[1]).into(),
                value: text("value=").to_owned().into(),
                previous_value: text("if=").to_owned().into(),
                previous_index: text("index=").parse().unwrap_or(0),
                must_exist: text("exists=").parse().ok(),
                is_recursive: words.contains(&"recursive"),
                ..Request::default()
            };
            let mut data = request.encode_to_vec();
            if words.contains(&"wrapped") {
                data = Request { method: data.into(), ..Request::default() }.encode_to_vec();
            }
            let entry = Entry { index, term: 2, kind: EntryKind::Normal, data: data.into() };
            store.apply(&entry, !words.contains(&"uncommitted"));
        }
        store.into_data().keys.into_iter().map(|(key, _)| key).collect()
    }

    #[test]
    fn only_certain_deletions_count() {
        for (requests, keys) in [
            ("PUT /a wrapped", &["/a"][..]),
            ("PUT /a; DELETE /a", &[]),
            ("PUT /a; DELETE /a uncommitted", &["/a"]),
            ("PUT /a uncommitted", &["/a"]),
            ("PUT /a exists=true; PUT /b if=1; QGET /c", &[]),
            ("PUT /a value=1; DELETE /a if=1", &[]),
            ("PUT /a value=1; DELETE /a if=2", &["/a"]),
            ("PUT /a value=1; PUT /a value=2 exists=false; DELETE /a if=2", &["/a"]),
            ("PUT /a; DELETE /a index=9", &["/a"]),
            ("PUT /d/a; DELETE /d", &["/d/a"]),
            ("PUT /d/a; POST /d; PUT /d0; PUT /d.; DELETE /d recursive", &["/d.", "/d0"]),
            ("POST /; DELETE / recursive", &["/(entry 1)"]),
        ] {
            assert_eq!(keys_after(requests), keys, "{requests}");
        }
    }
}

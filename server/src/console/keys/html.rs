//! The data of the templates in `templates/keys`.

use askama::Template;
use bytes::Bytes;
use quorate_base::text::{counted, duration, grouped, size};
use quorate_proto::etcdserverpb::LeaseTimeToLiveResponse;

use super::changes::Changes;
use super::deleted::{Effort, Reach, Search};
use super::history::{Earlier, History, Version};
use super::missing::{Deletion, Missing};
use super::tree::{Child, Children, KEY_BYTES_MAX, Kind, SEPARATOR, parent_len};
use super::undo::{Obstacle, Undo};
use super::value::{Format, Listing};
use crate::console::Problem;
use crate::console::name::Name;
use crate::console::request::encode;
use crate::yaml::Secrets;

/// The heading of a key shows this much of its name.
pub(super) const TITLE_BYTES_MAX: usize = 1024;
const CRUMBS_MAX: usize = 8;
const CRUMB_BYTES_MAX: usize = 48;
const LEASE_KEYS_MAX: usize = 100;

#[derive(Template)]
#[template(path = "keys/page.html")]
pub(super) struct Page<'a> {
    pub(super) crumbs: Vec<Link>,
    pub(super) prefix: &'a [u8],
    /// Empty if no key is selected.
    pub(super) key: &'a [u8],
    /// Whether the tree begins behind the first child.
    pub(super) has_earlier: bool,
    pub(super) rows: Result<Rows, Problem>,
    /// `None` if the user may not read the prefix.
    pub(super) deleted: Option<DeletedKeys<'a>>,
    /// The HTML of the selected key.
    pub(super) details: Option<String>,
    pub(super) is_stale: bool,
}

impl Page<'_> {
    fn missing_keys(&self) -> u64 {
        let missing = self.deleted.as_ref().and_then(|deleted| deleted.missing.as_ref());
        missing.map_or(0, |missing| missing.keys)
    }
}

#[derive(Template)]
#[template(path = "keys/deleted.html")]
pub(super) struct DeletedKeys<'a> {
    pub(super) prefix: &'a [u8],
    /// `None` if the search was denied, or has not finished.
    pub(super) missing: Option<Missing>,
    pub(super) is_denied: bool,
    pub(super) effort: Effort,
    /// The start of each command.
    pub(super) variables: &'a str,
}

impl DeletedKeys<'_> {
    fn child_link(&self, child: &[u8]) -> Link {
        Link::to_prefix(
            child,
            Name::of_key(child.get(parent_len(self.prefix)..).unwrap_or_default()),
        )
    }

    fn offers_full_search(&self) -> bool {
        let is_whole = |missing: &Missing| matches!(missing.reach, Reach::Whole { .. });
        self.effort == Effort::Brief
            && !self.is_denied
            && !self.missing.as_ref().is_some_and(is_whole)
    }
}

pub(super) struct Link {
    name: Name,
    /// Empty for a key that is too long for an address.
    href: String,
}

impl Link {
    /// `seen_at` is a revision at which the key existed, or 0. It leads to the history if the key is deleted.
    fn to_key(key: &[u8], name: &[u8], seen_at: i64) -> Self {
        let href = match seen_at {
            _ if key.len() > KEY_BYTES_MAX => String::new(),
            0 => format!("keys?key={}", encode(key)),
            _ => format!("keys?key={}&rev={seen_at}", encode(key)),
        };
        Self { name: Name::of_key(name), href }
    }

    fn to_prefix(prefix: &[u8], name: Name) -> Self {
        Self { name, href: format!("keys?prefix={}", encode(prefix)) }
    }
}

/// Returns the way from the root to `prefix`. In a deep prefix, the first link stands for several segments.
pub(super) fn crumbs(mut prefix: &[u8]) -> Vec<Link> {
    let mut crumbs = Vec::new();
    while !prefix.is_empty() {
        let inner = prefix.strip_suffix(&[SEPARATOR]).unwrap_or(prefix);
        let start = if crumbs.len() + 1 < CRUMBS_MAX { parent_len(inner) } else { 0 };
        crumbs.push(Link::to_prefix(
            prefix,
            Name::of_key_with_limit(&prefix[start..], CRUMB_BYTES_MAX),
        ));
        prefix = &prefix[..start];
    }
    crumbs.reverse();
    crumbs
}

#[derive(Template)]
#[template(path = "keys/rows.html")]
pub(super) struct Rows {
    rows: Vec<Row>,
    /// The address of the next page.
    next: Option<String>,
    keys_left: u64,
    is_partial: bool,
}

struct Row {
    link: Link,
    kind: Kind,
    keys: u64,
}

impl Rows {
    pub(super) fn new(prefix: &[u8], children: &Children) -> Self {
        let row = |&Child { ref path, kind, keys }: &Child| {
            // A prefix may end inside a name. The row still shows the whole name.
            let name = path.get(parent_len(prefix)..).unwrap_or_default();
            let link = match kind {
                Kind::Key { mod_revision } => Link::to_key(path, name, mod_revision),
                Kind::Prefix => Link::to_prefix(path, Name::of_key(name)),
                Kind::LongKeys => Link { name: Name::of_key(name), href: String::new() },
            };
            Row { link, kind, keys }
        };
        let next = children.next.as_ref().map(|next| {
            let from = next.get(prefix.len()..).unwrap_or_default();
            format!("keys-children?prefix={}&from={}", encode(prefix), encode(from))
        });
        let rows = children.rows.iter().map(row).collect();
        Self { rows, next, keys_left: children.keys_left, is_partial: children.is_partial }
    }
}

#[derive(Template)]
#[template(path = "keys/details.html")]
pub(super) struct Details<'a> {
    pub(super) name: Name,
    /// `None` if the key does not exist.
    pub(super) current: Option<Version>,
    /// The revision at which the history of a missing key begins, or 0.
    pub(super) seen_at: i64,
    /// The search for the deletion of a missing key.
    pub(super) search: Search,
    /// `None` unless the search has found a deletion.
    pub(super) undo: Option<Result<Undo, Obstacle>>,
    /// The start of the command.
    pub(super) variables: &'a str,
    pub(super) lease: Option<LeaseTimeToLiveResponse>,
    pub(super) versions: Versions,
}

impl Details<'_> {
    /// Returns the version that the latest deletion has removed, unless it is compacted.
    fn last_version(&self) -> Option<&Version> {
        let is_last = self.search.revision()? == self.seen_at + 1;
        self.versions.history.versions.first().filter(|_| is_last)
    }
}

impl Missing {
    fn has_command(&self) -> bool {
        self.deletions.iter().any(|deletion| deletion.undo.is_ok())
    }
}

impl Deletion {
    fn prefix_link(&self) -> Link {
        Link::to_prefix(&self.prefix, Name::of_key(&self.prefix))
    }

    fn example_links(&self) -> Vec<Link> {
        self.examples
            .iter()
            .map(|(key, deleted_at)| Link::to_key(key, key, deleted_at - 1))
            .collect()
    }

    fn unlisted_keys(&self) -> u64 {
        self.missing_keys - self.examples.len() as u64
    }
}

#[derive(Template)]
#[template(path = "keys/versions.html")]
pub(super) struct Versions {
    /// As the value of a parameter.
    key: String,
    history: History,
}

impl Versions {
    pub(super) fn new(key: &[u8], history: History) -> Self {
        Self { key: encode(key), history }
    }
}

#[derive(Template)]
#[template(path = "keys/value.html")]
pub(super) struct Value<'a> {
    pub(super) key: &'a [u8],
    pub(super) revision: i64,
    pub(super) mod_revision: i64,
    /// `None` if the key does not exist now.
    pub(super) current_mod_revision: Option<i64>,
    pub(super) bytes: u64,
    pub(super) is_diff: bool,
    /// Whether the two compared values have the same bytes.
    pub(super) is_equal: bool,
    /// Whether the page already shows earlier lines.
    pub(super) is_continued: bool,
    pub(super) listing: Listing,
}

#[derive(Template)]
#[template(path = "keys/gone.html")]
pub(super) struct GoneValue<'a> {
    pub(super) key: &'a [u8],
}

impl Value<'_> {
    fn is_outdated(&self) -> bool {
        self.current_mod_revision != Some(self.mod_revision)
    }

    fn hides_secret(&self) -> bool {
        self.listing.secrets == Some(Secrets::Hidden)
    }

    fn address(&self, format: &Format) -> String {
        self.address_with(*format, self.listing.secrets == Some(Secrets::Shown))
    }

    /// Returns the address that shows the data of a hidden Secret, or hides it again.
    fn address_of_other_secrets(&self) -> String {
        self.address_with(Format::Yaml, self.hides_secret())
    }

    fn address_with(&self, format: Format, shows_secrets: bool) -> String {
        let diff = if self.is_diff { "&diff" } else { "" };
        let secrets = if shows_secrets { "&secrets" } else { "" };
        let key = encode(self.key);
        format!(
            "keys-value?key={key}&rev={}&format={}{diff}{secrets}",
            self.revision,
            format.name()
        )
    }
}

#[derive(Template)]
#[template(path = "keys/lease.html")]
pub(super) struct LeaseKeys {
    links: Vec<Link>,
    unlisted: u64,
}

impl LeaseKeys {
    /// Lists the keys of a lease other than `own`.
    pub(super) fn new(mut keys: Vec<Bytes>, own: &Bytes) -> Self {
        keys.retain(|key| key != own);
        keys.sort();
        let links = keys.iter().take(LEASE_KEYS_MAX).map(|key| Link::to_key(key, key, 0)).collect();
        Self { links, unlisted: keys.len().saturating_sub(LEASE_KEYS_MAX) as u64 }
    }
}

#[derive(Template)]
#[template(path = "keys/changes.html")]
pub(super) struct ChangeList {
    pub(super) changes: Changes,
}

impl super::changes::Change {
    fn link(&self) -> Link {
        Link::to_key(&self.key, &self.key, self.revision - i64::from(self.version.is_none()))
    }
}

/// Returns a remark in place of a fragment. `text` is a constant, so it needs no escapes.
pub(super) fn note(text: &'static str) -> String {
    format!("<p class=\"note\">{text}</p>")
}

fn seconds(seconds: &i64) -> String {
    duration(std::time::Duration::from_secs(seconds.unsigned_abs()))
}

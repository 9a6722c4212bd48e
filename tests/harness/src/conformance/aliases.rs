//! Replaces values that differ between servers by aliases, so that replies can be equal.

use std::collections::BTreeMap;

/// A server chooses ids above this. The ids in the transcripts are smaller.
const CHOSEN_MIN: i64 = 1 << 32;

/// The identity of a server, and the values of its last replies for variables.
#[derive(Clone, Debug, Default)]
pub struct Aliases {
    pub cluster: u64,
    /// The member that gets the requests.
    pub member: u64,
    pub term: u64,
    /// The name of the member.
    pub name: String,
    /// The names of all members by id.
    pub members: BTreeMap<u64, String>,
    /// The name of the member that has a URL, and the kind of the URL: `peer-url` or `client-url`.
    pub urls: BTreeMap<String, (String, &'static str)>,
    /// The revision at the start of the case, from which revisions count.
    pub base: i64,
    /// Shows hashes without an alias, because the case begins with an empty store.
    pub exact_hashes: bool,
    hashes: Vec<u32>,
    /// The last id that the server chose: `$id`.
    id: i64,
    /// The last key with such an id: `$key`.
    key: Vec<u8>,
    /// The last id of another member: `$other`.
    other: u64,
}

impl Aliases {
    #[cfg(test)]
    pub(crate) fn of(cluster: u64, member: u64, term: u64) -> Aliases {
        let members = BTreeMap::from([(member, "default".to_owned())]);
        Aliases { cluster, member, term, members, ..Aliases::default() }
    }

    /// Begins a case: clears the variables, and counts revisions from `base`.
    pub fn begin(&mut self, base: i64, exact_hashes: bool) {
        self.base = base;
        self.exact_hashes = exact_hashes;
        self.hashes.clear();
        (self.id, self.other) = (0, 0);
        self.key.clear();
    }

    /// Formats a revision relative to the start of the case.
    pub fn revision(&self, revision: i64) -> String {
        match revision {
            ..=0 => revision.to_string(),
            _ => format!("{:+}", revision - self.base),
        }
    }

    /// Formats the id of a lease or a watch.
    pub fn id(&mut self, id: i64) -> String {
        if id < CHOSEN_MIN {
            return id.to_string();
        }
        self.id = id;
        "<id>".to_owned()
    }

    /// Formats the id of a cluster or a member.
    pub fn member_id(&mut self, id: u64) -> String {
        match self.listed(id) {
            Some(alias) => alias,
            None if id == self.cluster => "<cluster>".to_owned(),
            None if id <= 0xffff => id.to_string(),
            None => {
                self.other = id;
                "<other>".to_owned()
            }
        }
    }

    /// Returns `<member>` for the member that gets the requests, and a name such as `<m1>` for another one.
    fn listed(&self, id: u64) -> Option<String> {
        let name = self.members.get(&id)?;
        Some(if id == self.member { "<member>".to_owned() } else { format!("<{name}>") })
    }

    /// Formats a hash. Equal hashes of a case get the same number.
    pub fn hash(&mut self, hash: u32) -> String {
        if self.exact_hashes {
            return format!("{hash:08x}");
        }
        let known = self.hashes.iter().position(|known| *known == hash);
        let at = known.unwrap_or_else(|| {
            self.hashes.push(hash);
            self.hashes.len() - 1
        });
        format!("<hash {}>", at + 1)
    }

    /// Replaces the URLs and ids of members in a text.
    pub fn text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for id in self.members.keys() {
            let alias = self.listed(*id).unwrap_or_default();
            text = text.replace(&id.to_string(), &alias).replace(&format!("{id:x}"), &alias);
        }
        for url in self.urls.keys() {
            text = text.replace(url, &self.url(url));
        }
        text
    }

    /// Returns the alias of a URL: `<peer-url>` for the member that gets the requests, `<m1-peer-url>` for another one.
    fn url(&self, url: &str) -> String {
        match &self.urls[url] {
            (name, kind) if *name == self.name => format!("<{kind}>"),
            (name, kind) => format!("<{name}-{kind}>"),
        }
    }

    /// Returns the URL with this alias.
    pub fn url_of(&self, alias: &str) -> Option<&String> {
        self.urls.keys().find(|url| self.url(url) == alias)
    }

    /// Formats a key. The key of a lock ends with the id of a lease in hexadecimal digits.
    pub fn key(&mut self, key: &[u8]) -> String {
        let shown = super::words::escaped(key);
        let chosen = shown
            .rsplit_once('/')
            .filter(|(_, end)| i64::from_str_radix(end, 16).is_ok_and(|id| id >= CHOSEN_MIN));
        match chosen {
            Some((prefix, _)) => {
                let shown = format!("{prefix}/<id>");
                self.key = key.to_owned();
                shown
            }
            None => shown,
        }
    }

    /// Returns the value of a variable such as `$id`, as a word of a command.
    pub fn variable(&self, name: &str) -> Option<String> {
        match name {
            "$id" => Some(self.id.to_string()),
            "$key" => Some(super::words::escaped(&self.key)),
            "$member" => Some(self.member.to_string()),
            "$cluster" => Some(self.cluster.to_string()),
            "$other" => Some(self.other.to_string()),
            _ => {
                let mut members = self.members.iter();
                members.find(|(_, member)| name[1..] == **member).map(|(id, _)| id.to_string())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_a_server_get_aliases() {
        let mut aliases = Aliases::of(1 << 60, 1 << 61, 2);
        aliases.begin(41, false);
        assert_eq!((aliases.revision(42), aliases.revision(0), aliases.revision(-1)).0, "+1");
        assert_eq!(aliases.revision(0), "0");
        assert_eq!(aliases.id(7), "7");
        assert_eq!(aliases.id(1 << 40), "<id>");
        assert_eq!(aliases.variable("$id").unwrap(), (1_i64 << 40).to_string());
        assert_eq!(aliases.member_id(1 << 61), "<member>");
        assert_eq!((aliases.hash(5), aliases.hash(6), aliases.hash(5)).2, "<hash 1>");
        assert_eq!(aliases.key(b"lock/694d9a3f0b1c2d3e"), "lock/<id>");
        assert_eq!(aliases.variable("$key").unwrap(), "lock/694d9a3f0b1c2d3e");
        assert_eq!(aliases.key(b"lock/5"), "lock/5");
    }
}

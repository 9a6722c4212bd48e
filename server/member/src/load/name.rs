//! The names under which load is counted: keys and clients, cut to a bounded length and split into levels.

/// A longer name is cut off, so its load counts for its start.
const NAME_BYTES_MAX: usize = 128;
/// Leaves space for an IPv6 address with its port.
const USER_BYTES_MAX: usize = 64;
/// The load of a deeper name counts for its first levels.
pub const LEVELS_MAX: usize = 8;
/// UTF-8 never has this byte, so no user name can pose as a host.
const CLIENT_SEPARATOR: u8 = 0xff;

/// The two ways to divide the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dimension {
    Prefixes,
    Clients,
}

impl Dimension {
    /// Returns the start of `name` at each level.
    pub(super) fn levels(self, name: &[u8]) -> impl Iterator<Item = &[u8]> {
        let inner_ends = (2..name.len()).filter(move |end| self.is_parent(&name[..*end]));
        inner_ends.chain([name.len()]).take(LEVELS_MAX).map(|end| &name[..end])
    }

    /// Returns whether longer names can count for this name: it ends with a separator that is not its first byte.
    ///
    /// A colon separates only before the first slash. So `user:42:name` has levels, and Kubernetes' `system:node` has none.
    pub(super) fn is_parent(self, name: &[u8]) -> bool {
        match (self, name) {
            (Self::Prefixes, [_, .., b'/']) | (Self::Clients, [_, .., CLIENT_SEPARATOR]) => true,
            (Self::Prefixes, [_, .., b':']) => !name.contains(&b'/'),
            _ => false,
        }
    }
}

/// The name of some keys or of a client. It needs no allocation.
#[derive(Clone, Copy)]
pub struct Name {
    bytes: [u8; NAME_BYTES_MAX],
    len: usize,
}

impl Name {
    fn joined(parts: &[&[u8]]) -> Self {
        let mut name = Self { bytes: [0; NAME_BYTES_MAX], len: 0 };
        for part in parts {
            let len = part.len().min(NAME_BYTES_MAX - name.len);
            name.bytes[name.len..][..len].copy_from_slice(&part[..len]);
            name.len += len;
        }
        name
    }

    /// Returns the longest prefix of all keys in a range of the API. So each page of a list counts for the listed prefix.
    pub fn of_keys(key: &[u8], range_end: &[u8]) -> Self {
        if range_end.is_empty() {
            return Self::joined(&[key]);
        }
        let common = key.iter().zip(range_end).take_while(|(start, end)| start == end).count();
        let ends_prefix = match (key.get(common), &range_end[common..]) {
            (Some(last), [end]) => last.checked_add(1) == Some(*end),
            _ => false,
        };
        let len = if range_end == b"\0" { 0 } else { common + usize::from(ends_prefix) };
        Self::joined(&[&key[..len]])
    }

    /// `address` is `HOST:PORT`, or any text without a colon.
    pub fn of_client(user: &str, address: &str) -> Self {
        const NEXT: &[u8] = &[CLIENT_SEPARATOR];
        let user = &user[..user.floor_char_boundary(USER_BYTES_MAX)];
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        Self::joined(&[NEXT, user.as_bytes(), NEXT, host.as_bytes(), NEXT, port.as_bytes()])
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The parts of a client's name at some level.
#[derive(Debug, PartialEq, Eq)]
pub struct ClientName {
    /// Empty for anonymous clients.
    pub user: String,
    /// `None` stands for all hosts of the user.
    pub host: Option<String>,
    /// `None` stands for all connections from the host.
    pub port: Option<u16>,
}

impl ClientName {
    pub fn parse(name: &[u8]) -> Self {
        let parts = name.split(|byte| *byte == CLIENT_SEPARATOR).skip(1);
        let mut parts = parts.map(|part| String::from_utf8_lossy(part).into_owned());
        Self {
            user: parts.next().unwrap_or_default(),
            host: parts.next().filter(|host| !host.is_empty()),
            port: parts.next().and_then(|port| port.parse().ok()),
        }
    }
}

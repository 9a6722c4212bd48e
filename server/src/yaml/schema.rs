//! The fields of Kubernetes' built-in kinds, from `fields.txt`. The first use reads that table.
//!
//! ```text
//! [apps/v1]                                      the messages of one apiVersion
//! Deployment 1:metadata:meta.ObjectMeta 2:…      a message, and its fields as NUMBER:JSON-NAME:TYPE
//! ```
//!
//! | in a field | means |
//! |---|---|
//! | no name | JSON has the content in place of the message: an inlined struct, or a list |
//! | `[TYPE`, `{TYPE` | a list; a map with strings as keys |
//! | `TYPE?` | JSON leaves out a zero value, which protobuf has |
//! | `TYPE!` | JSON has `null` for a field that protobuf lacks |

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The messages by section and name.
static MESSAGES: LazyLock<BTreeMap<&str, BTreeMap<&str, Vec<Field>>>> = LazyLock::new(|| {
    let mut sections = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut section = "";
    for line in include_str!("fields.txt").lines().filter(|line| !line.starts_with('#')) {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']);
            continue;
        }
        let mut words = line.split(' ');
        let name = words.next().unwrap_or_default();
        let field = |word| Field::parse(word, section).expect("a test reads the whole table");
        sections.entry(section).or_default().insert(name, words.map(field).collect());
    }
    sections
});

pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) content: Content,
    pub(super) omits_zero: bool,
    pub(super) is_null_if_absent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Single,
    List,
    Map,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    String,
    Bytes,
    Bool,
    Integer,
    Time,
    MicroTime,
    Duration,
    Quantity,
    IntOrString,
    /// `FieldsV1` or `RawExtension`.
    Json,
    Message {
        section: &'static str,
        name: &'static str,
    },
}

/// Returns the fields of a message. An unknown message has none.
pub(super) fn message(section: &str, name: &str) -> &'static [Field] {
    MESSAGES.get(section).and_then(|messages| messages.get(name)).map_or(&[], Vec::as_slice)
}

impl Field {
    fn parse(word: &'static str, section: &'static str) -> Option<Self> {
        let (number, rest) = word.split_once(':')?;
        let (name, described) = rest.split_once(':')?;
        let shape = match described.as_bytes().first()? {
            b'[' => Shape::List,
            b'{' => Shape::Map,
            _ => Shape::Single,
        };
        let content = match described.trim_matches(['[', '{', '?', '!']) {
            "s" => Content::String,
            "bytes" => Content::Bytes,
            "b" => Content::Bool,
            "i" => Content::Integer,
            "time" => Content::Time,
            "microtime" => Content::MicroTime,
            "duration" => Content::Duration,
            "quantity" => Content::Quantity,
            "intorstring" => Content::IntOrString,
            "json" => Content::Json,
            message => {
                let (section, name) = message.rsplit_once('.').unwrap_or((section, message));
                Content::Message { section, name }
            }
        };
        Some(Self {
            number: number.parse().ok()?,
            name,
            shape,
            content,
            omits_zero: described.ends_with('?'),
            is_null_if_absent: described.ends_with('!'),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_every_message_that_it_names() {
        let fields = Vec::from_iter(MESSAGES.values().flat_map(BTreeMap::values).flatten());
        assert!(fields.len() > 3000);
        for field in fields {
            if let Content::Message { section, name } = field.content {
                assert!(MESSAGES[section].contains_key(name), "{section}.{name}");
            }
        }
    }
}

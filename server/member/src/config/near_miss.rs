//! Guesses which flag a user has meant by an unknown variable or an unknown key of the configuration file.
//!
//! A wrong guess can stop a member from starting, and other programs share the member's environment. So a name counts only
//! if it is the flag's name in another style, has a typo, or is a known other name of the flag.

use super::flags::{FLAGS, Flag};
use super::ignored::{Ignored, Request};

const PREFIXES: [&str; 2] = ["etcd", "quorate"];

/// Names that are too far from their flag for a typo: those of etcd 3.3, and those that lack or replace a word.
const OTHER_NAMES: [(&str, &str); 16] = [
    ("ca-file", "trusted-ca-file"),
    ("peer-ca-file", "peer-trusted-ca-file"),
    ("trusted-ca", "trusted-ca-file"),
    ("peer-trusted-ca", "peer-trusted-ca-file"),
    ("client-ca-file", "trusted-ca-file"),
    ("client-trusted-ca-file", "trusted-ca-file"),
    ("crl-file", "client-crl-file"),
    ("data-directory", "data-dir"),
    ("data-path", "data-dir"),
    ("wal-directory", "wal-dir"),
    ("wal-path", "wal-dir"),
    ("advertise-peer-urls", "initial-advertise-peer-urls"),
    ("initial-peer-urls", "initial-advertise-peer-urls"),
    ("initial-members", "initial-cluster"),
    ("cluster-state", "initial-cluster-state"),
    ("cluster-token", "initial-cluster-token"),
];

/// A name of this many letters may have two typos. Among shorter names, that would confuse `ETCD_CONF_FILE` and
/// `ETCD_CA_CERT_FILE`, which other programs use, with flags.
const TWO_TYPOS_LETTERS_MIN: usize = 12;

/// Variables that are no settings of a member begin like this, after their prefix. Images of etcd set `ETCD_VERSION`.
/// `QUORATE_CLIENT_DIR` is for `quorate ctl` in the same container, and `QUORATE_BACKUP_KEY` for `quorate snapshot`.
const FOREIGN: [&str; 6] =
    ["SERVICE_", "PORT", "VERSION", "UNSUPPORTED_ARCH", "CLIENT_DIR", "BACKUP_KEY"];

/// Describes a variable that sets no flag. Returns `None` if the variable is not meant for a member.
pub(super) fn unknown_variable(name: &str, value: &str) -> Option<Ignored> {
    let rest = name.strip_prefix("ETCD_").or_else(|| name.strip_prefix("QUORATE_"));
    let is_foreign = rest.is_some_and(|rest| FOREIGN.iter().any(|start| rest.starts_with(start)));
    if is_foreign || is_service_link(name, value) {
        return None;
    }
    let meant = if rest.is_some() { meant_flag(name) } else { flag_behind_wrong_prefix(name) };
    let text = format!("there is no setting for the environment variable {}", name.escape_debug());
    match meant {
        Some(flag) => Some(Ignored {
            text: format!("{text}; did you mean {}?", flag.variable()),
            requests: vec![Request::near_miss(flag, Some(value))],
        }),
        None => rest.map(|_| Ignored { text, requests: Vec::new() }),
    }
}

/// Returns whether Kubernetes has set the variable for a Service. One named `etcd-discovery` gives each pod of its namespace
/// `ETCD_DISCOVERY_SERVICE_HOST`, `ETCD_DISCOVERY_PORT=tcp://…` and `ETCD_DISCOVERY_PORT_2380_TCP_ADDR`.
fn is_service_link(name: &str, value: &str) -> bool {
    let has_protocol = ["tcp://", "udp://", "sctp://"].iter().any(|start| value.starts_with(start));
    let has_number =
        name.rsplit_once("_PORT_").is_some_and(|(_, rest)| rest.starts_with(char::is_numeric));
    let names_service = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    names_service || has_number || name.ends_with("_PORT") && has_protocol
}

/// Finds the flag of a variable such as `etcd_data_dir` or `ECTD_DATA_DIR`. The rest of its name must be exact.
///
/// A prefix with a digit is no typo: `ETCD2_DATA_DIR` is how a script names the directory of its second member.
fn flag_behind_wrong_prefix(name: &str) -> Option<&'static Flag> {
    let (prefix, rest) = name.split_once(['_', '-', '.'])?;
    let prefix = letters(prefix);
    let is_meant = |known: &&str| typos(known, &prefix) <= 1 && !prefix.contains(char::is_numeric);
    PREFIXES.into_iter().find(is_meant)?;
    FLAGS.iter().find(|flag| bare(flag.name) == bare(rest))
}

/// Returns the flag that `name` most probably stands for. Case, separators and the prefixes of variables do not count.
pub(super) fn meant_flag(name: &str) -> Option<&'static Flag> {
    let name = bare(name);
    // All flags compete, so that a typo in a harmless flag is not taken for a similar one that matters.
    let flags = FLAGS.iter().map(|flag| (flag.name, flag.name));
    let near = flags.chain(OTHER_NAMES).filter_map(|(spelling, flag)| {
        let (is_own_name, spelling) = (spelling == flag, bare(spelling));
        let typos_max = match spelling.len() {
            _ if !is_own_name => 0,
            0..4 => 0,
            4..TWO_TYPOS_LETTERS_MIN => 1,
            _ => 2,
        };
        let is_near = spelling.len().abs_diff(name.len()) <= typos_max;
        let typos = is_near.then(|| typos(&spelling, &name))?;
        (typos <= typos_max).then_some((typos, flag))
    });
    Flag::named(near.min_by_key(|(typos, _)| *typos)?.1)
}

/// Returns the name of the flag that an unknown flag most probably stands for, as `quorate-compress` for `--compress`.
pub fn meant_flag_name(typed: &str) -> Option<&'static str> {
    meant_flag(typed).map(|flag| flag.name)
}

fn letters(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

/// Returns `datadir` for `data-dir`, `dataDir` and `QUORATE_ETCD_DATA_DIR`.
fn bare(name: &str) -> String {
    let letters = letters(name);
    let mut rest = letters.as_str();
    while let Some(shorter) = PREFIXES.iter().find_map(|prefix| rest.strip_prefix(prefix)) {
        rest = shorter;
    }
    rest.to_owned()
}

/// Counts the letters that are missing, added, wrong, or swapped with their neighbour (optimal string alignment distance).
pub fn typos(one: &str, other: &str) -> usize {
    let (one, other) = (one.as_bytes(), other.as_bytes());
    // `rows[i][j]` is the distance between the first `i` letters of `one` and the first `j` of `other`.
    let mut rows = vec![Vec::from_iter(0..=other.len())];
    for i in 1..=one.len() {
        let mut row = vec![i];
        for j in 1..=other.len() {
            let replaced = rows[i - 1][j - 1] + usize::from(one[i - 1] != other[j - 1]);
            let mut least = replaced.min(rows[i - 1][j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && (one[i - 1], one[i - 2]) == (other[j - 2], other[j - 1]) {
                least = least.min(rows[i - 2][j - 2] + 1);
            }
            row.push(least);
        }
        rows.push(row);
    }
    rows[one.len()][other.len()]
}

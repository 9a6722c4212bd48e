//! Reads the name of an object in the forms that `kubectl` takes: `demo`, `qc/demo`, `qc demo`, and with any longer
//! name of the kind, such as the `quoratecluster.quorate.io/demo` of `kubectl get -o name`.
//!
//! A command gets all forms by flattening [`Named`](super::flags::Named), or by `value_parser = KIND.parser()`.

use std::ffi::OsString;

/// The names of a kind.
#[derive(Clone, Copy)]
pub(crate) struct KindNames {
    /// Each plural here only adds an `s`.
    singular: &'static str,
    pub(crate) short: &'static str,
    /// The texts that may follow the name of the kind after a dot.
    groups: &'static [&'static str],
}

pub(crate) const CLUSTER: KindNames = KindNames::own("quoratecluster", "qc");
pub(crate) const BACKUP: KindNames = KindNames::own("quoratebackup", "qb");
pub(crate) const SCHEDULE: KindNames = KindNames::own("quoratebackupschedule", "qbs");
pub(crate) const POD: KindNames = KindNames::core("pod", "po");
pub(crate) const CLAIM: KindNames = KindNames::core("persistentvolumeclaim", "pvc");
pub(crate) const SECRET: KindNames = KindNames::core("secret", "secret");

impl KindNames {
    const fn own(singular: &'static str, short: &'static str) -> Self {
        Self { singular, short, groups: &["quorate.io", "v1alpha1.quorate.io"] }
    }

    const fn core(singular: &'static str, short: &'static str) -> Self {
        Self { singular, short, groups: &["v1."] }
    }

    /// Returns whether a word names this kind.
    pub(crate) fn is(self, word: &str) -> bool {
        let word = word.to_ascii_lowercase();
        let kind = match word.split_once('.') {
            Some((kind, group)) if self.groups.contains(&group) => kind,
            _ => &word,
        };
        kind == self.short || kind.strip_suffix('s').unwrap_or(kind) == self.singular
    }

    /// Returns a parser that yields the bare name.
    pub(crate) fn parser(self) -> impl Fn(&str) -> Result<String, String> + Clone {
        move |text| match text.split_once('/') {
            Some((kind, name)) if self.is(kind) => Ok(parse_name(name)?),
            Some(_) => Err(format!("expected NAME or {}/NAME; -n sets the namespace", self.short)),
            None => Ok(parse_name(text)?),
        }
    }
}

/// Accepts only names of objects, so that `kubectl` never reads a name as a flag, a selector or a path.
pub(crate) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let is_name = !text.is_empty() && text.trim_matches(['-', '.']) == text;
    match is_name && text.bytes().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err("expected the name of an object: lowercase letters, digits, '-' and '.'"),
    }
}

/// Returns the arguments with `qc NAME` as one word, if they have that form.
///
/// A cluster may be called `qc`, so the caller first tries the arguments as they are.
pub(crate) fn with_joined_kind(args: &[OsString]) -> Option<Vec<OsString>> {
    let own = args.iter().take_while(|arg| *arg != "--").count();
    let is_name = |word: &OsString| word.to_str().is_some_and(|it| parse_name(it).is_ok());
    let is_kind = |word: &OsString| word.to_str().is_some_and(|it| CLUSTER.is(it));
    let at = args[..own].windows(2).position(|pair| is_kind(&pair[0]) && is_name(&pair[1]))?;
    let mut joined = args.to_vec();
    let name = joined.remove(at + 1);
    joined[at].push("/");
    joined[at].push(name);
    Some(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_kind_may_precede_a_name() {
        let kinds = "qc QC QuorateCluster quorateclusters qc.quorate.io quorateclusters.v1alpha1.quorate.io";
        for kind in kinds.split(' ') {
            assert_eq!(CLUSTER.parser()(&format!("{kind}/demo")).as_deref(), Ok("demo"));
        }
        for text in
            ["qb/demo", "shop/demo", "qc.example.com/demo", "qc/", "/demo", "qc/a/b", "qc/--all"]
        {
            assert!(CLUSTER.parser()(text).is_err(), "{text}");
        }
        assert!(
            BACKUP.parser()("qbs/nightly").is_err() && SCHEDULE.parser()("qbs/nightly").is_ok()
        );
    }
}

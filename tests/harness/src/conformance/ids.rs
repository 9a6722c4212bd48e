//! Compares the list of claims in `tests/data/conformance/ids.txt` with the claims that cases name.
//!
//! Each claim needs a case that runs on Quorate, or is marked `later` with the feature that is missing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};

use super::script::{LATER, Script};

/// A sentence about the API that clients rely on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub text: String,
    /// The feature that Quorate needs first.
    pub later: Option<String>,
}

/// Reads the list of claims by id.
pub fn parse(text: &str) -> anyhow::Result<BTreeMap<String, Claim>> {
    let mut claims = BTreeMap::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (id, rest) = line.split_once(' ').with_context(|| format!("`{line}` has no id"))?;
        let rest = rest.trim_start();
        let claim = match rest.strip_prefix("later (") {
            None => Claim { text: rest.to_owned(), later: None },
            Some(rest) => {
                let (reason, text) = rest.split_once("): ").with_context(|| line.to_owned())?;
                if !LATER.contains(&reason) {
                    bail!("{id}: `{reason}` is none of {LATER:?}");
                }
                Claim { text: text.to_owned(), later: Some(reason.to_owned()) }
            }
        };
        if claims.insert(id.to_owned(), claim).is_some() {
            bail!("{id} is listed twice");
        }
    }
    Ok(claims)
}

/// Returns a line for each claim without a case, and for each case without a claim.
pub fn mismatches(claims: &BTreeMap<String, Claim>, scripts: &[Script]) -> Vec<String> {
    let mut named = BTreeSet::new();
    let mut mismatches = Vec::new();
    for script in scripts {
        for case in &script.cases {
            let place = format!("{}.txt:{}", script.name, case.line);
            if case.ids.is_empty() {
                mismatches.push(format!("{place}: the case names no claim"));
            }
            for id in &case.ids {
                match claims.get(id) {
                    None => mismatches.push(format!("{place}: {id} is not in the list")),
                    Some(claim) if claim.later.is_some() && case.later.is_none() => {
                        mismatches
                            .push(format!("{place}: {id} is marked later, but the case runs"));
                    }
                    Some(_) if case.later.is_none() => {
                        named.insert(id.as_str());
                    }
                    Some(_) => {}
                }
            }
        }
    }
    for (id, claim) in claims {
        if claim.later.is_none() && !named.contains(id.as_str()) {
            mismatches.push(format!("{id} has no case: {}", claim.text));
        }
    }
    mismatches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatches_are_found_in_both_directions() {
        let claims = "# x\n3.1.1  One.\n3.1.2 Two.\n3.1.3 Three.\n\
                      3.7.1 later (an older version): Four.\n3.7.2 later (an older version): Five.\n";
        let claims = parse(claims).unwrap();
        let cases = "# case: A [3.1.1]\n# case: B [9.9 3.7.1]\nput a\n----\n\n\
                     # case: C [3.1.3 3.7.2]\n# needs: an older version\nput a\n----\n";
        let script = Script::parse("x", cases).unwrap();
        let expected = [
            "x.txt:2: 9.9 is not in the list",
            "x.txt:2: 3.7.1 is marked later, but the case runs",
            "3.1.2 has no case: Two.",
            "3.1.3 has no case: Three.",
        ];
        assert_eq!(mismatches(&claims, &[script]), expected);
    }

    #[test]
    fn later_needs_a_known_reason() {
        assert!(parse("3.1.1 later (no time): X.\n").is_err());
        assert!(parse("3.1.1 X.\n3.1.1 Y.\n").is_err());
    }
}

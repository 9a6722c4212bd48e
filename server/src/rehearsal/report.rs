//! The result of a rehearsal, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use quorate_base::text::{counted, duration, grouped, size};
use serde::Serialize;

use super::difference::Difference;

const LIMITS: &str = "The hashes cover keys, values, revisions and the lease ID of each key. A rehearsal proves nothing about \
                      Raft, watches or latency, and does not try the listen addresses.";

/// The revision of a store that never had a key.
const EMPTY_REVISION: i64 = 1;

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Verdict {
    Equal,
    Different,
    Refused,
    #[default]
    Incomplete,
}

#[derive(Default, Serialize)]
pub(crate) struct Report {
    verdict: Verdict,
    pub(super) member: Option<String>,
    seconds: u64,
    pub(super) revisions: Revisions,
    #[serde(flatten)]
    pub(super) hashes: Hashes,
    /// The replayed entries by their kind.
    commands: BTreeMap<&'static str, u64>,
    pub(super) differences: Vec<Difference>,
    /// The reason for each snapshot after the first.
    pub(super) start_overs: Vec<String>,
    /// The findings for which `migrate --check` would fail.
    refusals: Vec<String>,
    warnings: Vec<String>,
    pub(super) conversion: Option<Conversion>,
    /// Why the rehearsal could not continue.
    failure: Option<String>,
    limits: &'static str,
}

#[derive(Default, Serialize)]
pub(super) struct Revisions {
    /// The revision of the first snapshot.
    pub(super) first: Option<i64>,
    /// The revision of the scratch store.
    pub(super) last: Option<i64>,
    pub(super) last_equal: Option<i64>,
    /// The revision in etcd's last status.
    pub(super) etcd: Option<i64>,
    /// The number of revisions from the WAL.
    pub(super) replayed: u64,
    /// The number of replayed revisions whose rows were all part of an equal hash.
    pub(super) compared: u64,
}

#[derive(Default, Serialize)]
pub(super) struct Hashes {
    #[serde(rename = "equal_hashes")]
    pub(super) equal: u64,
    pauses: Pauses,
}

/// The response times of etcd's hashes. Each is an upper bound of the time in which the member has applied no write.
#[derive(Default, Serialize)]
struct Pauses {
    count: u64,
    longest_ms: u64,
    total_ms: u64,
}

/// The cost of a migration of the last snapshot.
#[derive(Serialize)]
pub(super) struct Conversion {
    pub(super) database_bytes: u64,
    /// The free space that the member needs beside etcd's files.
    pub(super) needed_bytes: u64,
    /// The time for the check, the conversion and the recovery, on the disk of the scratch store.
    pub(super) seconds: f64,
}

impl Report {
    pub(crate) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Records a warning, and says it the first time.
    pub(super) fn warn_now(&mut self, warning: &str, say: &dyn Fn(&str)) {
        if !self.warnings.iter().any(|known| known == warning) {
            say(&format!("Warning: {warning}."));
            self.warnings.push(warning.to_owned());
        }
    }

    /// Records the pause of a hash, and says it if it is the longest so far.
    pub(super) fn add_pause(&mut self, pause: Duration, say: &dyn Fn(&str)) {
        let pause_ms = pause.as_micros().div_ceil(1000) as u64;
        self.hashes.pauses.count += 1;
        self.hashes.pauses.total_ms += pause_ms;
        if pause_ms > self.hashes.pauses.longest_ms {
            self.hashes.pauses.longest_ms = pause_ms;
            say(&format!(
                "A hash has paused the member's writes for up to {} ms.",
                grouped(pause_ms)
            ));
        }
    }

    /// Records a refusal. Also says it at once, because the report may be days away.
    pub(crate) fn refuse(&mut self, refusal: String, say: &dyn Fn(&str)) {
        if !self.refusals.contains(&refusal) {
            say(&format!("A migration would be refused: {refusal}."));
            self.refusals.push(refusal);
        }
    }

    pub(super) fn count(&mut self, kind: &'static str) {
        *self.commands.entry(kind).or_default() += 1;
    }

    pub(super) fn progress(&self) -> String {
        let Revisions { last, etcd, replayed, compared, .. } = self.revisions;
        let [last, etcd] = [last, etcd].map(Option::unwrap_or_default);
        format!(
            "At revision {last} of {etcd}: {} replayed, {} compared",
            grouped(replayed),
            grouped(compared)
        )
    }

    pub(super) fn finish(&mut self, elapsed: Duration, failure: Option<String>) {
        self.seconds = elapsed.as_secs();
        self.limits = LIMITS;
        self.failure = failure;
        self.verdict = if !self.differences.is_empty() {
            Verdict::Different
        } else if self.failure.is_some() || !self.has_compared_keys() {
            Verdict::Incomplete
        } else if !self.refusals.is_empty() {
            Verdict::Refused
        } else {
            Verdict::Equal
        };
    }

    fn has_compared_keys(&self) -> bool {
        self.revisions.compared > 0 || self.revisions.last_equal > Some(EMPTY_REVISION)
    }

    /// Returns the result in words. Names the end of the comparison, if a later revision is known.
    fn result(&self) -> String {
        let Revisions { last, last_equal, etcd, .. } = self.revisions;
        let equal = match last_equal {
            Some(revision) if last_equal < last.max(etcd) => {
                format!("equal up to revision {revision}")
            }
            _ => "equal".to_owned(),
        };
        match self.verdict {
            Verdict::Equal => equal,
            Verdict::Different => "different".to_owned(),
            Verdict::Refused => format!("{equal}, but a migration would be refused"),
            Verdict::Incomplete => "incomplete".to_owned(),
        }
    }

    /// Returns why the rehearsal has not passed.
    pub(crate) fn objection(&self) -> Option<&str> {
        Some(match self.verdict {
            Verdict::Equal => return None,
            Verdict::Different if self.differences.iter().all(|it| it.listed.is_some()) => {
                "Quorate and etcd differ as compatibility.md lists; check whether your clients depend on that"
            }
            Verdict::Different => {
                "Quorate and etcd differ; do not migrate, and report the difference"
            }
            Verdict::Refused => {
                "all hashes were equal, but a migration would be refused; correct the causes first"
            }
            Verdict::Incomplete => self.failure.as_deref().unwrap_or(match self.hashes.equal {
                0 => "the rehearsal has ended before any comparison",
                _ => "the rehearsal has compared only an empty store; repeat it, and put a few keys meanwhile",
            }),
        })
    }
}

impl fmt::Display for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hashes = counted(self.count, "hash", "hashes");
        let [longest, total] = [self.longest_ms, self.total_ms].map(grouped);
        write!(f, "up to {longest} ms at a time, and {total} ms in all, for {hashes}")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |label: &str, text: &dyn fmt::Display| writeln!(f, "{label:<14}{text}");
        line("Result", &self.result())?;
        if let Some(member) = &self.member {
            line(
                "Member",
                &format!("{member}, for {}", duration(Duration::from_secs(self.seconds))),
            )?;
        }
        if let Revisions { first: Some(first), last: Some(last), replayed, compared, .. } =
            self.revisions
        {
            let etcd =
                self.revisions.etcd.map(|etcd| format!("; etcd is at {etcd}")).unwrap_or_default();
            line(
                "Revisions",
                &format!(
                    "{first} to {last}: {} replayed, {} of them compared{etcd}",
                    grouped(replayed),
                    grouped(compared)
                ),
            )?;
        }
        if let Some(revision) = self.revisions.last_equal {
            line(
                "Hashes",
                &format!(
                    "{}, the last at revision {revision}",
                    counted(self.hashes.equal, "equal hash", "equal hashes")
                ),
            )?;
        }
        if self.hashes.pauses.count > 0 {
            line("Write pauses", &self.hashes.pauses)?;
        }
        if self.conversion.is_some() {
            let kinds: Vec<_> = self
                .commands
                .iter()
                .map(|(kind, count)| format!("{kind}: {}", grouped(*count)))
                .collect();
            line(
                "Commands",
                &if kinds.is_empty() {
                    "none, so only the conversion was tried".to_owned()
                } else {
                    kinds.join(", ")
                },
            )?;
        }
        if let Some(Conversion { database_bytes, needed_bytes, seconds }) = self.conversion {
            let [database, needed] = [database_bytes, needed_bytes].map(size);
            line(
                "Conversion",
                &format!("{seconds:.1} s for {database}; needs {needed} free beside etcd's files"),
            )?;
        }
        self.differences.iter().try_for_each(|it| line("Difference", it))?;
        self.start_overs.iter().try_for_each(|it| line("Started over", it))?;
        self.refusals.iter().try_for_each(|it| line("Refused", it))?;
        self.warnings.iter().try_for_each(|it| line("Warning", it))?;
        self.failure.iter().try_for_each(|it| line("Ended early", it))?;
        writeln!(f, "\n{}", self.limits)
    }
}

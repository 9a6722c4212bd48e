//! The bursts of deletes in `quorate snapshot history`: as a list, or as hints beside `--min-deletes`.

use std::io::{self, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorate_backup::archive::{Listed, TimelineId, time_text};
use serde_json::{Value, json};

use crate::undo::{Burst, Bursts};

/// The default of `--min-deletes` with `--bursts`.
pub(super) const DELETES_MIN: usize = 10;
/// A line shows at most this many prefixes, and JSON ten times as many.
const PREFIXES_SHOWN: usize = 5;

/// Collects the bursts with enough deletes.
pub(super) struct Collector {
    deletes_min: usize,
    timeline: Option<TimelineId>,
    bursts: Bursts,
    /// The deletes of the open burst in revisions that `--min-deletes` hides.
    hidden: usize,
    found: Vec<Found>,
}

/// A burst as it is shown.
pub(super) struct Found {
    line: String,
    json: Value,
    /// Whether `--min-deletes` hides revisions that together have enough deletes.
    is_missed: bool,
}

impl Collector {
    pub(super) fn new(deletes_min: usize) -> Self {
        Self {
            deletes_min,
            timeline: None,
            bursts: Bursts::default(),
            hidden: 0,
            found: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, listed: &Listed) {
        if self.timeline != Some(listed.timeline) {
            let last = self.bursts.finish();
            self.keep(last);
            self.timeline = Some(listed.timeline);
        }
        let ended = self.bursts.push(listed.revision, listed.time_ms, &listed.deletes);
        self.keep(ended);
        if listed.deletes.len() < self.deletes_min {
            self.hidden += listed.deletes.len();
        }
    }

    pub(super) fn finish(mut self) -> Vec<Found> {
        let last = self.bursts.finish();
        self.keep(last);
        self.found
    }

    fn keep(&mut self, burst: Option<Burst>) {
        let Some((burst, timeline)) = burst.zip(self.timeline) else { return };
        let is_missed = std::mem::take(&mut self.hidden) >= self.deletes_min.max(1);
        if burst.deletes < self.deletes_min {
            return;
        }
        let Burst { first_revision, last_revision, deletes, .. } = burst;
        let [from, to] = [burst.first_ms, burst.last_ms].map(time_text);
        let prefixes = burst.prefixes();
        let shown = prefixes.iter().take(PREFIXES_SHOWN);
        let mut shown: Vec<String> = shown
            .map(|(prefix, count)| format!("{} ({count})", quorate_base::text::key(prefix)))
            .collect();
        if prefixes.len() > PREFIXES_SHOWN {
            shown.push(format!("and {} more", prefixes.len() - PREFIXES_SHOWN));
        }
        let line = format!(
            "{deletes} deletes from {from} to {to}, revisions {first_revision} to {last_revision} of timeline \
             {timeline}: {}",
            shown.join(", ")
        );
        let prefixes = prefixes.iter().take(10 * PREFIXES_SHOWN);
        let prefixes = prefixes
            .map(|(it, count)| json!({"prefix": BASE64_STANDARD.encode(it), "deletes": count}));
        let json = json!({
            "timeline": timeline.to_string(),
            "from_revision": first_revision,
            "to_revision": last_revision,
            "from_time": from,
            "to_time": to,
            "deletes": deletes,
            "prefixes": prefixes.collect::<Value>(),
        });
        self.found.push(Found { line, json, is_missed });
    }
}

pub(super) fn list(out: &mut impl Write, bursts: Vec<Found>, is_json: bool) -> io::Result<()> {
    if is_json {
        writeln!(
            out,
            "{}",
            json!({"bursts": bursts.into_iter().map(|it| it.json).collect::<Value>()})
        )?;
    } else if bursts.is_empty() {
        writeln!(out, "No burst of deletes matches.")?;
    } else {
        bursts.iter().try_for_each(|burst| writeln!(out, "{}", burst.line))?;
    }
    out.flush()
}

/// Names on standard error the bursts that `--min-deletes` has missed.
pub(super) fn name_missed(bursts: &[Found]) {
    for burst in bursts.iter().filter(|burst| burst.is_missed) {
        // A closed standard error is no reason to fail.
        let _ = writeln!(
            io::stderr(),
            "note: --min-deletes counts each revision alone, and misses a burst of {}",
            burst.line
        );
    }
}

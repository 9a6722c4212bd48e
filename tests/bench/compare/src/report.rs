//! The report of a comparison, as text and as JSON.

use std::fmt::{self, Display, Formatter};

use serde::Serialize;

use super::faults::figures::FaultRow;
use super::rows::{Group, ROWS, Row};
use super::statistics::Spread;
use super::{Measured, Pair, Setup, pods, rates};

const TARGETS: [&str; 3] = ["must", "goal", "stretch"];
/// A null run with fewer ratios is too often on one side of 1.0 by chance.
const NULL_RATIOS_MIN: usize = 3;
/// Figures that count rare events, which a median would hide.
const EVENTS: [&str; 6] = [
    "elections",
    "lost_leases",
    "pods_failed",
    "pods_catch_up_failed",
    "replacement_failed",
    "sustained_failed",
];
/// A lone put may take this time in addition to that of the disk.
const LONE_PUT_ABOVE_DISK_US: f64 = 150.0;
/// The figures of a quiet client beside a flood, each with its text and its highest value.
const GREEDY_TARGETS: [(&str, &str, f64); 3] = [
    ("listed_put", "Greedy: put p99 beside lists, ms", 25.0),
    ("listed_get", "Greedy: get p99 beside lists, ms", 25.0),
    ("listed_memory", "Greedy: memory during lists, MiB", 300.0),
];

#[derive(Debug, Serialize)]
pub struct Report {
    /// The paths of the two programs, Quorate first.
    pub programs: [String; 2],
    pub rows: Vec<ReportRow>,
    pub syncs: Vec<SyncRow>,
    pub faults: Vec<FaultRow>,
    /// Targets that are no ratios, and figures without a row.
    pub notes: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct ReportRow {
    pub group: Group,
    pub what: &'static str,
    /// The unit of `etcd` and `ours`.
    pub unit: &'static str,
    /// The medians of the figures.
    pub etcd: f64,
    pub ours: f64,
    /// Quorate divided by etcd.
    pub ratio: Spread,
    /// etcd divided by etcd, if there were at least two pairs.
    pub null: Option<Spread>,
    /// The highest ratios that meet *must*, *goal* and *stretch*.
    pub targets: [f64; 3],
    /// The best target that is met.
    pub met: Option<&'static str>,
    /// Whether the null run contains 1.0. If not, the row means nothing. `None` if the null run is too short.
    pub is_valid: Option<bool>,
}

/// The number of `fdatasync` and `fsync` calls from start to end of each server.
#[derive(Debug, Serialize)]
pub struct SyncRow {
    pub clients: usize,
    /// Acknowledged puts.
    pub puts: u64,
    pub etcd: u64,
    pub ours: u64,
}

impl Report {
    pub(super) fn new(
        setup: &Setup,
        measured: &[Measured],
        syncs: Vec<SyncRow>,
        faults: Vec<FaultRow>,
    ) -> Report {
        let row = |row: &Row| {
            let measured = measured.iter().find(|one| one.groups.contains(&row.group))?;
            ReportRow::new(row, measured)
        };
        Report {
            programs: [&setup.ours, &setup.etcd].map(|program| program.path.display().to_string()),
            rows: all_rows().filter_map(row).collect(),
            syncs,
            faults,
            notes: measured
                .iter()
                .flat_map(|one| [conditions(one), other_figures(one)].concat())
                .collect(),
        }
    }
}

impl ReportRow {
    /// Returns `None` if the samples lack the figure.
    fn new(row: &Row, measured: &Measured) -> Option<ReportRow> {
        let ratio = Spread::of_ratios(&figures(&measured.pairs, row.figure)?)?;
        let null = figures(&measured.null, row.figure).and_then(|null| Spread::of_ratios(&null));
        let met = TARGETS.into_iter().zip(row.targets).rev();
        let met = met.filter(|(_, target)| ratio.median <= *target).map(|(name, _)| name).next();
        let (ours, etcd) = medians(&measured.pairs, row.figure)?;
        Some(ReportRow {
            group: row.group,
            what: row.what,
            unit: row.unit,
            etcd,
            ours,
            ratio,
            null,
            targets: row.targets,
            met,
            is_valid: null
                .filter(|null| null.count >= NULL_RATIOS_MIN)
                .map(|null| null.contains_one()),
        })
    }

    fn verdict(&self) -> String {
        let met =
            self.met.map_or("no target is met".to_owned(), |target| format!("meets {target}"));
        match self.is_valid {
            Some(true) => met,
            Some(false) => "invalid: the null run does not contain 1.0".to_owned(),
            None => format!("{met} (without a null run)"),
        }
    }
}

fn all_rows() -> impl Iterator<Item = &'static Row> {
    ROWS.iter().chain(rates::rows::ROWS.as_flattened()).chain(&pods::rows::ROWS)
}

/// Returns a figure of all pairs, or `None` if a sample lacks it.
fn figures(pairs: &[Pair], figure: &str) -> Option<Vec<(f64, f64)>> {
    pairs.iter().map(|(ours, etcd)| Some((*ours.get(figure)?, *etcd.get(figure)?))).collect()
}

/// Returns the median of a figure for Quorate and for etcd.
fn medians(pairs: &[Pair], figure: &str) -> Option<(f64, f64)> {
    let (ours, etcd): (Vec<f64>, Vec<f64>) = figures(pairs, figure)?.into_iter().unzip();
    Some((Spread::of(&ours)?.median, Spread::of(&etcd)?.median))
}

/// Returns a note for each target that compares two figures of Quorate.
fn conditions(measured: &Measured) -> Vec<String> {
    let ours = |figure: &str| {
        let figures = measured.pairs.iter().map(|(ours, _)| ours.get(figure).copied());
        Some(Spread::of(&figures.collect::<Option<Vec<f64>>>()?)?.median)
    };
    let mut notes = Vec::new();
    let mut add = |text: &str, figure: Option<f64>, most: Option<f64>| {
        if let (Some(figure), Some(most)) = (figure, most) {
            let met = if figure <= most { "met" } else { "not met" };
            notes.push(format!("{text}: {} of at most {}: {met}", short(figure), short(most)));
        }
    };
    let disk = ours("fdatasync_p50_us").map(|disk| disk + LONE_PUT_ABOVE_DISK_US);
    add("PutLatency: median put against fdatasync of the disk + 150 us", ours("lone_p50"), disk);
    if measured.groups.contains(&Group::Count) {
        let get = ours("get_us").map(|get| get * 1.2);
        add("Count stretch: count against 1.2 gets, us", ours("count_now"), get);
        add("Count stretch: count in the past against 1.2 gets, us", ours("count_past"), get);
    }
    let live = ours("live_mib").map(|live| live * 1.3);
    add("StoreSize stretch: state store against 1.3 x live data, MiB", ours("compacted_end"), live);
    add(
        "Archive: largest lag at 2,000 puts of 1 KiB per second, s",
        ours("archive_lag_s"),
        Some(15.0),
    );
    add("Archive: peak memory of the archiver, MiB", ours("archiver_peak_mib"), Some(100.0));
    let alone = ours("steady_p99_us").map(|alone| alone * 1.2);
    add(
        "Archive: put p99 against 1.2 x that without the archiver, us",
        ours("followed_p99_us"),
        alone,
    );
    add("NodeLeases: p99 of the watcher's lag, ms", ours("node_watcher_p99"), Some(100.0));
    for (figure, text, most) in GREEDY_TARGETS {
        add(text, ours(figure), Some(most));
    }
    notes
}

/// Returns a note with the medians of each figure that has no row.
fn other_figures(measured: &Measured) -> Vec<String> {
    let Some((sample, _)) = measured.pairs.first() else { return Vec::new() };
    let has_row = |figure: &str| all_rows().any(|row| row.figure == figure);
    sample
        .keys()
        .filter(|figure| !has_row(figure))
        .filter_map(|figure| {
            let groups = &measured.groups;
            if EVENTS.contains(figure) {
                let all = figures(&measured.pairs, figure)?.into_iter();
                let (ours, etcd) = all.fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
                return Some(format!(
                    "{groups:?} {figure} in all samples: quorate {ours}, etcd {etcd}"
                ));
            }
            let (ours, etcd) = medians(&measured.pairs, figure)?;
            Some(format!("{groups:?} {figure}: quorate {}, etcd {}", short(ours), short(etcd)))
        })
        .collect()
}

/// Formats a figure with about four digits.
pub(super) fn short(figure: f64) -> String {
    let digits = match figure.abs() {
        size if size >= 1000.0 => 0,
        size if size >= 10.0 => 1,
        _ => 3,
    };
    format!("{figure:.digits$}")
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\nagainst {}; lower is better\n", self.programs[0], self.programs[1])?;
        for row in &self.rows {
            let (etcd, ours) = (short(row.etcd), short(row.ours));
            writeln!(f, "{:?}: {} [{}]", row.group, row.what, row.unit)?;
            let null = row.null.map_or("none".to_owned(), |null| range(&null));
            let ratio = range(&row.ratio);
            writeln!(f, "    ratio {ratio} | null run {null} | etcd {etcd} | quorate {ours}")?;
            let targets = TARGETS.into_iter().zip(row.targets).filter(|(_, target)| *target > 0.0);
            let targets: Vec<_> = targets.map(|(name, most)| format!("{name} {most}")).collect();
            writeln!(f, "    {}: {}", targets.join(", "), row.verdict())?;
        }
        for SyncRow { clients, puts, etcd, ours } in &self.syncs {
            let met = if *clients > 1 || ours >= puts { "" } else { ": LESS than one per put" };
            writeln!(
                f,
                "syncs of {puts} puts, {clients} clients: etcd {etcd}, quorate {ours}{met}"
            )?;
        }
        for row in &self.faults {
            writeln!(f, "{row}")?;
        }
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        Ok(())
    }
}

fn range(spread: &Spread) -> String {
    let Spread { low, median, high, count } = spread;
    format!("{median:.2} [{low:.2} .. {high:.2}, {count} pairs]")
}

#[cfg(test)]
mod tests {
    use super::super::sample::Sample;
    use super::*;

    fn row(ours: f64, null: &[f64]) -> ReportRow {
        let sample = |figure| Sample::from([("put_cpu", figure)]);
        let measured = Measured {
            groups: vec![Group::Put],
            null: null.iter().map(|&null| (sample(null), sample(1.0))).collect(),
            pairs: vec![(sample(ours), sample(1.0))],
        };
        ReportRow::new(&ROWS[0], &measured).unwrap()
    }

    #[test]
    fn best_target_that_is_met_is_named() {
        let met = |ours| row(ours, &[1.0; NULL_RATIOS_MIN]).verdict();
        assert_eq!(
            [0.8, 0.7, 0.3, 0.2].map(met),
            ["no target is met", "meets must", "meets goal", "meets stretch"]
        );
    }

    #[test]
    fn null_run_decides_whether_a_row_is_valid() {
        assert!(row(0.5, &[1.1; NULL_RATIOS_MIN]).verdict().starts_with("invalid"));
        for null in [&[][..], &[1.0], &[1.1; NULL_RATIOS_MIN - 1]] {
            assert_eq!(row(0.5, null).verdict(), "meets must (without a null run)");
        }
    }
}

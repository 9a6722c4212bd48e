//! Renders samples as Markdown tables, and puts them in the place of a page's former tables.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::run::{Figures, Run, Samples, worst_of};
use crate::statistics::Spread;

/// Each unit has a thousand of the one before.
const TIME_UNITS: [&str; 3] = ["µs", "ms", "s"];
/// The only unit of which more is better.
const RATE_UNIT: &str = "a second";

/// The samples of each run.
pub(super) type Results = BTreeMap<String, Samples>;

/// A table has either `ratios`, or `columns` and `values`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Table {
    pub(super) heading: String,
    ratios: Vec<RatioRow>,
    columns: Vec<Column>,
    values: Vec<ValueRow>,
}

/// A label, a run, a figure and its unit.
#[derive(Deserialize)]
pub(super) struct RatioRow(String, String, String, String);

/// A label, a figure and its unit.
#[derive(Deserialize)]
struct ValueRow(String, String, String);

/// A title, a run and its server.
#[derive(Deserialize)]
struct Column(String, String, Side);

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Side {
    Ours,
    Etcd,
}

impl Table {
    pub(super) fn figures_of(&self, run: &str) -> Vec<&str> {
        if self.columns.iter().any(|Column(_, name, _)| name == run) {
            return self.values.iter().map(|ValueRow(_, figure, _)| figure.as_str()).collect();
        }
        let rows = self.ratios.iter().filter(|RatioRow(_, name, ..)| name == run);
        rows.map(|RatioRow(_, _, figure, _)| figure.as_str()).collect()
    }

    pub(super) fn render(&self, results: &Results) -> anyhow::Result<String> {
        let mut text = if self.columns.is_empty() {
            head(["Quorate", "etcd", "ratio", "range", "A/A"])
        } else {
            head(self.columns.iter().map(|Column(title, ..)| title.as_str()))
        };
        for row in &self.ratios {
            text += &line(&ratio_cells(row, results)?);
        }
        for ValueRow(label, figure, unit) in &self.values {
            let mut cells = vec![label.clone()];
            for Column(_, run, side) in &self.columns {
                let cell = results.get(run).and_then(|run| value_cell(run, *side, figure, unit));
                cells.push(cell.with_context(|| missing(run, figure))?);
            }
            text += &line(&cells);
        }
        Ok(text)
    }
}

/// Returns the table of the README.
pub(super) fn headlines(
    rows: &[RatioRow],
    runs: &BTreeMap<String, Run>,
    results: &Results,
) -> anyhow::Result<String> {
    let mut text = head(["members", "Quorate", "etcd", "ratio"]);
    for row @ RatioRow(_, run, ..) in rows {
        let [label, ours, etcd, ratio, ..] = ratio_cells(row, results)?;
        text += &line(&[label, runs[run].members.to_string(), ours, etcd, ratio]);
    }
    Ok(text)
}

fn ratio_cells(row: &RatioRow, results: &Results) -> anyhow::Result<[String; 6]> {
    let RatioRow(label, run, figure, unit) = row;
    let values = |pairs: &[(Figures, Figures)]| -> Option<Vec<(f64, f64)>> {
        pairs.iter().map(|(ours, etcd)| Some((*ours.get(figure)?, *etcd.get(figure)?))).collect()
    };
    let cells = results.get(run).and_then(|samples| {
        let pairs = values(&samples.pairs)?;
        let ratio = Spread::of_ratios(&pairs)?;
        // A figure that is measured once stands in each pair.
        let is_single = pairs.iter().all(|pair| *pair == pairs[0]);
        let null = Spread::of_ratios(&values(&samples.null)?).filter(|_| !is_single);
        let is_like_null = null.is_some_and(|null| (null.low..=null.high).contains(&ratio.median));
        let remark = if ratio.contains_one() || is_like_null { ", within the noise" } else { "" };
        let etcd_wins = if unit == RATE_UNIT { ratio.median < 1.0 } else { ratio.median > 1.0 };
        let (ours, etcd): (Vec<f64>, Vec<f64>) = pairs.into_iter().unzip();
        Some([
            format!("{label}{remark}"),
            quantity(Spread::of(&ours)?.median, unit),
            quantity(Spread::of(&etcd)?.median, unit),
            bold_if(etcd_wins, ratio_text(ratio.median)),
            if is_single { "one pair".to_owned() } else { range(ratio) },
            null.map(range).unwrap_or_default(),
        ])
    });
    cells.with_context(|| missing(run, figure))
}

fn value_cell(samples: &Samples, side: Side, figure: &str, unit: &str) -> Option<String> {
    let (ours, etcd) = samples.pairs.first()?;
    let figures = match side {
        Side::Ours => ours,
        Side::Etcd => etcd,
    };
    let value = *figures.get(figure)?;
    let text = bold_if(etcd.get(figure).is_some_and(|etcd| value > *etcd), quantity(value, unit));
    Some(match figures.get(&worst_of(figure)) {
        Some(worst) => format!("{text} ({})", quantity(*worst, unit)),
        None => text,
    })
}

fn missing(run: &str, figure: &str) -> String {
    format!("the samples lack {figure}; delete {run}.json, and repeat the command")
}

fn head<'a>(titles: impl IntoIterator<Item = &'a str>) -> String {
    let titles = Vec::from_iter(titles);
    format!("| measurement | {} |\n|---|{}\n", titles.join(" | "), "---|".repeat(titles.len()))
}

fn line(cells: &[String]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

fn bold_if(is_bold: bool, text: String) -> String {
    if is_bold { format!("**{text}**") } else { text }
}

fn ratio_text(ratio: f64) -> String {
    let decimals = if ratio < 0.01 { 4 } else { 2 };
    format!("{ratio:.decimals$}")
}

fn range(spread: Spread) -> String {
    let [low, high] = [spread.low, spread.high].map(ratio_text);
    if low == high { low } else { format!("{low}–{high}") }
}

/// Formats a value with at least two digits. A time takes the largest unit that keeps it above 1.
fn quantity(value: f64, unit: &str) -> String {
    if let Some(at) = TIME_UNITS.iter().position(|known| *known == unit) {
        if value < 1.0 && at > 0 {
            return quantity(value * 1e3, TIME_UNITS[at - 1]);
        }
        if value > 1e3 && at + 1 < TIME_UNITS.len() {
            return quantity(value / 1e3, TIME_UNITS[at + 1]);
        }
    }
    let is_count = unit.is_empty() && value.fract() == 0.0;
    let number = if value < 9.95 && !is_count {
        format!("{value:.1}")
    } else {
        grouped(value.round() as u64)
    };
    format!("{number} {unit}").trim_end().to_owned()
}

fn grouped(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", grouped(thousands), number % 1000),
    }
}

/// Replaces all tables of the section with this heading.
pub(super) fn replace(page: &str, heading: &str, tables: &[String]) -> anyhow::Result<String> {
    let lines = Vec::from_iter(page.split_inclusive('\n'));
    let mut text = String::new();
    let mut is_inside = false;
    let mut found = 0;
    for block in lines.chunk_by(|one, next| one.starts_with('|') && next.starts_with('|')) {
        if let Some(title) = block[0].strip_prefix("## ") {
            is_inside = title.trim_end() == heading;
        }
        if is_inside && block[0].starts_with('|') {
            text += tables.get(found).map_or("", String::as_str);
            found += 1;
        } else {
            text += &block.concat();
        }
    }
    let planned = tables.len();
    ensure!(found == planned, "the section {heading:?} has {found} tables, but the plan {planned}");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(pairs: &[(f64, f64)], null: &[(f64, f64)]) -> String {
        let figures = |value| Figures::from([("time".to_owned(), value)]);
        let all = |pairs: &[_]| pairs.iter().map(|&(a, b)| (figures(a), figures(b))).collect();
        let results =
            Results::from([("run".into(), Samples { pairs: all(pairs), null: all(null) })]);
        let row = RatioRow("put".into(), "run".into(), "time".into(), "s".into());
        ratio_cells(&row, &results).unwrap().join("|")
    }

    #[test]
    fn rows_mark_losses_and_noise() {
        assert_eq!(row(&[(0.95, 1900.0)], &[]), "put|950 ms|1,900 s|0.0005|one pair|");
        assert_eq!(
            row(&[(3.0, 2.0), (5.0, 2.0)], &[(2.2, 2.0)]),
            "put|4.0 s|2.0 s|**2.00**|1.50–2.50|1.10"
        );
        assert!(row(&[(1.0, 2.0), (2.2, 2.0)], &[]).starts_with("put, within the noise|"));
        assert!(
            row(&[(0.9, 1.0), (0.8, 1.0)], &[(0.8, 1.0), (1.1, 1.0)])
                .starts_with("put, within the noise|")
        );
    }

    #[test]
    fn only_tables_of_the_section_change() {
        let page = "## A\n|a|\n## B\ntext\n|b|\n|b|\n\n|c|\n## C\n|d|\n";
        let tables = ["|1|\n", "|2|\n"].map(str::to_owned);
        let expected = "## A\n|a|\n## B\ntext\n|1|\n\n|2|\n## C\n|d|\n";
        assert_eq!(replace(page, "B", &tables).unwrap(), expected);
        assert!(replace(page, "B", &tables[..1]).is_err() && replace(page, "D", &tables).is_err());
    }
}

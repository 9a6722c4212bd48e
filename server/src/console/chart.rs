//! Draws the timeline as a line chart. The SVG has percentages as coordinates, and stretches to its box.

use std::fmt::Write as _;

use askama::Template;
use quorate_base::text::{compact, size};

use super::activity::{Point, TIMELINE_SECONDS, Timeline};
use super::cluster::SAMPLE_INTERVAL;
use super::name::Name;

/// A young console shows a shorter time, so that its lines are not squeezed.
const SPANS_SECONDS: [u64; 3] = [60, 120, TIMELINE_SECONDS];
/// The stylesheet has colors for so many lines.
const COLORS: usize = 6;

#[derive(Clone, Copy)]
pub(super) enum Unit {
    PerSecond,
    Milliseconds,
    Bytes,
}

/// One value for each point of the timeline. A missing value leaves a gap.
pub(super) struct Line {
    label: Name,
    values: Vec<Option<f64>>,
}

#[derive(Template)]
#[template(path = "chart.html")]
pub(super) struct Chart {
    title: &'static str,
    unit: Unit,
    lines: Vec<Line>,
    /// The time from each point to the last point.
    ages_seconds: Vec<f64>,
    span_seconds: u64,
    top: f64,
    /// The text of a chart without values.
    absence: &'static str,
}

/// The area around one point in time, which shows the values under the pointer.
struct Column {
    x: f64,
    text: String,
}

impl Unit {
    pub(super) fn show(self, value: f64) -> String {
        match self {
            Self::PerSecond if value > 0.0 && value < 9.95 => {
                format!("{value:.1}").replace(".0", "")
            }
            Self::PerSecond => compact(value),
            // The first bucket of the histograms ends here.
            Self::Milliseconds if value < 1.0 => "<1 ms".to_owned(),
            Self::Milliseconds if value < 999.5 => format!("{value:.0} ms"),
            Self::Milliseconds => format!("{:.1} s", value / 1000.0),
            Self::Bytes => size(value as u64),
        }
    }
}

impl Line {
    pub(super) fn new(
        label: Name,
        timeline: &Timeline,
        value: &dyn Fn(&Point) -> Option<f64>,
    ) -> Self {
        Self { label, values: timeline.0.iter().map(value).collect() }
    }
}

impl Chart {
    pub(super) fn new(
        title: &'static str,
        unit: Unit,
        timeline: &Timeline,
        lines: Vec<Line>,
        absence: &'static str,
    ) -> Self {
        let age = |point: &Point| {
            timeline.0.back().map_or(0.0, |last| (last.at - point.at).as_secs_f64())
        };
        let ages_seconds = Vec::from_iter(timeline.0.iter().map(age));
        let oldest = ages_seconds.first().copied().unwrap_or_default();
        let span_seconds = SPANS_SECONDS.into_iter().find(|span| *span as f64 >= oldest);
        let values = lines.iter().flat_map(|line| line.values.iter().flatten());
        let top = round_up(values.copied().fold(0.0, f64::max));
        let span_seconds = span_seconds.unwrap_or(TIMELINE_SECONDS);
        Self { title, unit, lines, ages_seconds, span_seconds, top, absence }
    }

    fn is_empty(&self) -> bool {
        self.lines.iter().all(|line| line.values.iter().all(Option::is_none))
    }

    fn x(&self, at: usize) -> f64 {
        100.0 - 100.0 * self.ages_seconds[at] / self.span_seconds as f64
    }

    fn path(&self, line: &Line) -> String {
        let mut path = String::new();
        for (at, value) in line.values.iter().enumerate() {
            let Some(value) = value else { continue };
            let y = 100.0 - 100.0 * value / self.top;
            let is_joined = at > 0 && line.values[at - 1].is_some();
            // Writing to a string cannot fail. With `h0`, a lone value shows as a dot.
            let _ = if is_joined {
                write!(path, "L{:.2} {y:.1}", self.x(at))
            } else {
                write!(path, "M{:.2} {y:.1}h0", self.x(at))
            };
        }
        path
    }

    fn value(&self, line: &Line, at: usize) -> String {
        line.values
            .get(at)
            .copied()
            .flatten()
            .map_or("–".to_owned(), |value| self.unit.show(value))
    }

    fn last_value(&self, line: &Line) -> String {
        self.value(line, line.values.len().saturating_sub(1))
    }

    fn column_width(&self) -> f64 {
        100.0 * SAMPLE_INTERVAL.as_secs_f64() / self.span_seconds as f64
    }

    fn columns(&self) -> Vec<Column> {
        let column = |(at, age)| {
            let value = |line: &Line| format!("\n{}: {}", line.label.text, self.value(line, at));
            let values: String = self.lines.iter().map(value).collect();
            Column {
                x: self.x(at) - self.column_width() / 2.0,
                text: format!("{age:.0} s ago{values}"),
            }
        };
        self.ages_seconds.iter().enumerate().map(column).collect()
    }
}

/// Returns a round number above `value` whose half is round too. It is at least 2.
fn round_up(value: f64) -> f64 {
    let power = 10_f64.powf(value.max(1.0).log10().floor());
    let mut tops = [2.0, 4.0, 6.0, 8.0, 10.0].into_iter().map(|digit| digit * power);
    tops.find(|top| *top >= value * 1.05).unwrap_or(12.0 * power)
}

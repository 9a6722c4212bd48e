//! Draws the ratios of a table in the manual as a bar chart.
//!
//! The test target `docs` includes this file too, so it imports nothing from its crate.

use std::fmt::Write as _;

pub(super) const README_HEADING: &str = "Compared with etcd";

/// Lengths in pixels.
const WIDTH: f64 = 860.0;
const LABEL_WIDTH: f64 = 430.0;
const ROW_HEIGHT: f64 = 20.0;
const TOP: f64 = 46.0;
/// The length of a bar whose ratio is 1.
const UNIT: f64 = 200.0;
/// A longer bar would push its number out of the picture.
const BAR_MAX: f64 = 390.0;

/// Returns the first column and the column `ratio` of the first table after `heading`.
pub(super) fn ratios<'a>(page: &'a str, heading: &str) -> Vec<(&'a str, f64)> {
    let (_, section) = page.split_once(heading).expect("the page has the heading");
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let mut rows = lines
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>());
    let column = rows.next().and_then(|head| head.iter().position(|name| *name == "ratio"));
    let column = column.expect("the table has ratios");
    let ratio = |cell: &str| cell.trim_matches('*').parse().expect("a ratio is a number");
    rows.skip(1).map(|cells| (cells[0], ratio(cells[column]))).collect()
}

/// Returns an SVG image.
pub(super) fn bars(ratios: &[(&str, f64)]) -> String {
    let bottom = TOP + ROW_HEIGHT * ratios.len() as f64;
    let (height, equal) = (bottom + 10.0, LABEL_WIDTH + UNIT);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="12">
<rect width="{WIDTH}" height="{height}" fill="white"/>
<text x="10" y="20" font-size="14" font-weight="bold">Quorate divided by etcd. Lower is better.</text>
<text x="{equal}" y="38" text-anchor="middle">etcd</text>
<path d="M{equal} 42V{bottom}" stroke="#888" stroke-dasharray="3"/>
"##
    );
    for (row, (label, ratio)) in ratios.iter().enumerate() {
        let label = label.replace('`', "").replace('&', "&amp;").replace('<', "&lt;");
        let (y, width) =
            (TOP + ROW_HEIGHT * row as f64, (ratio * UNIT).round().clamp(1.0, BAR_MAX));
        let (base, left, right) = (y + 11.0, LABEL_WIDTH - 8.0, LABEL_WIDTH + width + 5.0);
        let color = if *ratio > 1.0 { "#d55e00" } else { "#0072b2" };
        writeln!(
            svg,
            r#"<text x="{left}" y="{base}" text-anchor="end">{label}</text><rect x="{LABEL_WIDTH}" y="{y}" width="{width}" height="14" fill="{color}"/><text x="{right}" y="{base}">{ratio:.2}</text>"#
        )
        .expect("writing to memory cannot fail");
    }
    svg + "</svg>\n"
}

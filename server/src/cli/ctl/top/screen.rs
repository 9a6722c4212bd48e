//! The report of `top` as tables: whole for a pipe, or as a frame that fits a terminal.
//!
//! Names come last in a line. So a long name or a wide character moves no column.

use std::time::Duration;

use quorate_base::text::{escaped, key, quote};
use quorate_member::load::{ClientName, Counts, Dimension, Measure};

use super::report::{RankedTree, RankedWindow, Report};
use crate::cli::common::terminal;
use crate::client::CallError;
use crate::client::load::{ClusterLoad, ESTIMATE, cell};

/// The width of each column of numbers, in the order of [`Measure::ALL`].
const WIDTHS: [usize; 7] = [6, 7, 7, 5, 7, 6, 5];
const SHARE_WIDTH: usize = 5;
const BAR_WIDTH: usize = 10;
/// A narrower terminal needs the space for the names.
const COLUMNS_WITH_BAR_MIN: usize = 110;
/// A window has a title, and each of its two tables an empty line, a header and a total.
const LINES_BESIDE_ROWS: usize = 7;
/// The terminal shows a further window only if each table still gets four rows.
const WINDOW_LINES_MIN: usize = LINES_BESIDE_ROWS + 2 * 4;
const LEGEND: &str =
    "~ marks an estimate: the true number is higher by at most 2.5 % of the total.";

#[derive(Clone, Copy)]
pub(super) struct Terminal {
    columns: usize,
    lines: usize,
    has_styles: bool,
}

impl Terminal {
    pub(super) fn current() -> Self {
        let (columns, lines) = terminal::size().unwrap_or((80, 24));
        Self {
            columns,
            lines,
            has_styles: std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        }
    }
}

/// A parameter of the terminal's SGR sequence.
#[derive(Clone, Copy)]
enum Style {
    Plain = 0,
    Bold = 1,
    Dim = 2,
    Inverse = 7,
    Yellow = 33,
}

struct Line(Style, String);

/// The space for one table.
#[derive(Clone, Copy)]
struct Layout {
    order: Measure,
    columns: usize,
    /// The lines for the rows.
    rows: usize,
    has_bar: bool,
    /// For each column of numbers.
    is_shown: [bool; 7],
}

/// Returns all lines of the report, without control characters.
pub(super) fn page(report: &Report<'_>, columns: usize) -> Vec<String> {
    let layout = Layout {
        order: report.order,
        columns,
        rows: usize::MAX,
        has_bar: false,
        is_shown: [true; 7],
    };
    let lines = [member_lines(report.load), tables(&report.windows, layout), legend(report)];
    lines.into_iter().flatten().map(|Line(_, text)| text).collect()
}

/// Returns the text that replaces the content of the terminal. `failure` is the reason why the report is old.
pub(super) fn frame(
    report: &Report<'_>,
    failure: Option<&CallError>,
    terminal: Terminal,
) -> String {
    let mut lines = member_lines(report.load);
    if let Some(failure) = failure {
        let reason = printable(failure.to_string().as_bytes());
        lines[0] = Line(Style::Yellow, format!("These numbers are old: {reason}"));
    }

    // The tables share the free lines. The last line of the terminal stays empty, for the cursor.
    let legend = legend(report);
    let free_lines = terminal.lines.saturating_sub(lines.len() + legend.len() + 1);
    let shown = (free_lines / WINDOW_LINES_MIN).max(1).min(report.windows.len());
    let (windows, hidden) = report.windows.split_at(shown);
    let window_lines = free_lines / shown.max(1);
    let layout = Layout {
        order: report.order,
        columns: terminal.columns,
        rows: (window_lines.saturating_sub(LINES_BESIDE_ROWS) / 2).max(1),
        has_bar: terminal.columns >= COLUMNS_WITH_BAR_MIN,
        is_shown: [true; 7],
    };
    if failure.is_none() {
        lines[0].1 += "; q quits";
    }
    if !hidden.is_empty() && failure.is_none() {
        lines[0].1 += "; for minutes, use --window=5m";
    }
    lines.extend(tables(windows, layout));
    lines.extend(legend);

    // Moves the cursor home, and turns off wrapping while it draws. Erasing line by line does not flicker.
    let mut frame = String::from("\x1b[H\x1b[?7l");
    for Line(style, text) in lines.iter().take(terminal.lines - 1) {
        let style = if terminal.has_styles { *style } else { Style::Plain };
        let width = if matches!(style, Style::Inverse) { terminal.columns } else { 0 };
        let text = shortened(text, terminal.columns);
        frame += &format!("\x1b[2K\x1b[{}m{text:width$}\x1b[0m\n", style as u8);
    }
    frame + "\x1b[J\x1b[?7h"
}

fn member_lines(load: &ClusterLoad) -> Vec<Line> {
    let all = load.members.len();
    let counted = load.members.iter().filter(|member| member.absence.is_none()).count();
    let mut lines = vec![match (load.has_member_list, all) {
        (true, 1) => Line(Style::Bold, "Load of 1 member".to_owned()),
        (true, _) => Line(Style::Bold, format!("Load of {counted} of {all} members")),
        (false, _) => Line(
            Style::Yellow,
            "Load of the given endpoints only: a learner lists no members, so name a voter"
                .to_owned(),
        ),
    }];
    for member in &load.members {
        let Some(absence) = &member.absence else { continue };
        let name = match member.name.as_str() {
            "" => format!("{:x}", member.id),
            name => printable(name.as_bytes()),
        };
        let reason = printable(absence.to_string().as_bytes());
        lines.push(Line(Style::Yellow, format!("Member {name} {reason}")));
    }
    lines
}

fn legend(report: &Report<'_>) -> Vec<Line> {
    let trees = report.windows.iter().flat_map(|window| [&window.prefixes, &window.clients]);
    let has_estimate = trees.flat_map(|tree| &tree.rows).any(|row| !row.missed.is_zero());
    Vec::from_iter(has_estimate.then(|| Line(Style::Dim, LEGEND.to_owned())))
}

fn tables(windows: &[RankedWindow<'_>], layout: Layout) -> Vec<Line> {
    let empty = || Line(Style::Plain, String::new());
    let mut lines = Vec::new();
    for window in windows {
        let length = window.load.length;
        lines.extend([empty(), Line(Style::Bold, title(window.load.requested_seconds, length))]);
        lines.extend(table(&window.prefixes, length, layout));
        lines.push(empty());
        lines.extend(table(&window.clients, length, layout));
    }
    lines
}

fn title(seconds: u32, length: Duration) -> String {
    let requested = match seconds {
        1 => "Last second".to_owned(),
        60 => "Last minute".to_owned(),
        _ if seconds.is_multiple_of(60) => format!("Last {} minutes", seconds / 60),
        _ => format!("Last {seconds} seconds"),
    };
    match length.as_secs() {
        counted if counted < seconds.into() => format!("{requested} ({counted} s since the start)"),
        _ => requested,
    }
}

fn table(tree: &RankedTree<'_>, length: Duration, mut layout: Layout) -> Vec<Line> {
    let heading = match tree.dimension {
        Dimension::Prefixes => "PREFIX",
        Dimension::Clients => "CLIENT",
    };
    let titles = Measure::ALL.map(column_title);

    // If the names need the space, leave out the columns that have no numbers.
    let names = Vec::from_iter(tree.rows.iter().map(|row| row_name(tree.dimension, &row.name)));
    let longest = names.iter().take(layout.rows).map(|name| name.chars().count()).max();
    if numbers(&titles, "", "", layout).len() + longest.unwrap_or(0) > layout.columns {
        layout.is_shown = Measure::ALL.map(|it| it == layout.order || tree.total[it] > 0);
    }
    let mut lines = vec![Line(Style::Inverse, numbers(&titles, "SHARE", "", layout) + heading)];

    let cells = |counts: Counts, missed: Counts| {
        Measure::ALL.map(|measure| cell(measure, counts[measure], missed[measure] > 0, length))
    };
    let mut hidden = tree.rows.len();
    for (row, name) in tree.rows.iter().zip(&names) {
        let share = row.counts[layout.order] as f64 / tree.total[layout.order].max(1) as f64;
        let mark = if row.missed[layout.order] > 0 { ESTIMATE } else { "" };
        let percent = format!("{mark}{:.0}%", share * 100.0);
        let numbers = numbers(&cells(row.counts, row.missed), &percent, &bar(share), layout);
        let texts = terminal::row(&numbers, name, layout.columns);
        let used = lines.len() - 1;
        if used > 0 && used + texts.len() > layout.rows {
            break;
        }
        lines.extend(texts.into_iter().map(|text| Line(Style::Plain, text)));
        hidden -= 1;
    }

    let label = match hidden {
        0 => "total".to_owned(),
        hidden => format!("total; {hidden} more: --once"),
    };
    let totals = numbers(&cells(tree.total, Counts::default()), "", "", layout);
    lines.push(Line(Style::Dim, totals + &label));
    lines
}

/// Returns the part of a line that precedes the name.
fn numbers(cells: &[String; 7], share: &str, bar: &str, layout: Layout) -> String {
    let shown = cells.iter().zip(WIDTHS).zip(layout.is_shown).filter(|(_, is_shown)| *is_shown);
    let cells = shown.map(|((cell, width), _)| format!("{cell:>width$} "));
    let mut line = cells.collect::<String>() + &format!("{share:>SHARE_WIDTH$} ");
    if layout.has_bar {
        line += &format!("{bar:BAR_WIDTH$}");
    }
    line + " "
}

fn column_title(measure: Measure) -> String {
    let title = match measure {
        Measure::Requests => "REQ/s",
        Measure::ReadBytes => "READ/s",
        Measure::WrittenBytes => "WRITE/s",
        Measure::Watchers => "WATCH",
        Measure::Events => "EVENT/s",
        Measure::Errors => "ERRORS",
        Measure::SlowRequests => "SLOW",
    };
    title.to_owned()
}

fn bar(share: f64) -> String {
    const EIGHTHS: [&str; 8] =
        ["", "\u{258f}", "\u{258e}", "\u{258d}", "\u{258c}", "\u{258b}", "\u{258a}", "\u{2589}"];
    let eighths = (share.min(1.0) * (BAR_WIDTH * 8) as f64).round() as usize;
    "\u{2588}".repeat(eighths / 8) + EIGHTHS[eighths % 8]
}

fn row_name(dimension: Dimension, name: &[u8]) -> String {
    if dimension == Dimension::Prefixes {
        return if name.is_empty() { "(ranges over all keys)".to_owned() } else { key(name) };
    }
    let ClientName { user, host, port } = ClientName::parse(name);
    let address = match (host, port) {
        (None, _) if user.is_empty() => "(all anonymous)".to_owned(),
        (None, _) => "(all addresses)".to_owned(),
        (Some(host), None) => printable(host.as_bytes()),
        (Some(host), Some(port)) => format!("{}:{port}", printable(host.as_bytes())),
    };
    if user.is_empty() { address } else { format!("{} @ {address}", printable(user.as_bytes())) }
}

/// Returns a name or a message without control characters. The text is quoted if it needs an escape.
fn printable(bytes: &[u8]) -> String {
    let text = escaped(bytes);
    if text.as_bytes() == bytes && text.trim() == text { text } else { quote(bytes) }
}

/// Cuts the middle out of a long text, because the end of a prefix says most.
fn shortened(text: &str, width: usize) -> String {
    let len = text.chars().count();
    if len <= width {
        return text.to_owned();
    }
    let kept = width.saturating_sub(1);
    let start = text.chars().take(kept / 4);
    start.chain(['\u{2026}']).chain(text.chars().skip(len - (kept - kept / 4))).collect()
}

#[cfg(test)]
mod tests {
    use quorate_member::load::{Batch, Name};

    use super::*;
    use crate::cli::common::output::Reply as _;
    use crate::client::load::{Absence, MemberLoad, WindowLoad};

    /// Returns a load in which the key `rare` has lost its row once.
    fn load(text: &str) -> ClusterLoad {
        let requests = |count| Counts::of(Measure::Requests, count);
        let mut batch = Batch::default();
        for at in 0..300 {
            batch.push(&Name::of_keys(format!("k{at}").as_bytes(), b""), requests(1));
        }
        batch.push(&Name::of_keys(b"rare", b""), requests(1));
        let crowd = batch.take(Dimension::Prefixes);
        batch.push(&Name::of_keys(b"rare", b""), requests(699));
        batch.push(&Name::of_keys(text.as_bytes(), b""), requests(1000));
        let prefixes = batch.take(Dimension::Prefixes).merged(&crowd);
        batch.push(&Name::of_client(text, "10.0.0.1:80"), requests(2000));
        let clients = batch.take(Dimension::Clients);
        let length = Duration::from_secs(10);
        let member = |absence| MemberLoad { id: 1, name: text.to_owned(), absence };
        ClusterLoad {
            members: vec![member(None), member(Some(Absence::Failed(text.to_owned())))],
            has_member_list: true,
            windows: vec![WindowLoad { requested_seconds: 10, length, prefixes, clients }],
        }
    }

    #[test]
    fn estimates_are_marked() {
        let load = load("shop");
        let report = Report::new(&load, Measure::Requests, 10);
        let page = page(&report, usize::MAX);
        assert_eq!(page[6], "   ~70       -       -     -       -      -     -  ~35%  rare");
        assert_eq!(page[7], "   200       -       -     -       -      -     -        total");
        assert_eq!(
            page[10],
            "   200       -       -     -       -      -     -  100%  shop @ 10.0.0.1:80"
        );
        assert_eq!(page.last().unwrap(), LEGEND);
        let json: serde_json::Value =
            serde_json::from_str(&report.json(false).to_string()).unwrap();
        let rare = &json["windows"][0]["prefixes"][1];
        assert_eq!([&rare["requests"], &rare["at_most"]["requests"]], [699, 700]);
        assert_eq!(json["windows"][0]["clients"][0]["estimated"], false);
    }

    #[test]
    fn hostile_names_stay_text_and_fit() {
        let load = load(&"\x1b]0;title\x07\n\u{9b}\u{202e}".repeat(9));
        let report = Report::new(&load, Measure::Requests, 10);
        let is_text = |text: &str| !text.contains(|c: char| c.is_control() || c == '\u{202e}');
        assert!(page(&report, 80).iter().all(|line| is_text(line)));
        for (columns, lines) in [(1, 1), (40, 5), (80, 24), (200, 60)] {
            let mut frame = frame(&report, None, Terminal { columns, lines, has_styles: false });
            for own in ["[H", "[?7l", "[2K", "[0m", "[J", "[?7h"] {
                frame = frame.replace(&format!("\x1b{own}"), "");
            }
            assert!(frame.lines().count() < lines);
            assert!(frame.lines().all(|line| is_text(line) && line.chars().count() <= columns));
        }
    }
}

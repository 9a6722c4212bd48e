//! Prints a [`Usage`]. Names come last in each line, so no key can shift a column. They are always escaped.

use quorate_base::text::{counted, escaped, grouped, percent, size};
use quorate_logic::usage::{size_bytes, without};
use quorate_proto::insightpb::{KeyUsage, PrefixUsage, UsageTotals};

use crate::cli::common::encode::Json;
use crate::cli::common::output::{self, Format, Reply, Text};
use crate::cli::common::terminal;
use crate::client::usage::{Source, StoreStatus, Usage};

/// The text leaves out the rest of a longer name.
const NAME_BYTES_MAX: usize = 120;
const NOSPACE: &str =
    "Alarm NOSPACE: the cluster refuses puts. Delete keys if needed, and then run";
const MISTYPED_QUOTA: &str =
    "If the alarm followed a restart, first check --quota-backend-bytes on each member for a typo.";
/// A defragmentation is worth its pause only if it frees this much, and a tenth of the file.
const DEFRAG_BYTES_MIN: u64 = 1_000_000;
const BAR_CELLS: u64 = 10;
const LIVE_CELL: &str = "█";
const HISTORY_CELL: &str = "░";

/// A line of a table: numbers, and then any text.
struct Line {
    numbers: Vec<String>,
    name: String,
}

/// A line of the tree: a prefix, or the part of a prefix that no listed child has.
struct Branch {
    name: String,
    totals: UsageTotals,
    children: Vec<Branch>,
}

#[derive(Clone, Copy)]
struct Style {
    hex: bool,
    /// For a terminal that is too narrow, the tree has no bars, and each name continues that of its parent.
    is_narrow: bool,
}

impl Reply for Usage {
    const FORMATS: &'static [Format] = &[Format::Simple, Format::Json];

    fn simple(&self, text: &mut Text) {
        let total = self.total();
        text.line(self.summary());
        self.write_store(text);
        if size_bytes(&total) > 0 {
            let mut lines = self.tree_lines(Style { hex: text.hex, is_narrow: false });
            if table_width(&lines) > terminal::columns() {
                lines = self.tree_lines(Style { hex: text.hex, is_narrow: true });
            }
            write_table(text, &lines);
        }
        self.write_largest_keys(text);
        self.write_rewritten_keys(text);
        if let Source::Pages { spans_revisions } = self.source {
            text.line(
                "\nThe history is missing: etcd and Quorate before 0.3 report only live keys.",
            );
            text.line("To see the history, save a snapshot and run `quorate snapshot usage FILE`.");
            if spans_revisions {
                text.line(
                    "A compaction ran meanwhile, so some keys were counted at a later revision.",
                );
            }
        }
        self.write_reach(text);
    }

    fn json(&self, _: bool) -> Json {
        let response = &self.response;
        let source = match self.source {
            Source::Index => "index",
            Source::Snapshot => "snapshot",
            Source::Pages { .. } => "range",
        };
        let quota_bytes =
            if response.quota_bytes > 0 { response.quota_bytes.into() } else { Json::Null };
        let of_store =
            |part: fn(&StoreStatus) -> Json| self.store.as_ref().map_or(Json::Null, part);
        Json::object([
            ("header", output::header(response.header.as_ref())),
            ("source", source.to_owned().into()),
            ("history_missing", (!self.has_history()).into()),
            ("spans_revisions", (self.source == Source::Pages { spans_revisions: true }).into()),
            ("quota_bytes", quota_bytes),
            ("file_bytes", of_store(|store| store.file_bytes.into())),
            ("file_in_use_bytes", of_store(|store| store.in_use_bytes.into())),
            ("oldest_revision", self.oldest_revision().map_or(Json::Null, Json::from)),
            ("alarms", of_store(|store| Json::list(&store.alarms, |alarm| alarm.into()))),
            ("prefixes", Json::list(&response.prefixes, |prefix| self.prefix_json(prefix))),
            ("largest_keys", Json::list(&response.largest_keys, |key| self.key_json(key))),
            ("rewritten_keys", Json::list(&response.rewritten_keys, |key| self.key_json(key))),
        ])
    }
}

fn needs_defrag(store: &StoreStatus) -> bool {
    let free_bytes = store.file_bytes.saturating_sub(store.in_use_bytes);
    free_bytes >= DEFRAG_BYTES_MIN.max(store.file_bytes / 10)
}

impl Usage {
    fn summary(&self) -> String {
        let total = self.total();
        let revision = self.response.header.unwrap_or_default().revision;
        let keys = counted(total.keys, "key", "keys");
        let mut summary = format!("{keys} at revision {revision}: {} live", size(total.live_bytes));
        if self.has_history() {
            summary += &format!(", {} of history", size(total.history_bytes));
        }
        let quota_bytes = self.response.quota_bytes;
        // Without the history, the share would make a full store look empty.
        if quota_bytes > 0 && self.has_history() {
            summary += &self.share_of_quota(size_bytes(&total));
        }
        summary
    }

    fn share_of_quota(&self, bytes: u64) -> String {
        match self.response.quota_bytes {
            0 => String::new(),
            quota => format!(", {} of the {} quota", percent(bytes, quota), size(quota)),
        }
    }

    /// The store records no times, so only revisions can say how far back the history reaches.
    fn write_reach(&self, text: &mut Text) {
        let Some(oldest) = self.oldest_revision() else { return };
        // A compaction may have passed the revision at which the keys were counted.
        let count = (self.response.header.unwrap_or_default().revision - oldest).max(0);
        let revisions = counted(count.unsigned_abs(), "revision", "revisions");
        text.line(format!(
            "\nThe history reaches back to revision {oldest}, so an undo can go back {revisions}."
        ));
    }

    fn write_store(&self, text: &mut Text) {
        if let Some(store) = self.store_with_unlisted_history() {
            let share = self.share_of_quota(store.file_bytes);
            text.line(format!("The database file has {}{share}.", size(store.file_bytes)));
            let in_use = size(store.in_use_bytes);
            let advice =
                if needs_defrag(store) { "; `quorate ctl defrag` frees the rest" } else { "" };
            text.line(format!("Keys and history use {in_use} of it{advice}."));
        }
        // etcd compares its whole file with the quota. Quorate, which reports its history, counts only keys and history,
        // but it also raises the alarm when disks run low.
        let (defrag, for_disks) = match self.has_history() {
            true => ("", "\nIf a disk is full, also run `defrag --cluster` before you disarm."),
            false => (", `defrag --cluster`", ""),
        };
        for alarm in self.store.iter().flat_map(|store| &store.alarms) {
            text.line(match alarm.as_str() {
                "NOSPACE" => format!(
                    "{NOSPACE}\n`quorate ctl compaction REVISION`{defrag} and `alarm disarm`.{for_disks}\n{MISTYPED_QUOTA}"
                ),
                other => {
                    format!("Alarm {}: see `quorate ctl alarm list`.", escaped(other.as_bytes()))
                }
            });
        }
    }

    /// Returns a number of the history, or a question mark if that is missing.
    fn of_history(&self, number: String) -> String {
        if self.has_history() { number } else { "?".to_owned() }
    }

    fn tree_lines(&self, style: Style) -> Vec<Line> {
        let share = if self.response.quota_bytes > 0 { "QUOTA" } else { "SHARE" };
        let mut lines = vec![titles(&["KEYS", "LEASED", "LIVE", "HISTORY", share, ""], "PREFIX")];
        if let [root, below @ ..] = &self.response.prefixes[..] {
            self.draw(&Branch::of(root, below, b"", style), "", "", &mut lines);
        }
        if style.is_narrow {
            lines.iter_mut().for_each(|line| drop(line.numbers.pop()));
        }
        lines
    }

    /// Appends the lines of a branch. `lead` precedes its name, and `indent` the lines of its children.
    fn draw(&self, branch: &Branch, lead: &str, indent: &str, lines: &mut Vec<Line>) {
        let totals = &branch.totals;
        let total_bytes = size_bytes(&self.total());
        let quota_bytes = self.response.quota_bytes;
        let numbers = vec![
            grouped(totals.keys),
            grouped(totals.leased_keys),
            size(totals.live_bytes),
            self.of_history(size(totals.history_bytes)),
            percent(size_bytes(totals), if quota_bytes > 0 { quota_bytes } else { total_bytes }),
            bar(totals, total_bytes),
        ];
        lines.push(Line { numbers, name: format!("{lead}{}", branch.name) });
        for (at, child) in branch.children.iter().enumerate() {
            let is_last = at + 1 == branch.children.len();
            let (fork, stem) = if is_last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            self.draw(child, &format!("{indent}{fork}"), &format!("{indent}{stem}"), lines);
        }
    }

    fn write_largest_keys(&self, text: &mut Text) {
        let mut lines = vec![titles(&["LIVE", "HISTORY"], "LARGEST KEYS")];
        for key in &self.response.largest_keys {
            let totals = key.totals.unwrap_or_default();
            let numbers =
                vec![size(totals.live_bytes), self.of_history(size(totals.history_bytes))];
            lines.push(Line { numbers, name: name(&key.key, text.hex) });
        }
        write_table(text, &lines);
    }

    fn write_rewritten_keys(&self, text: &mut Text) {
        let mut lines = vec![titles(&["REWRITES", "HISTORY", "VERSION"], "MOST REWRITTEN KEYS")];
        for key in &self.response.rewritten_keys {
            let totals = key.totals.unwrap_or_default();
            let version = match key.version {
                0 => "deleted".to_owned(),
                version => grouped(version.unsigned_abs()),
            };
            let rewrites = self.of_history(grouped(totals.history_rows));
            let numbers = vec![rewrites, self.of_history(size(totals.history_bytes)), version];
            lines.push(Line { numbers, name: name(&key.key, text.hex) });
        }
        write_table(text, &lines);
    }

    fn prefix_json(&self, prefix: &PrefixUsage) -> Json {
        let totals = prefix.totals.unwrap_or_default();
        let mut fields = vec![
            ("prefix", escaped(&prefix.prefix).into()),
            ("prefix_base64", Json::bytes(&prefix.prefix)),
            ("depth", prefix.depth.into()),
            ("child_count", prefix.child_count.into()),
            ("keys", totals.keys.into()),
            ("leased_keys", totals.leased_keys.into()),
        ];
        fields.extend(self.size_fields(&totals));
        Json::Object(fields)
    }

    fn key_json(&self, key: &KeyUsage) -> Json {
        let totals = key.totals.unwrap_or_default();
        let mut fields = vec![
            ("key", escaped(&key.key).into()),
            ("key_base64", Json::bytes(&key.key)),
            ("key_bytes", key.key_bytes.into()),
            ("version", key.version.into()),
            ("leased", (totals.leased_keys > 0).into()),
        ];
        fields.extend(self.size_fields(&totals));
        Json::Object(fields)
    }

    fn size_fields(&self, totals: &UsageTotals) -> [(&'static str, Json); 3] {
        let of_history = |number: u64| if self.has_history() { number.into() } else { Json::Null };
        [
            ("live_bytes", totals.live_bytes.into()),
            ("history_rows", of_history(totals.history_rows)),
            ("history_bytes", of_history(totals.history_bytes)),
        ]
    }
}

impl Branch {
    /// Builds the tree of a prefix from the listed prefixes below it. The children of each branch add up to the branch.
    fn of(prefix: &PrefixUsage, below: &[PrefixUsage], parent: &[u8], style: Style) -> Self {
        let totals = prefix.totals.unwrap_or_default();
        let mut children = Vec::new();
        let mut rest = below;
        while let [child, later @ ..] = rest {
            let descendants = later.iter().take_while(|it| it.depth > child.depth).count();
            children.push(Self::of(child, &later[..descendants], &prefix.prefix, style));
            rest = &later[descendants..];
        }

        // A prefix without listed children needs no further lines.
        if !children.is_empty() {
            let unlisted = prefix.child_count.saturating_sub(children.len() as u64);
            let direct = prefix.direct.unwrap_or_default();
            if size_bytes(&direct) > 0 {
                let at =
                    children.partition_point(|it| size_bytes(&it.totals) >= size_bytes(&direct));
                children.insert(at, Self::leaf("(keys at this level)".to_owned(), direct));
            }
            if unlisted > 0 {
                let others =
                    children.iter().fold(totals, |rest, child| without(rest, child.totals));
                let name = format!("({})", counted(unlisted, "more prefix", "more prefixes"));
                children.push(Self::leaf(name, others));
            }
        }
        let is_all = prefix.prefix.is_empty();
        let own = prefix.prefix.strip_prefix(parent).filter(|_| style.is_narrow);
        let shown = own.unwrap_or(&prefix.prefix);
        let name = if is_all { "(all keys)".to_owned() } else { name(shown, style.hex) };
        Self { name, totals, children }
    }

    fn leaf(name: String, totals: UsageTotals) -> Self {
        Self { name, totals, children: Vec::new() }
    }
}

fn titles(numbers: &[&str], name: &str) -> Line {
    Line { numbers: numbers.iter().map(|&title| title.to_owned()).collect(), name: name.to_owned() }
}

/// Returns the width of each column of numbers. The first line has the titles.
fn widths(lines: &[Line]) -> Vec<usize> {
    let width = |column: usize| lines.iter().map(|line| line.numbers[column].chars().count()).max();
    (0..lines[0].numbers.len()).filter_map(width).collect()
}

fn table_width(lines: &[Line]) -> usize {
    let longest_name = lines.iter().map(|line| line.name.chars().count()).max();
    widths(lines).iter().map(|width| width + 2).sum::<usize>() + longest_name.unwrap_or(0)
}

/// Writes a blank line and a table, unless the table has only its titles.
fn write_table(text: &mut Text, lines: &[Line]) {
    let [_, _, ..] = lines else { return };
    let widths = widths(lines);
    let columns = terminal::columns();
    text.line("");
    for line in lines {
        let cells =
            line.numbers.iter().zip(&widths).map(|(cell, &width)| format!("{cell:>width$}  "));
        text.line(terminal::row(&cells.collect::<String>(), &line.name, columns).join("\n"));
    }
}

/// Returns a key or prefix of bounded length.
fn name(bytes: &[u8], hex: bool) -> String {
    let shown = &bytes[..bytes.len().min(NAME_BYTES_MAX)];
    let cut = if shown.len() < bytes.len() { " …" } else { "" };
    if hex {
        shown.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>() + cut
    } else {
        quorate_base::text::key(shown) + cut
    }
}

/// Draws the share that live bytes and history have of `whole_bytes`.
fn bar(totals: &UsageTotals, whole_bytes: u64) -> String {
    let cells = |bytes: u64| {
        let share = (bytes as f64 / whole_bytes.max(1) as f64).min(1.0);
        (share * BAR_CELLS as f64).round() as usize
    };
    let live = cells(totals.live_bytes);
    let history = cells(size_bytes(totals)) - live;
    let bar = LIVE_CELL.repeat(live) + &HISTORY_CELL.repeat(history);
    format!("{bar:0$}", BAR_CELLS as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defragmentation_is_advised_only_if_it_frees_much() {
        for (file_bytes, in_use_bytes, expected) in [
            (20_480, 16_384, false),
            (2_000_000_000, 1_990_000_000, false),
            (2_000_000_000, 1_000_000_000, true),
            (2_000_000, 100_000, true),
        ] {
            let store =
                StoreStatus { file_bytes, in_use_bytes, alarms: Vec::new(), oldest_revision: None };
            assert_eq!(needs_defrag(&store), expected, "{in_use_bytes} of {file_bytes}");
        }
    }
}

//! The output formats: each reply of a cluster as text, JSON, fields, a table or protobuf.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};

use quorate_proto::columns::align;
use quorate_proto::etcdserverpb::ResponseHeader;
use quorate_proto::mvccpb::KeyValue;

use super::encode::{Json, quote};
use super::failure::Failure;

/// The exit code that a shell reports for a process whose reader went away.
const CLOSED_PIPE: u8 = 141;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

/// The formats of a report that is no single message.
pub(crate) const REPORT_FORMATS: &[Format] =
    &[Format::Simple, Format::Json, Format::Fields, Format::Table];
pub(crate) const WITHOUT_FIELDS: &[Format] = &[Format::Simple, Format::Json, Format::Protobuf];

impl Format {
    const NAMES: [(&'static str, Format); 5] = [
        ("simple", Self::Simple),
        ("json", Self::Json),
        ("fields", Self::Fields),
        ("table", Self::Table),
        ("protobuf", Self::Protobuf),
    ];

    pub(crate) fn named(name: &str) -> Result<Self, Failure> {
        let reason = "unsupported output format; use simple, json, fields, table or protobuf";
        let found = Self::NAMES.iter().find(|(known, _)| *known == name);
        found.map(|(_, format)| *format).ok_or_else(|| Failure::new(Failure::FEATURE, reason))
    }

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, format)| *format == self).map_or("", |(name, _)| name)
    }
}

/// A reply that can be printed. The formats are those that `etcdctl` has for it.
pub(crate) trait Reply {
    const FORMATS: &'static [Format] =
        &[Format::Simple, Format::Json, Format::Fields, Format::Protobuf];

    fn simple(&self, text: &mut Text);

    /// With `hex`, some replies show their IDs as hexadecimal text.
    fn json(&self, hex: bool) -> Json;

    fn fields(&self, _text: &mut Text) {
        unreachable!("`FORMATS` does not list this format");
    }

    /// Returns the message that the member sent.
    fn protobuf(&self) -> Vec<u8> {
        unreachable!("`FORMATS` does not list this format");
    }

    fn table(&self) -> Table {
        unreachable!("`FORMATS` does not list this format");
    }
}

/// Prints replies in the chosen format.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Output {
    pub(crate) format: Format,
    pub(crate) hex: bool,
    pub(crate) is_value_only: bool,
    /// Whether a terminal gets aligned columns instead of the lines of `etcdctl`.
    pub(crate) may_align: bool,
    /// Whether the command goes on once its reader has gone. See [`write_report`].
    pub(crate) is_report: bool,
}

impl Output {
    /// Returns the output for the name of a format, without further options.
    pub(crate) fn named(format: &str) -> Result<Self, Failure> {
        Ok(Self {
            format: Format::named(format)?,
            hex: false,
            is_value_only: false,
            may_align: false,
            is_report: false,
        })
    }

    /// Refuses a format that this kind of reply does not have. Commands call it before they change anything.
    pub(crate) fn check<R: Reply>(self) -> Result<Self, Failure> {
        if R::FORMATS.contains(&self.format) {
            return Ok(self);
        }
        let reason = format!("{} not supported as output format", self.format.name());
        Err(Failure::new(Failure::FEATURE, reason))
    }

    pub(crate) fn print(self, reply: &impl Reply) -> Result<(), Failure> {
        let Self { hex, is_value_only, .. } = self;
        let is_aligned = self.may_align && io::stdout().is_terminal();
        let mut text = Text { bytes: Vec::new(), hex, is_value_only, is_aligned };
        match self.format {
            Format::Simple => reply.simple(&mut text),
            Format::Json => text.line(reply.json(hex).to_string()),
            Format::Fields => reply.fields(&mut text),
            Format::Table => text.line(reply.table().with_borders()),
            Format::Protobuf => text.bytes = reply.protobuf(),
        }
        if self.is_report { write_report(&text.bytes) } else { write(&text.bytes) }
    }
}

/// Writes to standard output. Fails if the reader has gone, which ends a command such as `watch`.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(CLOSED_PIPE, String::new()),
        _ => Failure::new(Failure::ERROR, format!("cannot write to standard output: {error}")),
    })
}

/// Writes to standard output for a command with a finite plan of writes, and drops the text if the reader has gone.
///
/// In `undelete --yes | head -3`, the reader leaves after three lines of the plan. The user has still asked for the
/// writes, and has seen lines that announce them. So the command finishes, and its exit code tells the result.
pub(crate) fn write_report(bytes: &[u8]) -> Result<(), Failure> {
    match write(bytes) {
        Err(Failure::Command { code: CLOSED_PIPE, .. }) => Ok(()),
        written => written,
    }
}

/// Takes the result of printing, and ignores that the reader has gone, as after `| head`.
pub(crate) fn unless_closed(printed: io::Result<()>) -> io::Result<()> {
    match printed {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        printed => printed,
    }
}

/// Output as it is written. Keys and values can hold any bytes.
pub(crate) struct Text {
    bytes: Vec<u8>,
    pub(crate) hex: bool,
    is_value_only: bool,
    is_aligned: bool,
}

impl Text {
    pub(crate) fn line(&mut self, line: impl AsRef<[u8]>) {
        self.bytes.extend_from_slice(line.as_ref());
        self.bytes.push(b'\n');
    }

    /// Writes a key and its value on a line each.
    pub(crate) fn key_value(&mut self, kv: &KeyValue) {
        let parts = if self.is_value_only { &[&kv.value][..] } else { &[&kv.key, &kv.value] };
        for part in parts {
            if self.hex {
                self.line(part.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>());
            } else {
                self.line(part);
            }
        }
    }

    pub(crate) fn field(&mut self, name: &str, value: impl Display) {
        self.line(format!("\"{name}\" : {value}"));
    }

    pub(crate) fn quoted(&mut self, name: &str, value: &[u8]) {
        self.field(name, quote(value));
    }

    /// Writes the ID of a member or a cluster.
    pub(crate) fn id(&mut self, name: &str, id: u64) {
        self.field(name, if self.hex { format!("{id:x}") } else { id.to_string() });
    }

    pub(crate) fn lease(&mut self, name: &str, id: i64) {
        self.field(name, if self.hex { format!("{id:016x}") } else { id.to_string() });
    }

    pub(crate) fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    /// Writes all fields of a stored key. Their names begin with `prefix`.
    pub(crate) fn stored(&mut self, prefix: &str, kv: &KeyValue) {
        let name = |name: &str| format!("{prefix}{name}");
        self.quoted(&name("Key"), &kv.key);
        self.field(&name("CreateRevision"), kv.create_revision);
        self.field(&name("ModRevision"), kv.mod_revision);
        self.field(&name("Version"), kv.version);
        self.quoted(&name("Value"), &kv.value);
        self.lease(&name("Lease"), kv.lease);
    }

    /// Writes the rows of a table: separated by commas for scripts, and for people the `columns` below their titles.
    pub(crate) fn rows(&mut self, table: &Table, columns: &[usize]) {
        if self.is_aligned {
            self.line(table.aligned(columns));
            return;
        }
        for row in &table.rows {
            self.line(row.join(", "));
        }
    }
}

/// Rows below a header.
pub(crate) struct Table {
    pub(crate) header: &'static [&'static str],
    pub(crate) rows: Vec<Vec<String>>,
}

impl Table {
    fn titles(&self) -> Vec<String> {
        self.header.iter().map(|title| title.to_uppercase()).collect()
    }

    fn widths(&self) -> Vec<usize> {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| row[column].trim().chars().count());
            cells.chain([self.header[column].chars().count()]).max().unwrap_or(0)
        };
        (0..self.header.len()).map(width).collect()
    }

    /// Returns the table with lines around its cells.
    fn with_borders(&self) -> String {
        let widths = self.widths();
        let border = |left: &str, middle: &str, right: &str| {
            let lines: Vec<String> =
                widths.iter().map(|width| "\u{2500}".repeat(width + 2)).collect();
            format!("{left}{}{right}", lines.join(middle))
        };
        let row = |cells: Vec<String>| format!("\u{2502} {} \u{2502}", cells.join(" \u{2502} "));
        let titles = self.titles();
        let titles = titles.iter().zip(&widths).map(|(title, &width)| format!("{title:^width$}"));
        let mut lines = vec![border("\u{250c}", "\u{252c}", "\u{2510}"), row(titles.collect())];
        if !self.rows.is_empty() {
            lines.push(border("\u{251c}", "\u{253c}", "\u{2524}"));
        }
        for cells in &self.rows {
            let cells = cells.iter().zip(&widths);
            lines.push(row(cells
                .map(|(cell, &width)| format!("{:>width$}", cell.trim()))
                .collect()));
        }
        lines.push(border("\u{2514}", "\u{2534}", "\u{2518}"));
        lines.join("\n")
    }

    pub(crate) fn aligned(&self, columns: &[usize]) -> String {
        let chosen = |cells: &Vec<String>| {
            Vec::from_iter(columns.iter().map(|&column| cells[column].clone()))
        };
        align(&Vec::from_iter([self.titles()].iter().chain(&self.rows).map(chosen)))
    }
}

/// The header of a reply as JSON.
pub(crate) fn header(header: Option<&ResponseHeader>) -> Json {
    header.map_or(Json::Null, |header| Json::Object(header_fields(Some(header))))
}

/// The fields of the header as JSON, for replies that have them among their own.
pub(crate) fn header_fields(header: Option<&ResponseHeader>) -> Vec<(&'static str, Json)> {
    let header = header.copied().unwrap_or_default();
    Json::non_empty([
        ("cluster_id", header.cluster_id.into()),
        ("member_id", header.member_id.into()),
        ("revision", header.revision.into()),
        ("raft_term", header.raft_term.into()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_aligned_or_have_commas() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = vec![row(["1", "long name", "x"]), row(["22", "", "y"])];
        let table = Table { header: &["ID", "name", "more"], rows };
        let text = |is_aligned| {
            let mut text = Text { bytes: Vec::new(), hex: false, is_value_only: false, is_aligned };
            text.rows(&table, &[0, 1]);
            String::from_utf8(text.bytes).expect("the cells are text")
        };
        assert_eq!(text(true), "ID  NAME\n1   long name\n22\n");
        assert_eq!(text(false), "1, long name, x\n22, , y\n");
    }
}

//! `quorate snapshot history`: lists the revisions of an archive.

use std::ffi::OsString;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::ffi::OsStringExt as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use quorate_backup::archive::{
    Archive, ArchiveError, Filter, Listed, Span, TimelineId, history, time_text,
};
use quorate_backup::commands::error::{SnapshotError, archive_failed, failed};
use quorate_base::text::time_ms;
use serde_json::{Value, json};

use super::bursts::{self, Collector};
use super::invocation::DIRECTORY_HELP;
use super::terminal::warn;
use crate::cli::common::flags::ArgForms as _;
use crate::yaml::{self, Secrets};

/// The part of a key that one line shows.
const KEY_BYTES_SHOWN: usize = 120;

/// How much a revision shows.
#[derive(Clone, Copy, PartialEq)]
enum Detail {
    FirstKey,
    Keys,
    Values,
    /// Shows Kubernetes objects as YAML, and other values as `Values` does.
    Yaml(Secrets),
}

impl Detail {
    /// The released forms keep their escapes, because programs read them.
    fn show_key(self, key: &[u8]) -> String {
        match self {
            Self::Yaml(_) => quorate_base::text::key(key),
            Self::FirstKey | Self::Keys | Self::Values => key.escape_ascii().to_string(),
        }
    }

    /// Returns the text that follows the key of a put.
    fn after_key(self, value: &[u8]) -> String {
        match self {
            Self::FirstKey | Self::Keys => String::new(),
            Self::Yaml(secrets) if let Some(manifest) = yaml::read(value, secrets) => {
                manifest.yaml.lines().flat_map(|line| ["\n    ", line]).collect()
            }
            Self::Values | Self::Yaml(_) => format!(" = {}", value.escape_ascii()),
        }
    }
}

/// Lists the revisions of an archive, with their times, puts and deletes
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Example:\n  quorate snapshot history s3://bucket/archive --bursts --from 2h"
)]
pub(super) struct HistoryArgs {
    #[arg(value_name = "ARCHIVE", help = DIRECTORY_HELP)]
    pub(super) place: String,
    /// Count only keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// List no earlier revisions
    #[arg(long, value_name = "TIME", value_parser = time_ms, allow_hyphen_values = true)]
    from: Option<i64>,
    /// List no later revisions
    #[arg(long, value_name = "TIME", value_parser = time_ms, allow_hyphen_values = true)]
    to: Option<i64>,
    /// List only revisions that delete at least this many keys
    #[arg(long, value_name = "NUMBER")]
    min_deletes: Option<usize>,
    /// List only this timeline
    #[arg(long, value_name = "ID", value_parser = str::parse::<TimelineId>)]
    timeline: Option<TimelineId>,
    /// List bursts of at least --min-deletes deletes (default: 10) with their prefixes
    #[arg(long, switch(), conflicts_with_all = ["keys", "values", "yaml"])]
    bursts: bool,
    /// Print all changed keys
    #[arg(long, switch())]
    keys: bool,
    /// Print all changed keys, and the values of puts
    #[arg(long, switch())]
    values: bool,
    /// Like --values, but print Kubernetes objects as YAML
    #[arg(long, switch(), conflicts_with_all = ["values", "write_out"])]
    yaml: bool,
    /// With --yaml, print the data of Secrets too
    #[arg(long, switch(), requires = "yaml")]
    show_secrets: bool,
    /// The format of the output
    #[arg(long, short, value_name = "FORMAT", default_value = "simple")]
    #[arg(value_parser = ["simple", "table", "json"])]
    write_out: String,
}

pub(super) async fn run(archive: &Archive, args: &HistoryArgs) -> Result<(), SnapshotError> {
    let details = [
        (args.show_secrets, Detail::Yaml(Secrets::Shown)),
        (args.yaml, Detail::Yaml(Secrets::Hidden)),
        (args.values, Detail::Values),
        (args.keys, Detail::Keys),
    ];
    let given = details.into_iter().find(|(is_set, _)| *is_set);
    let detail = given.map_or(Detail::FirstKey, |(_, detail)| detail);
    let filter = filter(args, detail).map_err(archive_failed("list", archive))?;
    let is_json = args.write_out == "json";
    let mut output = Output { out: BufWriter::new(io::stdout().lock()), is_json, detail, count: 0 };

    let lists_bursts = args.bursts;
    let deletes_min = args.min_deletes;
    let burst_deletes_min = deletes_min.or(lists_bursts.then_some(bursts::DELETES_MIN));
    let mut collector = Collector::new(burst_deletes_min.unwrap_or(usize::MAX));

    let mut written = Ok(());
    let mut take = |listed: Listed| {
        collector.push(&listed);
        if !lists_bursts && listed.deletes.len() >= deletes_min.unwrap_or(0) {
            written = output.revision(&listed);
        }
        written.is_ok()
    };
    let omissions = history(archive, &filter, &mut take).await;
    let omissions = omissions.map_err(archive_failed("list", archive))?;
    let found = collector.finish();
    let finished = match lists_bursts {
        true => bursts::list(&mut output.out, found, is_json),
        false => written.and_then(|()| output.finish()).map(|()| bursts::name_missed(&found)),
    };
    match finished {
        // A reader such as `head` has seen enough.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
        written => written.map_err(failed("write to standard output"))?,
    }

    omissions.branches.iter().chain(&omissions.defects).for_each(|text| warn(text));
    if omissions.defects.is_empty() {
        return Ok(());
    }
    let reason = "the list lacks revisions; `quorate snapshot verify` names the defects";
    Err(archive_failed("list all of", archive)(ArchiveError::Refused(reason.to_owned())))
}

fn filter(args: &HistoryArgs, detail: Detail) -> Result<Filter, ArchiveError> {
    let from_ms = args.from.unwrap_or(i64::MIN);
    let to_ms = args.to.unwrap_or(i64::MAX);
    if from_ms > to_ms {
        return Err(ArchiveError::Refused("--from is after --to; swap them".to_owned()));
    }
    Ok(Filter {
        prefix: args.prefix.clone().unwrap_or_default().into_vec(),
        times: Span { from_ms, to_ms },
        timeline: args.timeline,
        with_values: matches!(detail, Detail::Values | Detail::Yaml(_)),
    })
}

/// Prints each revision at once, because a list may exceed the memory.
struct Output<W> {
    out: W,
    is_json: bool,
    detail: Detail,
    count: u64,
}

impl<W: Write> Output<W> {
    fn revision(&mut self, listed: &Listed) -> io::Result<()> {
        let is_first = self.count == 0;
        self.count += 1;
        if self.is_json {
            let start = if is_first { "{\"revisions\":[\n" } else { ",\n" };
            return write!(self.out, "{start}{}", self.json(listed));
        }
        if is_first {
            self.line(["TIMELINE", "REVISION", "TIME", "PUTS", "DELETES", "FIRST KEY"])?;
        }
        let Listed { timeline, revision, time_ms, is_late, puts, deletes } = listed;
        let time = format!("{}{}", time_text(*time_ms), if *is_late { " (late)" } else { "" });
        let key = first_key(listed);
        let shown = &key[..key.len().min(KEY_BYTES_SHOWN)];
        let key = self.detail.show_key(shown) + if shown.len() < key.len() { "..." } else { "" };
        let [puts_count, deletes_count] =
            [puts.len(), deletes.len()].map(|count| count.to_string());
        self.line([
            &timeline.to_string(),
            &revision.to_string(),
            &time,
            &puts_count,
            &deletes_count,
            &key,
        ])?;
        if self.detail == Detail::FirstKey {
            return Ok(());
        }
        for key in deletes {
            writeln!(self.out, "  delete {}", self.detail.show_key(key))?;
        }
        for (key, value) in puts {
            writeln!(
                self.out,
                "  put {}{}",
                self.detail.show_key(key),
                self.detail.after_key(value)
            )?;
        }
        Ok(())
    }

    fn line(
        &mut self,
        [timeline, revision, time, puts, deletes, key]: [&str; 6],
    ) -> io::Result<()> {
        writeln!(
            self.out,
            "{timeline:16}  {revision:>12}  {time:31}  {puts:>6}  {deletes:>7}  {key}"
        )
    }

    /// Keys and values are in base64, as in the JSON of `etcdctl`.
    fn json(&self, listed: &Listed) -> Value {
        let encode = |bytes: &[u8]| BASE64_STANDARD.encode(bytes);
        let mut json = json!({
            "timeline": listed.timeline.to_string(),
            "revision": listed.revision,
            "time": time_text(listed.time_ms),
            "late": listed.is_late,
            "puts": listed.puts.len(),
            "deletes": listed.deletes.len(),
            "first_key": encode(first_key(listed)),
        });
        if self.detail != Detail::FirstKey {
            let deletes =
                listed.deletes.iter().map(|key| json!({"type": "DELETE", "key": encode(key)}));
            let puts = listed.puts.iter().map(|(key, value)| match self.detail {
                Detail::Values => {
                    json!({"type": "PUT", "key": encode(key), "value": encode(value)})
                }
                _ => json!({"type": "PUT", "key": encode(key)}),
            });
            json["changes"] = deletes.chain(puts).collect();
        }
        json
    }

    fn finish(&mut self) -> io::Result<()> {
        match (self.is_json, self.count) {
            (true, 0) => writeln!(self.out, "{{\"revisions\":[]}}")?,
            (true, _) => writeln!(self.out, "\n]}}")?,
            (false, 0) => writeln!(self.out, "No archived revision matches.")?,
            (false, _) => {}
        }
        self.out.flush()
    }
}

/// A delete comes first, because it is the more likely mistake.
fn first_key(listed: &Listed) -> &[u8] {
    let put = listed.puts.first().map(|(key, _)| key);
    listed.deletes.first().or(put).map_or(&[], |key| key)
}

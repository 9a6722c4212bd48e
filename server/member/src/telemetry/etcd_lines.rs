//! Log lines in the shape of etcd's, for the filters and scripts that were written for etcd.
//!
//! Such a filter looks for `"level":"warn"`, for the fields `ts` and `msg`, or for one of a few phrases. In Quorate's own
//! JSON it finds nothing, and reports no error. With `--quorate-etcd-logs`, a member therefore writes lines like this one:
//!
//! ```text
//! {"level":"info","ts":"2027-01-03T08:00:00.000000Z","caller":"runtime/leader_log.rs:59","msg":"elected leader",
//!  "detail":"this member leads the cluster now","term":2}
//! ```
//!
//! No line has the level `fatal`, because Bitnami's start script deletes the data directory when it finds that level.

use std::fmt;

use chrono::{SecondsFormat, Utc};
use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Formats each event as one JSON object with etcd's field names.
pub(super) struct EtcdLines;

/// The message and the other fields of one event.
#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(&'static str, Value)>,
}

impl<S, N> FormatEvent<S, N> for EtcdLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Fields::default();
        event.record(&mut fields);

        let level = level_name(*event.metadata().level());
        let time = Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true);
        let caller = Value::from(caller(event.metadata()));
        write!(writer, r#"{{"level":"{level}","ts":"{time}","caller":{caller}"#)?;

        let phrase = fields.etcd_phrase();
        let message = Value::from(fields.message);
        match phrase {
            Some(phrase) => write!(writer, r#","msg":"{phrase}","detail":{message}"#)?,
            None => write!(writer, r#","msg":{message}"#)?,
        }
        for (name, value) in fields.others {
            write!(writer, ",{}:{value}", Value::from(field_name(name)))?;
        }
        writeln!(writer, "}}")
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// Returns the source line of an event with the last folder of its path, as etcd does.
fn caller(metadata: &Metadata<'_>) -> String {
    let path = metadata.file().unwrap_or_default();
    let start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    format!("{}:{}", &path[start..], metadata.line().unwrap_or_default())
}

fn field_name(name: &str) -> String {
    match name {
        "expected" => "expected-duration".to_owned(),
        // A JSON parser would let the later of two equal names win.
        "level" | "ts" | "caller" | "msg" | "detail" => format!("quorate_{name}"),
        _ => name.to_owned(),
    }
}

impl Fields {
    /// Returns the phrase by which tools recognize this event in etcd's logs. `docs/contributing/behavior.md` lists them.
    fn etcd_phrase(&self) -> Option<&'static str> {
        Some(match self.message.as_str() {
            "this member leads the cluster now" | "following a new leader" => "elected leader",
            "lost the leader; an election follows"
            | "another member stands for election"
            | "this member leads no more; another one stands for election"
            | "this member leads no more; no majority answers it" => "lost leader",
            "sent heartbeats too late; the disk or the machine is slow" => {
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            }
            "a sync of the WAL was slow; its disk is overloaded or failing" => "slow fdatasync",
            "slow request" => "request stats",
            "an alarm was raised" if self.begins("kind", "NoSpace") => {
                "message exceeded backend quota; raising alarm; database space exceeded"
            }
            "connected to a peer" => "established TCP streaming connection with remote peer",
            // Bitnami's start script then deletes the data directory, so no other failure may get this phrase.
            "the member failed"
                if self.begins("error", "this member was removed from the cluster") =>
            {
                "the member has been permanently removed from the cluster"
            }
            _ => return None,
        })
    }

    /// Returns whether the field `name` is a text that begins with `prefix`.
    fn begins(&self, name: &str, prefix: &str) -> bool {
        let field = self.others.iter().find(|(other, _)| *other == name);
        field.and_then(|(_, value)| value.as_str()).is_some_and(|text| text.starts_with(prefix))
    }

    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        match (field.name(), value.into()) {
            ("message", Value::String(message)) => self.message = message,
            (name, value) => self.others.push((name, value)),
        }
    }
}

impl Visit for Fields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the one line that `log` writes.
    fn line_of(log: impl FnOnce()) -> Value {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(lines.event_format(EtcdLines).finish(), log);
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn text_of_users_cannot_forge_fields_or_lines() {
        let key = "\"}\n{\"level\":\"fatal\"";
        let line = line_of(|| tracing::warn!(key, level = 3, "got {key}"));
        assert_eq!(line["level"], "warn");
        assert_eq!(line["quorate_level"], 3);
        assert_eq!(line["key"], key);
        assert_eq!(line["msg"], format!("got {key}"));
    }

    #[test]
    fn other_alarms_and_failures_keep_their_messages() {
        let line = line_of(|| tracing::warn!(kind = "Corrupt", "an alarm was raised"));
        assert_eq!(line["msg"], "an alarm was raised");
        let line = line_of(|| tracing::error!(error = "the disk is full", "the member failed"));
        assert_eq!(line["msg"], "the member failed");
        assert_eq!(line["level"], "error");
    }
}

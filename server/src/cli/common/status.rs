//! The summary of a snapshot in the formats of `etcdutl snapshot status`.

use quorate_backup::location::Summary;
use quorate_base::text::size;

use super::encode::Json;
use super::output::{Format, REPORT_FORMATS, Reply, Table, Text};

pub(crate) struct Status {
    pub(crate) summary: Summary,
    /// Empty in a snapshot of etcd 3.5. `None` leaves the column out.
    pub(crate) version: Option<String>,
}

impl Reply for Status {
    const FORMATS: &'static [Format] = REPORT_FORMATS;

    fn simple(&self, text: &mut Text) {
        text.line(self.table().rows.concat().join(", "));
    }

    fn json(&self, _: bool) -> Json {
        let Summary { hash, revision, keys, size_bytes } = self.summary;
        let mut fields = vec![
            ("hash", u64::from(hash).into()),
            ("revision", revision.into()),
            ("totalKey", keys.into()),
            ("totalSize", size_bytes.into()),
        ];
        fields.extend(self.version.as_ref().map(|version| ("version", version.into())));
        Json::Object(fields)
    }

    fn fields(&self, text: &mut Text) {
        text.field("Hash", self.summary.hash);
        text.field("Revision", self.summary.revision);
        text.field("Keys", self.summary.keys);
        text.field("Size", self.summary.size_bytes);
        if let Some(version) = &self.version {
            text.field("Version", version);
        }
    }

    fn table(&self) -> Table {
        let Summary { hash, revision, keys, size_bytes } = self.summary;
        let mut row =
            vec![format!("{hash:x}"), revision.to_string(), keys.to_string(), size(size_bytes)];
        row.extend(self.version.clone());
        let header: &[&str] = &["hash", "revision", "total keys", "total size", "version"];
        Table { header: &header[..row.len()], rows: vec![row] }
    }
}

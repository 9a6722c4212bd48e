//! Reads the YAML file with the quotas per prefix.

use std::path::PathBuf;

use quorate_proto::input;
use serde::Deserialize;
use serde_saphyr::Spanned;
use sha2::{Digest as _, Sha256};

use super::settings::Settings;
use super::{ConfigError, file, value};

const FLAG: &str = "quorate-quota-file";
/// The file in `--start-dir` that a member without the flag reads.
const FILE_IN_START_DIR: &str = "quotas.yaml";
/// A prefix is a label of metrics, and part of each refusal.
const PREFIX_BYTES_MAX: usize = 1024;
/// A smaller limit of bytes has probably lost its unit, because even `1k` reaches this size.
const LIMIT_BYTES_USUAL_MIN: u64 = 1000;
/// Metrics and Kubernetes hold numbers with a sign.
const LIMIT_MAX: u64 = i64::MAX as u64;

/// The limits of one prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    pub prefix: String,
    pub keys: Option<u64>,
    pub live_bytes: Option<u64>,
    pub written_bytes_per_second: Option<u64>,
    pub warns_only: bool,
}

/// The contents of a valid file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotaFile {
    /// The start of the file's SHA-256, or empty without a file.
    pub version: String,
    /// In ascending order of their prefixes, which are distinct.
    pub quotas: Vec<Quota>,
}

/// The place of this file, or of the file with the quota of the store.
#[derive(Clone, Debug)]
pub struct QuotaSource {
    pub path: PathBuf,
    /// Whether the file may be missing.
    is_optional: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    quotas: Option<Vec<Spanned<Entry>>>,
}

/// The values stay text, because YAML would read `010` as 8 and `1.000` as 1.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Entry {
    prefix: Option<String>,
    keys: Option<Spanned<String>>,
    bytes: Option<Spanned<String>>,
    #[serde(alias = "written-bytes-per-second")]
    written_bytes_per_second: Option<Spanned<String>>,
    #[serde(default, alias = "warn-only")]
    warn_only: bool,
}

/// A sign that a key or a prefix was not meant literally. It stays valid, since keys may have any bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyMistake {
    /// The text looks like a glob or a regular expression.
    Wildcard,
    /// The text has quotes that neither a shell nor YAML has removed, such as the curly ones of a word processor.
    Quotes,
    /// The text ends in a carriage return, as a line of a script with Windows line endings does.
    CarriageReturn,
}

impl KeyMistake {
    pub fn of(text: &str) -> Option<Self> {
        const QUOTES: [char; 11] = [
            '"', '\'', '`', '\u{2018}', '\u{2019}', '\u{201a}', '\u{201c}', '\u{201d}', '\u{201e}',
            '\u{ab}', '\u{bb}',
        ];
        if text.ends_with('\r') {
            return Some(Self::CarriageReturn);
        }
        if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
            return Some(Self::Quotes);
        }
        (text.contains(['*', '?']) || text.starts_with('^')).then_some(Self::Wildcard)
    }
}

/// Returns a warning if the prefix of a quota has a [`KeyMistake`].
pub fn prefix_warning(prefix: &str) -> Option<String> {
    let (cause, remedy) = match KeyMistake::of(prefix)? {
        KeyMistake::Wildcard => ("a prefix has no wildcards", "write only the start of the keys"),
        KeyMistake::CarriageReturn => {
            ("the prefix ends in a carriage return", "remove that character")
        }
        KeyMistake::Quotes => {
            ("the quotes are part of the prefix", "write one pair of straight quotes")
        }
    };
    Some(format!(
        "{cause}, so the quota for {prefix:?} limits only keys that begin with exactly these characters; {remedy}, as in \
         \"shop/\""
    ))
}

/// Returns a warning for each limit of a quota that seems to lack its unit, such as the 8 of a user who means 8 GiB.
pub fn unit_warnings(
    prefix: &str,
    live_bytes: Option<u64>,
    written_bytes_per_second: Option<u64>,
) -> Vec<String> {
    let limits = [
        ("bytes", live_bytes, "500Mi"),
        ("writtenBytesPerSecond", written_bytes_per_second, "1Mi"),
    ];
    let warnings = limits.into_iter().filter_map(|(field, bytes, example)| {
        let label = format!("`{field}` in the quota for {prefix:?}");
        value::unit_warning(&label, bytes?, LIMIT_BYTES_USUAL_MIN, example)
    });
    warnings.collect()
}

/// Returns the file that the settings name.
pub(super) fn source(settings: &Settings) -> Option<QuotaSource> {
    QuotaSource::find(settings, FLAG, FILE_IN_START_DIR, |source, bytes| {
        source.parse(Some(bytes)).map(drop)
    })
}

impl QuotaSource {
    /// Returns the file that `flag` names, or else the optional file `name` in `--start-dir`.
    ///
    /// A file that the flag names must pass `check` at the start. A member that restarts itself must stay up, so it only
    /// reports the fault.
    pub(super) fn find(
        settings: &Settings,
        flag: &str,
        name: &str,
        check: impl Fn(&Self, &[u8]) -> Result<(), ConfigError>,
    ) -> Option<Self> {
        if !settings.is_set(flag) {
            let path = PathBuf::from(settings.text("start-dir")).join(name);
            return settings.is_set("start-dir").then_some(Self::optional(path));
        }
        let source = Self { path: settings.text(flag).into(), is_optional: false };
        if !settings.is_own_restart {
            settings
                .keep(source.read().and_then(|bytes| check(&source, &bytes.unwrap_or_default())));
        }
        Some(source)
    }

    pub fn optional(path: PathBuf) -> Self {
        Self { path, is_optional: true }
    }

    /// Returns the bytes of the file, or `None` if an optional file is missing.
    pub fn read(&self) -> Result<Option<Vec<u8>>, ConfigError> {
        match file::bytes_of(&self.path) {
            Err(error) if self.is_optional && error.kind() == std::io::ErrorKind::NotFound => {
                Ok(None)
            }
            read => read.map(Some).map_err(|error| self.error(&error.to_string())),
        }
    }

    /// Parses the result of [`QuotaSource::read`].
    pub fn parse(&self, bytes: Option<&[u8]>) -> Result<QuotaFile, ConfigError> {
        let Some(bytes) = bytes else { return Ok(QuotaFile::default()) };
        let quotas = file::decode(bytes).and_then(|text| quotas(&text));
        let version = hex::encode(&Sha256::digest(bytes)[..6]);
        Ok(QuotaFile { version, quotas: quotas.map_err(|why| self.error(&why))? })
    }

    pub fn error(&self, why: &str) -> ConfigError {
        ConfigError(format!("cannot read the quota file {}: {why}", self.path.display()))
    }
}

fn quotas(text: &str) -> Result<Vec<Quota>, String> {
    // A failed copy leaves such a file.
    if text.trim().is_empty() {
        return Err("the file is empty; write `quotas: []` to have no quotas".into());
    }
    // Templates often quote every value, as in `warnOnly: "true"`.
    let options = serde_saphyr::options! { with_snippet: false, coerce_quoted_scalars: true };
    let documents: Vec<Option<Document>> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| {
            format!("{error}; expected `quotas:` with a list of entries like `- prefix: /a/`")
        })?;
    let mut quotas = Vec::new();
    for entry in documents.into_iter().flatten().filter_map(|document| document.quotas).flatten() {
        let line = entry.referenced.line();
        quotas.push((entry.value.into_quota(line)?, line));
    }
    quotas.sort_by(|(a, _), (b, _)| a.prefix.cmp(&b.prefix));
    for ((first, first_line), (second, line)) in quotas.iter().zip(quotas.iter().skip(1)) {
        if first.prefix == second.prefix {
            return Err(format!("line {line} repeats the prefix of line {first_line}; merge both"));
        }
    }
    Ok(quotas.into_iter().map(|(quota, _)| quota).collect())
}

impl Entry {
    fn into_quota(self, line: u64) -> Result<Quota, String> {
        let prefix = self.prefix.ok_or_else(|| {
            format!("the quota in line {line} has no prefix; write `prefix: \"\"` for all keys")
        })?;
        if prefix.len() > PREFIX_BYTES_MAX {
            return Err(format!("the prefix in line {line} exceeds {PREFIX_BYTES_MAX} bytes"));
        }
        let rate = |text: &str| size(text.strip_suffix("/s").unwrap_or(text)).filter(|it| *it > 0);
        let quota = Quota {
            prefix,
            keys: limit(self.keys, count, "a whole number like 5000 or 5k")?,
            live_bytes: limit(self.bytes, size, "a size like 500Mi, 1.5GiB or 2GB")?,
            written_bytes_per_second: limit(
                self.written_bytes_per_second,
                rate,
                "a size above 0, like 100Ki or 1MB",
            )?,
            warns_only: self.warn_only,
        };
        if quota.keys.or(quota.live_bytes).or(quota.written_bytes_per_second).is_none() {
            return Err(format!(
                "the quota in line {line} has no limit; add `keys`, `bytes` or `writtenBytesPerSecond`"
            ));
        }
        Ok(quota)
    }
}

fn limit(
    given: Option<Spanned<String>>,
    parse: fn(&str) -> Option<u64>,
    expected: &str,
) -> Result<Option<u64>, String> {
    let Some(Spanned { value, referenced, .. }) = given else { return Ok(None) };
    let invalid = || format!("line {} has {value:?}; expected {expected}", referenced.line());
    parse(value.to_lowercase().trim()).map(Some).ok_or_else(invalid)
}

fn size(text: &str) -> Option<u64> {
    input::size(text).ok().filter(|bytes| *bytes <= LIMIT_MAX)
}

fn count(text: &str) -> Option<u64> {
    input::count(text).ok().filter(|count| *count <= LIMIT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Quota>, String> {
        let source = QuotaSource { path: "q.yaml".into(), is_optional: false };
        source.parse(Some(text.as_bytes())).map(|file| file.quotas).map_err(|error| error.0)
    }

    fn parse_bytes(size: &str) -> Result<Option<u64>, String> {
        Ok(parse(&format!("quotas:\n- prefix: a\n  bytes: {size}"))?[0].live_bytes)
    }

    #[test]
    fn joined_files_are_read_in_each_encoding() {
        let files = ["quotas:\n- {prefix: a/, keys: 1}\n", "- {prefix: b/, keys: 2}\n"];
        let expected = parse(&files.concat()).unwrap();
        assert_eq!(expected.len(), 2);
        for bytes in quorate_base::text::as_saved_on_windows(&files) {
            assert_eq!(quotas(&file::decode(&bytes).unwrap()).unwrap(), expected);
        }
    }

    #[test]
    fn file_from_windows_is_read() {
        let text = "\u{feff}quotas:\r\n- prefix: b/ # shop\r\n  keys: 010\r\n  warn-only: yes\r\n\
                    - {prefix: 1.10, writtenBytesPerSecond: 2 MB/s}\r\n";
        let rate = Some(2_000_000);
        let expected = [
            Quota { prefix: "1.10".into(), written_bytes_per_second: rate, ..Quota::default() },
            Quota { prefix: "b/".into(), keys: Some(10), warns_only: true, ..Quota::default() },
        ];
        assert_eq!(parse(text).unwrap(), expected);
        for emptied in ["", "\u{feff}\r\n"] {
            assert!(parse(emptied).unwrap_err().contains("the file is empty"), "{emptied:?}");
        }
        for empty in ["# none\n", "quotas:\n", "---\nquotas: []\n"] {
            assert_eq!(parse(empty), Ok(Vec::new()), "{empty:?}");
        }
    }

    #[test]
    fn quoted_values_mean_the_same() {
        let quoted = parse("quotas:\n- {prefix: 'a', keys: '7', warnOnly: \"true\"}").unwrap();
        let expected =
            Quota { prefix: "a".into(), keys: Some(7), warns_only: true, ..Quota::default() };
        assert_eq!(quoted, [expected]);
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        for size in ["1Gi", "1GiB", "1 gib", "1024Mi", "1073741824", "1_073_741_824 B"] {
            assert_eq!(parse_bytes(size), Ok(Some(1 << 30)), "{size}");
        }
        for size in ["8.3G", "8.3GB", "8300 mb", "'8300000k'"] {
            assert_eq!(parse_bytes(size), Ok(Some(8_300_000_000)), "{size}");
        }
        for size in ["1.000", "1,000", "1,5Gi", "-1", "Gi", "1i", "1Xi", "1e3", "99999Pi", "''"] {
            assert!(parse_bytes(size).unwrap_err().contains("line 3 has"), "{size}");
        }
    }

    #[test]
    fn errors_name_their_line() {
        for bad in [
            "- {prefix: a, keys: 2}",
            "- {prefix: b}",
            "- {keys: 1}",
            "- {prefix: , keys: 1}",
            "- {prefix: b, key: 1}",
            "- {prefix: b, keys: 1GB}",
            "- {prefix: b, keys: 1, keys: 2}",
            "- {prefix: b, keys: 1, warnOnly: maybe}",
            "- {prefix: b, keys: 1, warnOnly: }",
            "- {prefix: b, writtenBytesPerSecond: 0}",
            "quota: []",
        ] {
            let error = parse(&format!("quotas:\n- {{prefix: a, keys: 1}}\n{bad}")).unwrap_err();
            assert!(error.contains("q.yaml") && error.contains("line 3"), "{bad}: {error}");
        }
    }

    #[test]
    fn limit_without_its_unit_gets_a_warning() {
        let warnings = |limits: &str| {
            let quota = parse(&format!("quotas: [{{prefix: a/, {limits}}}]")).unwrap().remove(0);
            unit_warnings(&quota.prefix, quota.live_bytes, quota.written_bytes_per_second)
        };
        let found = warnings("bytes: 8, writtenBytesPerSecond: 500");
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("`bytes` in the quota for \"a/\" is only 8 bytes"));
        assert!(found[1].starts_with("`writtenBytesPerSecond` in"), "{found:?}");
        for meant in ["bytes: 0", "bytes: 1k", "writtenBytesPerSecond: 1Ki", "keys: 8"] {
            assert_eq!(warnings(meant), Vec::<String>::new(), "{meant}");
        }
    }

    #[test]
    fn patterns_and_quotes_get_a_warning() {
        for pattern in
            ["shop/*", "*", "shop/**", "/registry/*/shop/", "shop/.*", "^shop/", "shop?/"]
        {
            assert!(prefix_warning(pattern).is_some(), "{pattern}");
        }
        for quoted in [
            "\u{201c}shop/\u{201d}",
            "\u{2018}shop/\u{2019}",
            "\u{201e}shop/\u{201c}",
            "\"shop/\"",
            "shop/\u{201d}",
        ] {
            assert!(prefix_warning(quoted).unwrap().contains("quotes are part"), "{quoted}");
        }
        for literal in ["", "shop/", "/registry/reports.example.com/", "a^b", "it's/"] {
            assert_eq!(prefix_warning(literal), None);
        }
    }
}

//! Reads the quota of the store from `--quota-backend-bytes`, and from the file that overrides that flag.

use super::quotas::QuotaSource;
use super::settings::Settings;
use super::value::size_flag;
use super::{ConfigError, file};

const SIZE_FLAG: &str = "quota-backend-bytes";
const FILE_FLAG: &str = "quorate-backend-quota-file";
/// The file in `--start-dir` that a member without the flag reads.
const FILE_IN_START_DIR: &str = "backend-quota";
const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// A smaller size has lost its unit, or most of its digits. The file must not have it. etcd's flag may, with a warning.
pub(super) const QUOTA_BYTES_USUAL_MIN: u64 = 64 << 10;

/// The file with the quota of the store.
#[derive(Clone, Debug)]
pub struct BackendQuotaFile {
    pub source: QuotaSource,
    /// Whether `--quota-backend-bytes` is set too.
    pub has_size_flag: bool,
}

/// Returns the quota of the flag. `None` is no quota.
pub(super) fn of_flag(settings: &Settings) -> Option<u64> {
    quota_of(settings.integer(SIZE_FLAG))
}

/// Returns the file that the settings name.
pub(super) fn file(settings: &Settings) -> Option<BackendQuotaFile> {
    let source = QuotaSource::find(settings, FILE_FLAG, FILE_IN_START_DIR, |source, bytes| {
        parse(bytes).map(drop).map_err(|why| source.error(&why))
    })?;
    Some(BackendQuotaFile { source, has_size_flag: settings.is_set(SIZE_FLAG) })
}

impl BackendQuotaFile {
    /// Returns the quota in the bytes of the file. `None` is no quota.
    pub fn parse(&self, bytes: &[u8]) -> Result<Option<u64>, ConfigError> {
        parse(bytes).map_err(|why| self.source.error(&why))
    }
}

fn quota_of(bytes: i64) -> Option<u64> {
    if bytes == 0 { Some(QUOTA_BYTES_DEFAULT) } else { u64::try_from(bytes).ok() }
}

fn parse(bytes: &[u8]) -> Result<Option<u64>, String> {
    const REMEDY: &str = "write one size into it, such as 8Gi";
    let text = file::decode(bytes)?;
    let text = text.trim();
    if text.is_empty() {
        return Err(format!("the file is empty; {REMEDY}"));
    }
    let size = size_flag(text).map_err(|_| format!("the file holds no valid size; {REMEDY}"))?;
    match quota_of(size) {
        Some(bytes) if bytes < QUOTA_BYTES_USUAL_MIN => Err(format!(
            "a quota of {bytes} bytes is below the minimum of 64Ki; add a unit, as in 8Gi"
        )),
        quota => Ok(quota),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_takes_the_sizes_of_the_flag() {
        let windows = quorate_base::text::as_saved_on_windows(&["\n", "8Gi\n"]);
        let plain = [&b"8Gi"[..], b"8589934592\n", b"\n 8 GiB \n\n"];
        for bytes in plain.into_iter().chain(windows.iter().map(Vec::as_slice)) {
            assert_eq!(parse(bytes), Ok(Some(8 << 30)), "{bytes:?}");
        }
        assert_eq!(parse(b"0\n"), Ok(Some(2 << 30)));
        assert_eq!(parse(b"-1\n"), Ok(None));
    }

    #[test]
    fn mistyped_file_is_refused_with_an_example() {
        for text in ["", " \r\n", "8", "8589", "8Gx", "8Gi\n4Gi", "quota: 8Gi", "-8Gi", "9999999Pi"]
        {
            let error = parse(text.as_bytes()).unwrap_err();
            assert!(error.ends_with("8Gi"), "{text}: {error}");
        }
    }
}

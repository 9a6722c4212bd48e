//! A log file that is rotated by size, with the settings and the file names of etcd.
//!
//! A full `etcd.log` becomes `etcd-2026-01-31T23-59-59.000.log`. A thread then compresses and deletes old files.
//! The crate `file-rotate` has other names, and panics on some errors of the file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};

use chrono::{Local, NaiveDateTime, TimeDelta, Utc};
use flate2::Compression;
use flate2::write::GzEncoder;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const FILE_MIB_DEFAULT: u64 = 100;
const MODE_DEFAULT: u32 = 0o600;
const COMPRESSED: &str = ".gz";

/// The settings of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    file_bytes_max: u64,
    /// `None` keeps old files of any age.
    age_max: Option<TimeDelta>,
    old_files_max: usize,
    uses_local_time: bool,
    compresses: bool,
}

impl Rotation {
    /// Reads etcd's JSON object, whose keys have any case. A limit of 0 stands for the default.
    pub(crate) fn from_json(text: &str) -> Result<Self, String> {
        let fields: serde_json::Map<_, _> =
            serde_json::from_str(text).map_err(|error| error.to_string())?;
        let field = |name: &str| {
            let found = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value).filter(|value| !value.is_null())
        };
        let limit = |name| match field(name).map_or(Some(0), |value| value.as_i64()) {
            Some(number) => Ok(Some(number).filter(|number| *number > 0)),
            None => Err(format!("{name} must be a whole number")),
        };
        let switch = |name| {
            let is_on = field(name).map_or(Some(false), |value| value.as_bool());
            is_on.ok_or_else(|| format!("{name} must be true or false"))
        };
        let file_mib = limit("maxsize")?.map_or(FILE_MIB_DEFAULT, i64::unsigned_abs);
        let old_files_max = limit("maxbackups")?.and_then(|count| count.try_into().ok());
        Ok(Self {
            file_bytes_max: file_mib.saturating_mul(1 << 20),
            age_max: limit("maxage")?.and_then(TimeDelta::try_days),
            old_files_max: old_files_max.unwrap_or(usize::MAX),
            uses_local_time: switch("localtime")?,
            compresses: switch("compress")?,
        })
    }

    fn now(self) -> NaiveDateTime {
        if self.uses_local_time { Local::now().naive_local() } else { Utc::now().naive_utc() }
    }
}

/// Appends whole lines, and starts a new file before a line would exceed the size limit.
pub(super) struct RotatedFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    bytes: u64,
    /// Wakes the thread that cleans up, so that no line waits for a compression.
    cleaner: SyncSender<()>,
}

impl RotatedFile {
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let file = append_to(&path, MODE_DEFAULT)?;
        let (cleaner, wakeups) = sync_channel(1);
        let cleaned = path.clone();
        std::thread::Builder::new().name("log-rotation".into()).spawn(move || {
            for () in std::iter::once(()).chain(wakeups) {
                if let Err(error) = clean_up(&cleaned, rotation) {
                    tracing::warn!(%error, "cannot compress or delete an old log file");
                }
            }
        })?;
        Ok(Self { path, rotation, bytes: file.metadata()?.len(), file, cleaner })
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (prefix, suffix) = name_parts(&self.path);
        let time = self.rotation.now().format(TIME_FORMAT);
        let mode = self.file.metadata()?.permissions().mode();
        match fs::rename(&self.path, self.path.with_file_name(format!("{prefix}{time}{suffix}"))) {
            // Another program has moved the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = append_to(&self.path, mode)?;
        // A full queue already has a wakeup.
        let _ = self.cleaner.try_send(());
        Ok(())
    }
}

impl Write for RotatedFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.rotation.file_bytes_max {
            // After a failure the current file grows by another limit, and no line is lost.
            self.bytes = 0;
            if let Err(error) = self.rotate() {
                tracing::warn!(file = %self.path.display(), %error, "cannot rotate the log file");
            }
        }
        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    OpenOptions::new().create(true).append(true).mode(mode).open(path)
}

/// Returns the text before and after the time in the name of an old file.
fn name_parts(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().display();
    let suffix = path.extension().map(|extension| format!(".{}", extension.display()));
    (format!("{stem}-"), suffix.unwrap_or_default())
}

/// Deletes the old files of the log at `path` that exceed a limit, and compresses the other old files.
fn clean_up(path: &Path, rotation: Rotation) -> io::Result<()> {
    let (prefix, suffix) = name_parts(path);
    let time_in = |name: &str| {
        let name = name.strip_prefix(&prefix)?;
        let (time, rest) = NaiveDateTime::parse_and_remainder(name, TIME_FORMAT).ok()?;
        let is_compressed = rest.strip_suffix(COMPRESSED) == Some(&suffix);
        // The parser also takes a time without milliseconds, which marks a foreign file.
        let is_own = name.starts_with(&time.format(TIME_FORMAT).to_string());
        (is_own && (is_compressed || rest == suffix)).then_some((time, is_compressed))
    };
    let mut old = Vec::new();
    for entry in fs::read_dir(path.parent().unwrap_or(path))? {
        let entry = entry?;
        old.extend(entry.file_name().to_str().and_then(time_in).map(|found| (found, entry.path())));
    }
    old.sort();
    // An interrupted compression leaves two files with the same time.
    let newest_first = old.chunk_by(|((one, _), _), ((other, _), _)| one == other).rev();
    for (newer, files) in newest_first.enumerate() {
        for ((time, is_compressed), file) in files {
            let is_expired = rotation.age_max.is_some_and(|age| rotation.now() - *time > age);
            if is_expired || newer >= rotation.old_files_max {
                fs::remove_file(file)?;
            } else if rotation.compresses && !is_compressed {
                compress(file)?;
            }
        }
    }
    Ok(())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut source = File::open(path)?;
    let mode = source.metadata()?.permissions().mode();
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED);
    let target =
        OpenOptions::new().create(true).write(true).truncate(true).mode(mode).open(name)?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn full_file_is_rotated_between_lines() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("new");
        let rotation = Rotation { file_bytes_max: 10, ..Rotation::from_json("{}").unwrap() };
        // The size of the file counts across restarts.
        for line in ["one\n", "two\n", "three\n"] {
            let mut file = RotatedFile::open(&folder.join("a.log"), rotation).unwrap();
            file.write_all(line.as_bytes()).unwrap();
        }
        let read = |name: &String| fs::read_to_string(folder.join(name)).unwrap();
        assert_eq!(names(&folder).iter().map(read).collect::<Vec<_>>(), ["one\ntwo\n", "three\n"]);
    }

    #[test]
    fn old_files_are_compressed_and_deleted() {
        let now = Utc::now().naive_utc();
        let name = |days| format!("a-{}.log", (now - TimeDelta::days(days)).format(TIME_FORMAT));
        let [first, second, third] = [9, 5, 1].map(name);
        let foreign = ["a-b.log", "a.log"];
        for json in [r#"{"MaxBackups": 2, "compress": true}"#, r#"{"maxage": 7, "compress": true}"#]
        {
            let folder = tempfile::tempdir().unwrap();
            let interrupted = format!("{third}.gz");
            for name in [&*first, &second, &third, &interrupted].iter().chain(&foreign) {
                fs::write(folder.path().join(name), name).unwrap();
            }
            clean_up(&folder.path().join("a.log"), Rotation::from_json(json).unwrap()).unwrap();
            let kept = [&format!("{second}.gz"), &interrupted, foreign[0], foreign[1]];
            assert_eq!(names(folder.path()), kept, "{json}");
            let file = File::open(folder.path().join(interrupted)).unwrap();
            assert_eq!(io::read_to_string(flate2::read::GzDecoder::new(file)).unwrap(), third);
        }
    }
}

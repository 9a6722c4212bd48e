//! The outputs of the log. Each has a thread of its own, so that no other thread waits for a terminal, a pipe or a
//! disk.
//!
//! The crate `tracing-appender` has such threads too. It prints to standard output when an output hangs at the end of the
//! process, which may hang as well, and it brings a calendar for rotating files.

use std::collections::HashMap;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::OptionalWriter;

/// The most lines of one message within a second. Otherwise one client could fill the log, with a line for each
/// request.
const REPEATS_MAX: u32 = 20;
/// Lines that wait for one output. Further lines are dropped.
const LINES_MAX: usize = 4096;
/// The longest wait for the outputs at the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two attempts to reach a full output.
const FLUSH_RETRY: Duration = Duration::from_millis(5);

/// The outputs of this process, for [`flush`] and [`dropped_lines`].
static OUTPUTS: OnceLock<Outputs> = OnceLock::new();
/// Set by [`silence_other_threads`]. A writer holds the lock until its line is queued.
static ONLY_WRITER: Mutex<Option<thread::ThreadId>> = Mutex::new(None);

/// Passes each line to every output, and never waits.
#[derive(Clone)]
pub(super) struct Outputs {
    outputs: Arc<[Output]>,
    repeats: Arc<Mutex<Repeats>>,
    /// The level of the lines that this clone passes on.
    level: Level,
}

/// The stream or the file of an output.
pub(super) struct Sink {
    pub(super) writer: Box<dyn Write + Send>,
    /// Whether systemd's journal reads the lines.
    pub(super) is_journal: bool,
}

impl Sink {
    pub(super) fn plain(writer: impl Write + Send + 'static) -> Self {
        Self { writer: Box::new(writer), is_journal: false }
    }

    fn write(&mut self, level: Level, message: &[u8]) -> io::Result<()> {
        if !self.is_journal {
            return self.writer.write_all(message);
        }
        // The journal removes these prefixes of `sd-daemon(3)`, and makes an entry of each line.
        let priority: &[u8] = match level {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        let mut lines = message.split_inclusive(|byte| *byte == b'\n');
        lines.try_for_each(|line| self.writer.write_all(&[priority, line].concat()))
    }
}

/// The number of lines of each message within a second.
struct Repeats {
    began: Instant,
    lines: HashMap<Identifier, u32>,
}

struct Output {
    tasks: SyncSender<Task>,
    /// Lines of messages that came too often, and lines that the output did not take in time.
    dropped: Arc<AtomicU64>,
}

enum Task {
    Write(Level, Arc<[u8]>),
    /// Dropping the sender reports that all lines before have been written.
    Flush(SyncSender<()>),
}

impl Outputs {
    /// Starts a thread for each output.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    pub(super) fn start(outputs: Vec<Sink>) -> io::Result<Self> {
        let start = |output| {
            let (tasks, queue) = sync_channel(LINES_MAX);
            let dropped = Arc::new(AtomicU64::new(0));
            let counted = Arc::clone(&dropped);
            thread::Builder::new()
                .name("log".into())
                .spawn(move || run(output, &queue, &counted))?;
            Ok(Output { tasks, dropped })
        };
        let outputs = outputs.into_iter().map(start).collect::<io::Result<_>>()?;
        let repeats = Repeats { began: Instant::now(), lines: HashMap::new() };
        Ok(Self { outputs, repeats: Arc::new(Mutex::new(repeats)), level: Level::INFO })
    }

    /// Makes these the outputs of the process.
    pub(super) fn publish(&self) {
        // A process has one log.
        let _ = OUTPUTS.set(self.clone());
    }

    fn dropped_lines(&self) -> u64 {
        self.outputs.iter().map(|output| output.dropped.load(Ordering::Relaxed)).sum()
    }

    fn flush_within(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let (done, is_done) = sync_channel(0);
        for output in &*self.outputs {
            let mut task = Task::Flush(done.clone());
            while let Err(TrySendError::Full(refused)) = output.tasks.try_send(task)
                && Instant::now() < deadline
            {
                task = refused;
                thread::sleep(FLUSH_RETRY);
            }
        }
        drop(done);
        // Returns once each output has dropped its sender, or after the timeout.
        let _ = is_done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

/// Waits until all outputs have written their lines, but not for long. Call this before the process ends.
pub fn flush() {
    if let Some(outputs) = OUTPUTS.get() {
        outputs.flush_within(FLUSH_TIMEOUT);
    }
}

/// Discards all later lines of other threads, so that this thread writes the last line of the process.
///
/// Users and scripts read the reason for an exit from that line, while the tasks of the peer connections still run.
pub fn silence_other_threads() {
    *ONLY_WRITER.lock() = Some(thread::current().id());
}

/// Returns the number of dropped lines since the start.
pub(crate) fn dropped_lines() -> u64 {
    OUTPUTS.get().map_or(0, Outputs::dropped_lines)
}

/// Writes lines until the process ends. A line that cannot be written, for example to a full disk, is lost.
fn run(mut output: Sink, tasks: &Receiver<Task>, dropped: &AtomicU64) {
    let mut reported = 0;
    loop {
        let task = tasks.try_recv().or_else(|_| {
            // The queue is empty, so it takes the report.
            let total = dropped.load(Ordering::Relaxed);
            if total > reported {
                let lines = total - reported;
                tracing::warn!(
                    lines,
                    "dropped log lines: a message came too often, or an output was too slow"
                );
                reported = total;
            }
            tasks.recv()
        });
        match task {
            Ok(Task::Write(level, line)) => drop(output.write(level, &line)),
            Ok(Task::Flush(done)) => drop(done),
            Err(_) => return,
        }
    }
}

impl Repeats {
    fn admit(&mut self, message: &Metadata<'_>) -> bool {
        if self.began.elapsed() >= Duration::from_secs(1) {
            *self = Self { began: Instant::now(), lines: HashMap::new() };
        }
        let lines = self.lines.entry(message.callsite()).or_default();
        *lines += 1;
        *lines <= REPEATS_MAX || *message.level() > Level::INFO || message.target() == super::AUDIT
    }
}

impl<'a> MakeWriter<'a> for Outputs {
    type Writer = OptionalWriter<Self>;

    fn make_writer(&'a self) -> Self::Writer {
        OptionalWriter::some(self.clone())
    }

    fn make_writer_for(&'a self, message: &Metadata<'_>) -> Self::Writer {
        if self.repeats.lock().admit(message) {
            return OptionalWriter::some(Self { level: *message.level(), ..self.clone() });
        }
        for output in &*self.outputs {
            output.dropped.fetch_add(1, Ordering::Relaxed);
        }
        OptionalWriter::none()
    }
}

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let shared: Arc<[u8]> = line.into();
        let only_writer = ONLY_WRITER.lock();
        if only_writer.is_some_and(|id| id != thread::current().id()) {
            return Ok(line.len());
        }
        for output in &*self.outputs {
            if output.tasks.try_send(Task::Write(self.level, shared.clone())).is_err() {
                output.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    /// An output whose reader reads one line for each message.
    struct Hanging(Receiver<()>, Sender<Vec<u8>>);

    impl Write for Hanging {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.recv().map_err(io::Error::other)?;
            self.1.send(line.to_vec()).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn hanging_output_holds_up_no_other() {
        let ((read, reads), (written, lines)) = (channel(), channel());
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let file = std::fs::File::create(&path).unwrap();
        let mut outputs =
            Outputs::start(vec![Sink::plain(Hanging(reads, written)), Sink::plain(file)]).unwrap();
        for number in 1..=LINES_MAX + 10 {
            outputs.write_all(b"1\n").unwrap();
            while std::fs::metadata(&path).unwrap().len() < 2 * number as u64 {
                thread::yield_now();
            }
        }
        // The thread of the hanging output has taken at most one line from its queue.
        assert!([9, 10].contains(&outputs.dropped_lines()));
        outputs.flush_within(Duration::ZERO);
        read.send(()).unwrap();
        assert_eq!(lines.recv().unwrap(), b"1\n");
    }

    #[test]
    fn repeated_message_leaves_space_for_others() {
        const REPEATS: u64 = 1000;
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = Outputs::start(vec![Sink::plain(file.reopen().unwrap())]).unwrap();
        let log = tracing_subscriber::fmt().with_writer(outputs.clone()).finish();
        tracing::subscriber::with_default(log, || {
            (0..REPEATS).for_each(|_| tracing::warn!("repeated"));
            tracing::warn!("other");
        });
        outputs.flush_within(Duration::from_secs(60));
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert!(written.lines().last().unwrap().ends_with("other"));
        let dropped = outputs.dropped_lines();
        assert!(dropped > 0);
        assert_eq!(written.lines().count() as u64 + dropped, REPEATS + 1);
    }

    #[test]
    fn flush_waits_for_written_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let files = ["/dev/full".into(), path.clone()].map(|path: std::path::PathBuf| {
            Sink::plain(std::fs::File::options().create(true).append(true).open(path).unwrap())
        });
        let mut outputs = Outputs::start(files.into()).unwrap();
        for _ in 0..100 {
            outputs.write_all(b"line\n").unwrap();
        }
        outputs.flush_within(Duration::from_secs(60));
        assert_eq!(std::fs::read_to_string(path).unwrap().lines().count(), 100);
    }
}

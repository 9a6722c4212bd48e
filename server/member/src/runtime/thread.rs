//! A thread that can be joined with a timeout.
//!
//! A thread that writes to a broken disk may hang for ever. A process that stops must not wait for it.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

pub(super) struct Thread<T> {
    handle: JoinHandle<T>,
    /// Disconnected as soon as the thread has finished its work.
    running: Receiver<()>,
}

impl<T: Send + 'static> Thread<T> {
    pub(super) fn spawn(
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<Self> {
        let (runs, running) = mpsc::channel();
        let handle = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let result = work();
            drop(runs);
            result
        })?;
        Ok(Self { handle, running })
    }

    /// Waits until the thread ends. After `timeout` returns `None` and lets the thread run on.
    pub(super) fn join_timeout(self, timeout: Duration) -> Option<std::thread::Result<T>> {
        let has_ended = self.running.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected);
        has_ended.then(|| self.handle.join())
    }

    pub(super) fn join(self) -> std::thread::Result<T> {
        self.handle.join()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_times_out_if_thread_hangs() {
        let (stop, stopped) = mpsc::channel::<()>();
        let hangs = Thread::spawn("hangs", move || stopped.recv()).unwrap();
        assert!(hangs.join_timeout(Duration::from_millis(1)).is_none());
        drop(stop);
        let ends = Thread::spawn("ends", || 7).unwrap();
        assert_eq!(ends.join_timeout(Duration::MAX).unwrap().unwrap(), 7);
    }
}

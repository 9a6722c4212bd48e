//! Stops or delays the thread of a server that writes the WAL, by `ptrace`.
//!
//! The tracer is the test process, which is the server's parent. Ubuntu lets an ordinary user trace only descendants
//! (`kernel.yama.ptrace_scope`), so a sibling such as `strace -p` would need root.

use std::marker::PhantomData;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::time::{Duration, Instant};

use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::START_DEADLINE;

/// A stopped thread of a server. Only the thread that stopped it can let it continue.
#[derive(Debug)]
pub struct HungDisk {
    thread: Pid,
    _not_send: PhantomData<*const ()>,
}

impl HungDisk {
    pub(super) fn stop(thread: Pid) -> anyhow::Result<HungDisk> {
        ptrace::seize(thread, ptrace::Options::PTRACE_O_TRACESYSGOOD)?;
        ptrace::interrupt(thread)?;
        waitpid(thread, Some(WaitPidFlag::__WALL))?;
        Ok(HungDisk { thread, _not_send: PhantomData })
    }

    /// Lets the thread go on until its next sync. Stopped elsewhere, it may also hold up the connections to its peers.
    pub fn run_to_sync(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_DEADLINE;
        while !is_in_sync(self.thread)? {
            anyhow::ensure!(Instant::now() < deadline, "the server does not sync its WAL");
            ptrace::syscall(self.thread, None)?;
            waitpid(self.thread, Some(WaitPidFlag::__WALL))?;
        }
        Ok(())
    }
}

impl Drop for HungDisk {
    fn drop(&mut self) {
        // Fails only if the server has ended.
        let _ = ptrace::detach(self.thread, None);
    }
}

/// Delays the syncs of a thread until it is dropped. A running sync keeps its delay.
#[derive(Debug)]
pub struct SlowDisk {
    _alive: Sender<()>,
}

impl SlowDisk {
    pub(super) fn start(thread: Pid, delay: Duration) -> anyhow::Result<SlowDisk> {
        let (report, attached) = mpsc::channel();
        let (alive, dropped) = mpsc::channel();
        std::thread::spawn(move || match HungDisk::stop(thread) {
            Ok(stopped) => {
                report.send(Ok(()))?;
                // Fails only if the server has exited.
                delay_syncs(&stopped, delay, &dropped)
            }
            Err(error) => Ok(report.send(Err(error))?),
        });
        attached.recv()??;
        Ok(SlowDisk { _alive: alive })
    }
}

fn delay_syncs(stopped: &HungDisk, delay: Duration, dropped: &Receiver<()>) -> anyhow::Result<()> {
    let mut signal = None;
    while signal.is_some() || dropped.try_recv() == Err(TryRecvError::Empty) {
        ptrace::syscall(stopped.thread, signal.take())?;
        match waitpid(stopped.thread, Some(WaitPidFlag::__WALL))? {
            // A system call stops at its entry and at its exit.
            WaitStatus::PtraceSyscall(thread) if is_in_sync(thread)? => {
                std::thread::sleep(delay / 2)
            }
            WaitStatus::Stopped(_, received) => signal = Some(received),
            _ => {}
        }
    }
    Ok(())
}

fn is_in_sync(thread: Pid) -> std::io::Result<bool> {
    let call = std::fs::read_to_string(format!("/proc/{thread}/syscall"))?;
    Ok(call.starts_with(&format!("{} ", nix::libc::SYS_fdatasync)))
}

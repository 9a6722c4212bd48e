//! The threads that serve the connections of clients.
//!
//! Each thread has a runtime of its own, and a connection stays on its thread. HTTP/2 has one lock per connection, so a
//! runtime that moves tasks between threads would need twice the CPU time.

use std::io;
use std::sync::Arc;

use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::either::Either;

use super::{Stream, scheduler};

/// The most threads of one runtime that wait for the disk. Each may hold a piece of a reply that no account counts yet.
const READING_THREADS_MAX: usize = 8;
/// The descriptors that one runtime keeps open.
const RUNTIME_FILES: u64 = 4;

/// Returns a runtime for one thread that serves sockets.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_all()
        .on_thread_start(quorate_base::platform::leave_batch_policy)
        .on_thread_park(scheduler::note_idle)
        .max_blocking_threads(READING_THREADS_MAX)
        .build()
}

/// The default has no threads, so connections stay on the thread that accepts them. Cheap to clone.
#[derive(Clone, Default)]
pub struct ClientThreads(Arc<[ClientThread]>);

struct ClientThread {
    runtime: Handle,
    /// Each open connection holds a clone.
    connections: Arc<()>,
}

/// Counts a connection on its thread until it is dropped.
pub(super) type Assignment = Option<Arc<()>>;

impl ClientThreads {
    /// Starts `count` threads, which end with the process. For a count of 1, the calling thread serves the clients.
    pub fn start(count: usize) -> io::Result<Self> {
        let start = |number: usize| {
            let runtime = runtime()?;
            let thread =
                ClientThread { runtime: runtime.handle().clone(), connections: Arc::default() };
            std::thread::Builder::new()
                .name(format!("clients-{number}"))
                .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
            Ok(thread)
        };
        if count <= 1 {
            Ok(Self::default())
        } else {
            (1..=count).map(start).collect::<io::Result<_>>().map(Self)
        }
    }

    pub fn runtimes(&self) -> impl Iterator<Item = &Handle> {
        self.0.iter().map(|thread| &thread.runtime)
    }

    /// Returns the number of descriptors that the threads keep open.
    pub fn files(&self) -> u64 {
        self.0.len() as u64 * RUNTIME_FILES
    }

    /// Moves a new socket to the thread with the fewest connections, and returns the runtime that must serve it.
    pub(super) fn assign(&self, stream: Stream) -> io::Result<(Stream, Handle, Assignment)> {
        let idlest = self.0.iter().min_by_key(|thread| Arc::strong_count(&thread.connections));
        let Some(thread) = idlest else { return Ok((stream, Handle::current(), None)) };
        let _entered = thread.runtime.enter();
        let stream = match stream {
            Either::Left(tcp) => Either::Left(TcpStream::from_std(tcp.into_std()?)?),
            Either::Right(unix) => Either::Right(UnixStream::from_std(unix.into_std()?)?),
        };
        Ok((stream, thread.runtime.clone(), Some(Arc::clone(&thread.connections))))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn new_connection_goes_to_the_idlest_thread() {
        let threads = ClientThreads::start(3).unwrap();
        let connect = async || {
            let (mut client, server) = UnixStream::pair().unwrap();
            let (mut server, runtime, assignment) = threads.assign(Either::Right(server)).unwrap();
            runtime.spawn(async move {
                let name = std::thread::current().name().unwrap().to_owned();
                server.write_all(name.as_bytes()).await
            });
            let mut name = String::new();
            client.read_to_string(&mut name).await.unwrap();
            (name, assignment)
        };
        let (first, second, third) = (connect().await, connect().await, connect().await);
        assert_eq!([&first.0, &second.0, &third.0], ["clients-1", "clients-2", "clients-3"]);
        drop(second);
        assert_eq!(connect().await.0, "clients-2");
    }
}

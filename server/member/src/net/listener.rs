//! Sockets that listen: a TCP address or the path of a Unix socket, bound when the process starts.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, lazy};
use quorate_base::platform;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::either::Either;

use super::connection_limit::{ConnectionLimit, Slot};
use super::threads::ClientThreads;
use crate::config::ListenAddr;

/// The pause after a failed accept. The usual reason, too few file descriptors, lasts for a while.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Connections that may wait to be accepted.
const BACKLOG: u32 = 1024;
/// Silence on a connection after which the kernel probes whether the client still exists, as in etcd.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Time between two such probes, and how many may fail before the connection ends. Go has the same defaults.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 9;
/// The bytes that the kernel keeps for a client that does not read, instead of up to 4 MiB. Bytes on their way to the
/// client do not count, so this limit does not slow a far link.
const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// The accepted connections whose tasks have not run yet.
///
/// A socket may hold 128 KiB of requests when it is accepted. Cgroup v2 charges them to the member at that moment, but the
/// budget learns of them only from the connection's task. Without this limit, a busy member would accept a burst of
/// writers faster than it can count and close them, and the kernel would kill it.
const UNSTARTED_CONNECTIONS_MAX: usize = 16;

/// A socket that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {addr}: {error}; {advice}")]
pub struct ListenError {
    addr: ListenAddr,
    error: io::Error,
    advice: String,
}

/// Returns what to do about an address that cannot be bound.
fn advice(addr: &ListenAddr, flag: &str, error: &io::Error) -> String {
    let choose = format!("choose another address by {flag}");
    match (error.kind(), addr) {
        (io::ErrorKind::PermissionDenied, ListenAddr::Tcp(ip)) if ip.port() < 1024 => {
            format!("only root may use ports below 1024: {choose}")
        }
        (io::ErrorKind::AddrInUse, ListenAddr::Tcp(ip)) => match free_ports(*ip) {
            Some((client, peer)) => format!(
                "stop the other process, or start this one beside it: `quorate --name member-{port} \
                 --listen-client-urls http://{client} --advertise-client-urls http://{client} \
                 --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}`",
                port = client.port()
            ),
            None => choose,
        },
        (io::ErrorKind::AddrNotAvailable, ListenAddr::Tcp(ip)) => format!(
            "this machine does not have the address: {choose}, such as http://0.0.0.0:{} for all of its addresses",
            ip.port()
        ),
        _ => format!("free the address, or {choose}"),
    }
}

/// Returns two addresses with free ports above that of `taken`.
fn free_ports(taken: SocketAddr) -> Option<(SocketAddr, SocketAddr)> {
    let free =
        (taken.port().checked_add(10)?..u16::MAX).map(|port| SocketAddr::new(taken.ip(), port));
    let mut free = free.filter(|addr| std::net::TcpListener::bind(addr).is_ok());
    Some((free.next()?, free.next()?))
}

/// A bound socket.
pub enum Listener {
    Tcp(TcpListener),
    /// The file of the socket is removed when the listener is dropped.
    Unix(UnixListener, PathBuf),
}

/// An accepted connection.
pub type Stream = Either<TcpStream, UnixStream>;

impl Listener {
    /// Binds `addr`, which `flag` of the command line names. Needs the context of a tokio runtime.
    ///
    /// # Errors
    /// If the socket cannot be bound: the process prints the error and ends.
    pub(crate) fn bind(
        addr: &ListenAddr,
        flag: &'static str,
        reuse_port: bool,
    ) -> Result<Self, ListenError> {
        let listener = match addr {
            ListenAddr::Tcp(ip) => bind_tcp(*ip, reuse_port).map(Self::Tcp),
            ListenAddr::Unix(path) => bind_unix(path).map(|it| Self::Unix(it, path.to_owned())),
        };
        listener.map_err(|error| {
            let advice = advice(addr, flag, &error);
            ListenError { addr: addr.clone(), error, advice }
        })
    }

    /// As [`Listener::bind`], but `0.0.0.0` serves IPv6 too, as in etcd.
    ///
    /// It stays IPv4 if the kernel lacks IPv6, or if another process or one of `others` has the port on IPv6.
    pub fn bind_among<'a>(
        addr: &ListenAddr,
        mut others: impl Iterator<Item = &'a ListenAddr>,
        flag: &'static str,
        reuse_port: bool,
    ) -> Result<Self, ListenError> {
        if let ListenAddr::Tcp(ip) = addr
            && ip.ip() == Ipv4Addr::UNSPECIFIED
            && !others.any(|other| matches!(other, ListenAddr::Tcp(SocketAddr::V6(it)) if it.port() == ip.port()))
            && let Ok(listener) = bind_both_families(ip.port(), reuse_port)
        {
            return Ok(Self::Tcp(listener));
        }
        Self::bind(addr, flag, reuse_port)
    }

    /// Accepts connections within `limit`, and runs `serve` for each in a task of `threads`. `kind` names them in
    /// the log.
    pub(crate) async fn accept_each<F: Future<Output = ()> + Send + 'static>(
        &self,
        kind: &str,
        limit: &ConnectionLimit,
        threads: &ClientThreads,
        serve: impl Fn(Stream, Arc<Slot>) -> F,
    ) -> Infallible {
        let unstarted = Arc::new(Semaphore::new(UNSTARTED_CONNECTIONS_MAX));
        loop {
            let permit = Arc::clone(&unstarted).acquire_owned().await;
            match self.accept().await.and_then(|stream| threads.assign(stream)) {
                Ok((stream, runtime, assignment)) => {
                    // Further connections wait in the kernel.
                    let slot = limit.acquire().await;
                    let connection = serve(stream, Arc::clone(&slot));
                    // `join` polls in order, so the permit returns after the first poll of the connection.
                    let connection = join(connection, lazy(move |_| drop(permit))).map(drop);
                    limit.spawn(&runtime, (slot, assignment), connection);
                }
                Err(error) => {
                    tracing::warn!(%error, "{kind} not accepted");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // Without this the kernel delays a small reply until the client acknowledges the previous one.
                stream.set_nodelay(true)?;
                Ok(Either::Left(stream))
            }
            Self::Unix(listener, _) => Ok(Either::Right(listener.accept().await?.0)),
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Self::Unix(_, path) = self {
            let _ = std::fs::remove_file(path);
        }
    }
}

fn bind_tcp(addr: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    listen(socket, addr, reuse_port)
}

fn bind_both_families(port: u16, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(false)?;
    listen(socket, (Ipv6Addr::UNSPECIFIED, port).into(), reuse_port)
}

fn listen(socket: TcpSocket, addr: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    // Lets a restarted member bind its port while connections of the previous process time out.
    socket.set_reuseaddr(true)?;
    if reuse_port {
        socket.set_reuseport(true)?;
    }
    // Accepted connections inherit these options. Without them the connection of a client whose machine
    // crashed would stay open for ever.
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    platform::limit_unsent_bytes(&SockRef::from(&socket), UNSENT_BYTES_MAX)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// Binds a path. Replaces the socket of a dead process, but no other file.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    let in_use = match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => error,
        bound => return bound,
    };
    // Does not follow links: the file that a link points to may belong to another program.
    if !std::fs::symlink_metadata(path)?.file_type().is_socket() {
        return Err(io::Error::new(in_use.kind(), "the path exists and is not a socket"));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        // Only this error proves that no process listens on the socket.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)?;
            UnixListener::bind(path)
        }
        Err(error) => Err(error),
        Ok(_) => Err(in_use),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAG: &str = "--listen-client-urls";
    const ADVICE: &str = "; free the address, or choose another address by --listen-client-urls";

    fn refusal(addr: &ListenAddr) -> String {
        Listener::bind(addr, FLAG, false).err().unwrap().to_string()
    }

    #[tokio::test]
    async fn tcp_connections_have_keepalive_of_etcd() {
        let any_port = ListenAddr::Tcp(([127, 0, 0, 1], 0).into());
        let listener = Listener::bind(&any_port, FLAG, false).unwrap();
        let Listener::Tcp(socket) = &listener else { unreachable!() };
        let _client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
        let Either::Left(stream) = listener.accept().await.unwrap() else { unreachable!() };
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(30));
        assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(15));
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 9);
        assert_eq!(socket.tcp_notsent_lowat().unwrap(), 256 << 10);
    }

    #[tokio::test]
    async fn port_in_use_is_refused_with_advice() {
        let any_port = ListenAddr::Tcp(([127, 0, 0, 1], 0).into());
        let first = Listener::bind(&any_port, FLAG, false).unwrap();
        let Listener::Tcp(socket) = &first else { unreachable!() };
        let bound = socket.local_addr().unwrap();
        let refused = refusal(&ListenAddr::Tcp(bound));
        assert!(refused.starts_with(&format!("cannot listen on {bound}: ")), "{refused}");
        assert!(refused.contains("beside it: `quorate --name member-"), "{refused}");
        let port = ListenAddr::Tcp(([127, 0, 0, 1], 80).into());
        let forbidden = advice(&port, FLAG, &io::ErrorKind::PermissionDenied.into());
        let expected =
            "only root may use ports below 1024: choose another address by --listen-client-urls";
        assert_eq!(forbidden, expected);
        // This address is reserved for documentation.
        let refused = refusal(&ListenAddr::Tcp(([192, 0, 2, 1], 2379).into()));
        assert!(refused.contains("this machine does not have the address"), "{refused}");
    }

    #[tokio::test]
    async fn only_dead_unix_sockets_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        drop(std::os::unix::net::UnixListener::bind(path("dead")).unwrap());
        let listener = Listener::bind(&ListenAddr::Unix(path("dead")), FLAG, false).unwrap();
        assert!(refusal(&ListenAddr::Unix(path("dead"))).contains("in use"), "it is alive now");
        drop(listener);
        assert!(!path("dead").exists());

        std::fs::write(path("file"), b"data").unwrap();
        std::os::unix::fs::symlink(path("nowhere"), path("link")).unwrap();
        // A datagram socket is in use although no client can connect.
        let _socket = std::os::unix::net::UnixDatagram::bind(path("datagrams")).unwrap();
        for (name, reason) in [
            ("file", "the path exists and is not a socket"),
            ("link", "the path exists and is not a socket"),
            ("datagrams", "Protocol wrong type for socket (os error 91)"),
        ] {
            let addr = ListenAddr::Unix(path(name));
            assert_eq!(refusal(&addr), format!("cannot listen on {addr}: {reason}{ADVICE}"));
            assert!(std::fs::symlink_metadata(path(name)).is_ok(), "{name} is gone");
        }
        assert_eq!(std::fs::read(path("file")).unwrap(), b"data");
    }

    #[tokio::test]
    async fn ipv4_wildcard_serves_every_family() {
        let [wildcard, ipv6] =
            ["0.0.0.0:0", "[::1]:0"].map(|it| ListenAddr::Tcp(it.parse().unwrap()));
        let has_ipv6 = Listener::bind(&ipv6, FLAG, false).is_ok();
        for (other, serves_ipv6) in [(&wildcard, has_ipv6), (&ipv6, false)] {
            let listener =
                Listener::bind_among(&wildcard, [other].into_iter(), FLAG, false).unwrap();
            let Listener::Tcp(socket) = &listener else { unreachable!() };
            let port = socket.local_addr().unwrap().port();
            TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            assert_eq!(TcpStream::connect(("::1", port)).await.is_ok(), serves_ipv6);
        }
    }
}

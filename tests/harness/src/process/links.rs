//! Connections between the members of a cluster, which a test can cut in one direction or in both, or slow down.
//!
//! A relay stands before the peer port of each member. It forwards the bytes of each connection, unless the link from the
//! sender to the receiver is cut. The bytes then wait, as in a network that loses packets. Neither member is notified.
//! A relay can also reject the connections of a caller, as a firewall or a failing proxy does.
//!
//! All members connect from the same address. So a relay looks up in `/proc` which process has the other end.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use rustix::net::netlink::SOCK_DIAG;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::Program;
use super::shape::Link;
pub use super::shape::Shape;

const BUFFER_BYTES: usize = 64 << 10;

/// The cut links, each as sender and receiver.
type Cuts = BTreeSet<(usize, usize)>;

/// The relays of a cluster. Dropping them closes all connections.
#[derive(Debug)]
pub struct Links {
    urls: Vec<String>,
    cuts: watch::Sender<Cuts>,
    /// Each as caller and called member.
    rejects: watch::Sender<Cuts>,
    shape: watch::Sender<Shape>,
}

impl Links {
    /// Opens a relay for each of the peer ports. `processes` are the members in the same order.
    pub(super) fn open(
        program: &Program,
        peer_ports: impl ExactSizeIterator<Item = u16>,
        processes: Arc<Mutex<Vec<u32>>>,
    ) -> anyhow::Result<Links> {
        check_lookup().context("the relays need sock_diag(7); run `modprobe tcp_diag`")?;
        let cuts = watch::Sender::new(Cuts::new());
        let rejects = watch::Sender::new(Cuts::new());
        let shape = watch::Sender::new(Shape::default());
        let count = peer_ports.len();
        let links_of_sender = |_| (0..count).map(|_| Link::new(shape.subscribe())).collect();
        let links: Arc<[Vec<Link>]> = (0..count).map(links_of_sender).collect();
        let (mut urls, mut relays) = (Vec::new(), Vec::new());
        for (receiver, peer_port) in peer_ports.enumerate() {
            let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            listener.set_nonblocking(true)?;
            urls.push(program.url(listener.local_addr()?.port()));
            let (processes, cuts) = (Arc::clone(&processes), cuts.subscribe());
            let links = Arc::clone(&links);
            let rejects = rejects.subscribe();
            relays.push((Relay { receiver, peer_port, processes, cuts, rejects, links }, listener));
        }
        let mut changes = cuts.subscribe();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            runtime.block_on(async {
                for (relay, listener) in relays {
                    tokio::spawn(relay.run(listener));
                }
                // Fails once the links are dropped.
                while changes.changed().await.is_ok() {}
            });
        });
        Ok(Links { urls, cuts, rejects, shape })
    }

    /// Returns the URL of each member for its peers.
    pub fn urls(&self) -> Vec<String> {
        self.urls.clone()
    }

    /// Sets the delay and the rate of all links, also for open connections. Bytes that already travel keep their times.
    pub fn shape(&self, shape: Shape) {
        assert_ne!(shape.bits_per_second, Some(0), "a link without a rate is a cut");
        self.shape.send_replace(shape);
    }

    /// Loses everything that `sender` sends to `receiver`. The other direction still works.
    pub fn cut(&self, sender: usize, receiver: usize) {
        self.cuts.send_modify(|cuts| {
            cuts.insert((sender, receiver));
        });
    }

    /// Cuts both directions between two members.
    pub fn cut_both(&self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Cuts a member off from all others.
    pub fn isolate(&self, member: usize) {
        (0..self.urls.len())
            .filter(|other| *other != member)
            .for_each(|other| self.cut_both(member, other));
    }

    /// Closes the connections of these pairs of caller and called member, and each new one.
    pub fn reject(&self, pairs: impl IntoIterator<Item = (usize, usize)>) {
        self.rejects.send_modify(|rejects| rejects.extend(pairs));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.rejects.send_modify(Cuts::clear);
        self.cuts.send_modify(Cuts::clear);
    }
}

/// Forwards connections to the member `receiver`.
#[derive(Clone)]
struct Relay {
    receiver: usize,
    peer_port: u16,
    processes: Arc<Mutex<Vec<u32>>>,
    cuts: watch::Receiver<Cuts>,
    rejects: watch::Receiver<Cuts>,
    /// By sender and receiver.
    links: Arc<[Vec<Link>]>,
}

impl Relay {
    async fn run(self, listener: std::net::TcpListener) {
        let listener = TcpListener::from_std(listener).expect("the runtime has an event queue");
        while let Ok((caller, _)) = listener.accept().await {
            let relay = self.clone();
            tokio::spawn(async move {
                // An error closes the connection. That is usual when a member ends.
                let _ = relay.forward(caller).await;
            });
        }
    }

    async fn forward(&self, caller: TcpStream) -> anyhow::Result<()> {
        // Members call a dead one ten times per second. It refuses at once, so only others cost a search.
        let called = TcpStream::connect((Ipv4Addr::LOCALHOST, self.peer_port)).await?;
        let ports = [caller.peer_addr()?.port(), caller.local_addr()?.port()];
        let relay = self.clone();
        let sender = tokio::task::spawn_blocking(move || relay.find_caller(ports)).await??;
        let (there, back) = ((sender, self.receiver), (self.receiver, sender));
        // A connection needs both directions.
        let mut cuts = self.cuts.clone();
        cuts.wait_for(|cuts| !cuts.contains(&there) && !cuts.contains(&back)).await?;
        caller.set_nodelay(true)?;
        called.set_nodelay(true)?;
        let ((from_caller, to_caller), (from_called, to_called)) =
            (caller.into_split(), called.into_split());
        let forth = self.pump(from_caller, to_called, there);
        let both = async { tokio::join!(forth, self.pump(from_called, to_caller, back)) };
        let mut rejects = self.rejects.clone();
        tokio::select! {
            biased;
            _ = rejects.wait_for(|rejects| rejects.contains(&there)) => Ok(()),
            (forth, back) = both => forth.and(back),
        }
    }

    /// Forwards bytes of one direction. While the link is cut, bytes and the end of the stream wait.
    async fn pump(
        &self,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        direction: (usize, usize),
    ) -> anyhow::Result<()> {
        let mut link = self.links[direction.0][direction.1].clone();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let read = tokio::select! {
                biased;
                shaped = link.wait_shaped() => break shaped?,
                read = from.read(&mut buffer) => read,
            };
            self.wait_uncut(direction).await?;
            match read? {
                0 => return Ok(to.shutdown().await?),
                bytes => to.write_all(&buffer[..bytes]).await?,
            }
        }
        link.forward(from, to, || self.wait_uncut(direction)).await
    }

    async fn wait_uncut(&self, direction: (usize, usize)) -> anyhow::Result<()> {
        self.cuts.clone().wait_for(|cuts| !cuts.contains(&direction)).await?;
        Ok(())
    }

    /// Returns the member whose socket has these ports, its own and that of the relay.
    ///
    /// Looks once, because a member that has given up connects again.
    fn find_caller(&self, ports: [u16; 2]) -> anyhow::Result<usize> {
        // The cluster holds the lock while it starts a process, which may connect at once.
        let processes = self.processes.lock();
        let inode = inode_of(ports)?.context("the caller has closed its socket")?;
        let member = processes.iter().position(|pid| has_socket(*pid, inode));
        member.context("the caller is no member")
    }
}

/// Returns the inode of the socket with these ports on 127.0.0.1, its own and that of the other end.
///
/// The request is that of `sock_diag(7)`. A read of `/proc/net/tcp` would list all sockets, which can take half a second.
fn inode_of(ports: [u16; 2]) -> anyhow::Result<Option<u32>> {
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const REQUEST_BYTES: u32 = 72;
    const LOOPBACK: [u8; 16] = [127, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const TYPE: Range<usize> = 4..6;
    const INODE: Range<usize> = 84..88;
    let request = [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY,
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8], // The sequence number and the sender.
        &[libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &[0xff; 4], // Any state.
        &ports[0].to_be_bytes(),
        &ports[1].to_be_bytes(),
        &LOOPBACK,
        &LOOPBACK,
        &[0; 4],    // Any interface.
        &[0xff; 8], // No cookie.
    ];
    let kernel = socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(SOCK_DIAG),
    )?;
    rustix::io::write(&kernel, &request.concat())?;
    let mut response = [0; 1024];
    rustix::io::read(&kernel, &mut response)?;
    let inode = u32::from_ne_bytes(response[INODE].try_into()?);
    Ok((response[TYPE] == SOCK_DIAG_BY_FAMILY && inode != 0).then_some(inode))
}

/// Looks up a known socket. A relay would take a failed lookup for a closed socket, and connect no members.
fn check_lookup() -> anyhow::Result<()> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let caller = std::net::TcpStream::connect(listener.local_addr()?)?;
    let inode = inode_of([caller.local_addr()?.port(), caller.peer_addr()?.port()])?;
    inode.map(drop).context("the kernel does not find an open socket")
}

fn has_socket(pid: u32, inode: u32) -> bool {
    let name = format!("socket:[{inode}]");
    let files = |folder: std::fs::ReadDir| {
        folder.filter_map(io::Result::ok).filter_map(|file| std::fs::read_link(file.path()).ok())
    };
    // The process may have ended.
    std::fs::read_dir(format!("/proc/{pid}/fd"))
        .is_ok_and(|folder| files(folder).any(|target| target.as_os_str() == name.as_str()))
}

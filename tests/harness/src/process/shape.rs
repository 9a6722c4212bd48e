//! Delay and rate for the [links](super::links) between members.
//!
//! Each direction between two members is one [`Link`], which transmits one slice of bytes at a time. A connection reads
//! its next slice only when its previous slice has left. So busy connections take turns, as TCP flows do, and a quiet
//! connection waits for about one slice of each. Unread bytes wait in the socket buffers of the kernel.
//!
//! A transmitted slice arrives half a round trip later. Many slices travel at once, so the delay does not limit the rate.

use std::iter::{once, repeat, repeat_with};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep_until};

const SLICE_BYTES_MAX: usize = 16 << 10;
/// The bytes that travel in one direction of a connection. They allow 1.7 Gbit/s at a round trip of 150 ms.
const TRAVELING_BYTES_MAX: usize = 16 << 20;
/// A connection reads its next slice this much early, so that a late timer does not leave the link idle.
const TIMER_SLACK: Duration = Duration::from_millis(3);

/// The properties of the network between members. The default is plain loopback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    pub round_trip: Duration,
    /// The rate from each member to each other member, above 0. `None` is unlimited.
    pub bits_per_second: Option<u64>,
}

impl Shape {
    /// Returns a URL that leads one connection to `target` over such a network. A task of the current runtime forwards it.
    pub async fn lead_to(self, target: SocketAddr) -> anyhow::Result<String> {
        lead(once(self.both_directions()), target).await
    }

    /// As [`Shape::lead_to`], for any number of connections. Each connection has the whole rate.
    pub async fn lead_all_to(self, target: SocketAddr) -> anyhow::Result<String> {
        lead(repeat_with(move || self.both_directions()), target).await
    }

    /// Returns URLs that lead to two servers over one such link. All connections share the rate of each direction, whichever
    /// server has opened them: etcd's leader sends its entries on connections that the follower has opened.
    pub async fn link(self, first: SocketAddr, second: SocketAddr) -> anyhow::Result<[String; 2]> {
        let [to_first, to_second] = self.both_directions();
        let first_url = lead(repeat([to_first.clone(), to_second.clone()]), first).await?;
        Ok([first_url, lead(repeat([to_second, to_first]), second).await?])
    }

    fn both_directions(self) -> [Link; 2] {
        [(); 2].map(|()| Link::new(watch::channel(self).1))
    }
}

/// Returns a URL that leads to `target`. `links` gives each connection its link there, and its link back.
async fn lead(
    links: impl Iterator<Item = [Link; 2]> + Send + 'static,
    target: SocketAddr,
) -> anyhow::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(async move {
        for links in links {
            let Ok((client, _)) = listener.accept().await else { return };
            tokio::spawn(forward_both_ways(links, client, target));
        }
    });
    Ok(url)
}

async fn forward_both_ways(
    [there, back]: [Link; 2],
    client: TcpStream,
    target: SocketAddr,
) -> anyhow::Result<()> {
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = TcpStream::connect(target).await?.into_split();
    let never_cut = || std::future::ready(Ok(()));
    tokio::try_join!(
        there.forward(from_client, to_server, never_cut),
        back.forward(from_server, to_client, never_cut)
    )?;
    Ok(())
}

/// One direction between two members. Clones share the rate.
#[derive(Clone, Debug)]
pub(super) struct Link {
    shape: watch::Receiver<Shape>,
    busy_until: Arc<Mutex<Instant>>,
}

struct Slice {
    /// Empty at the end of the stream.
    bytes: Vec<u8>,
    arrival: Instant,
    _space: OwnedSemaphorePermit,
}

impl Link {
    pub(super) fn new(shape: watch::Receiver<Shape>) -> Link {
        Link { shape, busy_until: Arc::new(Mutex::new(Instant::now())) }
    }

    /// Waits until the link has a delay or a rate.
    pub(super) async fn wait_shaped(&mut self) -> anyhow::Result<()> {
        self.shape.wait_for(|shape| *shape != Shape::default()).await?;
        Ok(())
    }

    /// Forwards one direction of a connection until its end. Each slice also waits for `wait_uncut`.
    pub(super) async fn forward<F: Future<Output = anyhow::Result<()>>>(
        &self,
        from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        wait_uncut: impl Fn() -> F,
    ) -> anyhow::Result<()> {
        // The permits of the slices bound this queue.
        let (sender, mut slices) = mpsc::unbounded_channel::<Slice>();
        let deliver = async move {
            while let Some(slice) = slices.recv().await {
                wait_until(slice.arrival).await;
                wait_uncut().await?;
                to.write_all(&slice.bytes).await?;
            }
            anyhow::Ok(to.shutdown().await?)
        };
        tokio::try_join!(self.transmit(from, sender), deliver).map(drop)
    }

    async fn transmit(
        &self,
        mut from: OwnedReadHalf,
        slices: mpsc::UnboundedSender<Slice>,
    ) -> anyhow::Result<()> {
        let space = Arc::new(Semaphore::new(TRAVELING_BYTES_MAX));
        let mut buffer = vec![0; SLICE_BYTES_MAX];
        loop {
            // A reset ends the stream too, after the slices that still travel.
            let length = from.read(&mut buffer).await.unwrap_or(0);
            let permit = Arc::clone(&space).acquire_many_owned(length.try_into()?).await?;
            let departure = self.reserve(Instant::now(), length);
            let arrival = departure + self.shape.borrow().round_trip / 2;
            let slice = Slice { bytes: buffer[..length].to_vec(), arrival, _space: permit };
            if slices.send(slice).is_err() || length == 0 {
                return Ok(());
            }
            wait_until(departure - TIMER_SLACK).await;
        }
    }

    /// Queues a slice after those of all connections, and returns the time at which its last byte leaves.
    fn reserve(&self, now: Instant, bytes: usize) -> Instant {
        let Some(bits_per_second) = self.shape.borrow().bits_per_second else { return now };
        let duration = Duration::from_nanos(bytes as u64 * 8 * 1_000_000_000 / bits_per_second);
        let mut busy_until = self.busy_until.lock();
        *busy_until = now.max(*busy_until) + duration;
        *busy_until
    }
}

/// Skips the timer for a past time, because the timer rounds up to a millisecond.
async fn wait_until(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// One byte takes a microsecond.
    const SHAPE: Shape =
        Shape { round_trip: Duration::from_millis(40), bits_per_second: Some(8_000_000) };

    async fn socket_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let caller = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (caller, listener.accept().await.unwrap().0)
    }

    #[test]
    fn connections_share_the_rate_of_a_link() {
        let one = Link::new(watch::channel(SHAPE).1);
        let other = one.clone();
        let now = Instant::now();
        assert_eq!(one.reserve(now, 16_000) - now, Duration::from_millis(16));
        assert_eq!(other.reserve(now, 1000) - now, Duration::from_millis(17));
        let later = now + Duration::from_secs(1);
        assert_eq!(one.reserve(later, 1000) - later, Duration::from_millis(1));
    }

    #[tokio::test]
    async fn shaped_bytes_arrive_complete_and_never_early() {
        let (mut sender, from) = socket_pair().await;
        let (to, mut receiver) = socket_pair().await;
        let link = Link::new(watch::channel(SHAPE).1);
        let sent: Vec<u8> = (0..=250).cycle().take(100_000).collect();
        let mut received = Vec::new();
        let began = Instant::now();
        let send = async {
            sender.write_all(&sent).await?;
            sender.shutdown().await
        };
        let forward = link.forward(from.into_split().0, to.into_split().1, || async { Ok(()) });
        let results = tokio::join!(send, forward, receiver.read_to_end(&mut received));
        assert!(matches!(results, (Ok(()), Ok(()), Ok(_))), "{results:?}");
        assert!(received == sent);
        assert!(began.elapsed() >= Duration::from_millis(120));
    }
}

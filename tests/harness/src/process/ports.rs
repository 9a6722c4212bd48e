//! Hands out TCP ports that no other test process uses.
//!
//! A port is unbound before its server starts and while the server restarts, so a trial bind cannot tell that it is
//! taken. Each process therefore reserves blocks of ports, by binding UDP on the first port of a block until it exits.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use anyhow::bail;

/// Below the range that the kernel uses for outgoing connections.
const PORTS: Range<u16> = 20_000..32_000;
const BLOCK_PORTS: u16 = 100;
/// A long run starts over with its oldest port, and leaves the remaining blocks to other processes.
const BLOCKS_MAX: usize = 30;

struct Pool {
    reservations: Vec<UdpSocket>,
    ports: Vec<u16>,
    next: usize,
}

impl Pool {
    const fn new() -> Pool {
        Pool { reservations: Vec::new(), ports: Vec::new(), next: 0 }
    }

    fn reserve_block(&mut self) -> Option<()> {
        let reserve = |first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?));
        let (first, socket) = PORTS.step_by(BLOCK_PORTS.into()).find_map(reserve)?;
        self.reservations.push(socket);
        self.ports.extend(first..first + BLOCK_PORTS);
        Some(())
    }

    fn take(&mut self) -> anyhow::Result<u16> {
        for _ in PORTS {
            if self.next == self.ports.len()
                && (self.reservations.len() == BLOCKS_MAX || self.reserve_block().is_none())
            {
                self.next = 0;
            }
            let Some(&port) = self.ports.get(self.next) else { break };
            self.next += 1;
            if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
                return Ok(port);
            }
        }
        bail!("no free port on 127.0.0.1 from {} to {}", PORTS.start, PORTS.end)
    }
}

/// Returns a port on which no process listens, and which no other test process gets.
pub(super) fn free_port() -> anyhow::Result<u16> {
    static POOL: Mutex<Pool> = Mutex::new(Pool::new());
    POOL.lock().unwrap_or_else(PoisonError::into_inner).take()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_pools_never_share_an_unbound_port() {
        let mut pools = [Pool::new(), Pool::new()];
        let ports: std::collections::BTreeSet<u16> =
            (0..500).map(|turn| pools[turn % 2].take().unwrap()).collect();
        assert_eq!(ports.len(), 500);
    }
}

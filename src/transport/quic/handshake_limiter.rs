//! The handshake limiter: bounds the incoming connections that have not finished their handshake. They are counted in
//! total and per source host, so that no host can lock the others out with silent connections. Pure.
//!
//! ```text
//!   below half of the limits             admitted
//!   above that, address not validated    must validate it (QUIC's Retry): a forged address gets no further
//!   at either limit                      not answered
//! ```

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The most handshakes at a time.
pub(super) const HANDSHAKES_MAX: usize = 64;
/// The most handshakes of one host. A machine has few nodes, and a handshake takes milliseconds.
pub(super) const HANDSHAKES_PER_HOST_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct HandshakeLimiter(Mutex<HandshakeCounts>);

#[derive(Debug, Default)]
struct HandshakeCounts {
    all: usize,
    by_host: HashMap<IpAddr, usize>,
}

/// The limiter's decision on an incoming connection.
#[derive(Debug)]
pub(super) enum HandshakeVerdict {
    /// Admitted. It counts against the limits until this is dropped.
    Admitted(HandshakePermit),
    /// Must show first that it receives at the address that it sends from.
    MustValidate,
    /// Not now.
    Ignored,
}

#[derive(Debug)]
pub(super) struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    host: IpAddr,
}

impl HandshakeLimiter {
    /// Decides on a connection from this address. `is_validated` says that the sender has shown that it receives packets there.
    pub(super) fn enter(self: &Arc<Self>, from: IpAddr, is_validated: bool) -> HandshakeVerdict {
        let host = host(from);
        let mut counts = self.0.lock();
        let of_host = counts.by_host.get(&host).copied().unwrap_or(0);
        if counts.all >= HANDSHAKES_MAX || of_host >= HANDSHAKES_PER_HOST_MAX {
            return HandshakeVerdict::Ignored;
        }
        if !is_validated && (counts.all >= HANDSHAKES_MAX / 2 || of_host >= HANDSHAKES_PER_HOST_MAX / 2) {
            return HandshakeVerdict::MustValidate;
        }
        counts.all += 1;
        *counts.by_host.entry(host).or_default() += 1;
        HandshakeVerdict::Admitted(HandshakePermit { limiter: Arc::clone(self), host })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        counts.all = counts.all.saturating_sub(1);
        if let Some(of_host) = counts.by_host.get_mut(&self.host) {
            *of_host = of_host.saturating_sub(1);
            if *of_host == 0 {
                counts.by_host.remove(&self.host);
            }
        }
    }
}

/// The host that an address counts for. An IPv6 host controls its whole /64 network.
fn host(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V6(v6) => IpAddr::from((u128::from(v6) >> 64 << 64).to_be_bytes()),
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_admit(limiter: &Arc<HandshakeLimiter>, from: &str, is_validated: bool) -> Option<HandshakePermit> {
        match limiter.enter(from.parse().unwrap(), is_validated) {
            HandshakeVerdict::Admitted(permit) => Some(permit),
            HandshakeVerdict::MustValidate | HandshakeVerdict::Ignored => None,
        }
    }

    #[test]
    fn neither_one_host_nor_forged_addresses_use_up_the_limits() {
        let limiter = Arc::new(HandshakeLimiter::default());
        let admit_all = |from: &str, is_validated| -> Vec<_> {
            std::iter::from_fn(|| try_admit(&limiter, from, is_validated)).take(HANDSHAKES_MAX + 1).collect()
        };
        let forged = admit_all("10.0.0.1", false);
        assert_eq!(forged.len(), HANDSHAKES_PER_HOST_MAX / 2);
        assert!(matches!(limiter.enter([10, 0, 0, 1].into(), false), HandshakeVerdict::MustValidate));
        let proven = admit_all("10.0.0.1", true);
        assert_eq!(forged.len() + proven.len(), HANDSHAKES_PER_HOST_MAX);
        assert!(matches!(limiter.enter([10, 0, 0, 1].into(), true), HandshakeVerdict::Ignored));
        // The addresses of one IPv6 network are one host's.
        let six = admit_all("fd00::1", true);
        assert_eq!(six.len(), HANDSHAKES_PER_HOST_MAX);
        assert!(try_admit(&limiter, "fd00::ffff:2", true).is_none());
        // Half of the limit is in use, so new connections from any host must validate their address.
        assert!(matches!(limiter.enter([10, 0, 0, 2].into(), false), HandshakeVerdict::MustValidate));
        let others = ["10.0.0.3", "fd00:0:0:1::1", "10.0.0.4"].map(|from| admit_all(from, true));
        assert_eq!(others.each_ref().map(Vec::len), [HANDSHAKES_PER_HOST_MAX, HANDSHAKES_PER_HOST_MAX, 0]);
        drop(proven);
        assert_eq!(admit_all("10.0.0.1", true).len(), HANDSHAKES_PER_HOST_MAX / 2);
        drop((forged, six, others));
        assert!(limiter.0.lock().by_host.is_empty() && limiter.0.lock().all == 0);
    }
}

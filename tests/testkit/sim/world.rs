//! Implements [`Env`] for simulated hosts: turmoil's network and clock, and seeded randomness.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use wharf_base::env::{BoxStream, Clock, Env, Listener, Net, Random, resolving};
use wharf_base::types::Wall;

use super::firewall::Firewall;
use crate::rng::mix;

/// The offset of a wall clock, in milliseconds. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Skew(Arc<AtomicI64>);

impl Skew {
    pub fn step(&self, by_ms: i64) {
        self.0.fetch_add(by_ms, Ordering::Relaxed);
    }
}

/// An environment with an accurate clock, and randomness from `seed`.
pub fn env(seed: u64) -> Env {
    of_node(seed, Skew::default(), Firewall::default())
}

/// An environment with a clock offset and a firewall.
pub(super) fn of_node(seed: u64, skew: Skew, firewall: Firewall) -> Env {
    let random = Arc::new(SimRandom(AtomicU64::new(seed)));
    Env { clock: Arc::new(SimClock(skew)), net: resolving(Arc::new(SimNet(firewall))), random }
}

struct SimClock(Skew);

impl Clock for SimClock {
    fn wall(&self) -> Wall {
        Wall(self.micros() / 1_000)
    }

    fn micros(&self) -> u64 {
        // turmoil has no time outside of a step, such as while a host is torn down.
        let accurate = turmoil::since_epoch().unwrap_or_default().as_micros() as u64;
        accurate.saturating_add_signed(self.0.0.load(Ordering::Relaxed) * 1_000)
    }
}

/// SplitMix64.
struct SimRandom(AtomicU64);

impl Random for SimRandom {
    fn next(&self) -> u64 {
        let state = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        mix(state)
    }
}

struct SimNet(Firewall);

impl Net for SimNet {
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        async move {
            let listener = turmoil::net::TcpListener::bind(addr).await?;
            Ok(Box::new(SimListener(listener, self.0.clone())) as Box<dyn Listener>)
        }
        .boxed()
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        async move { self.0.connected(turmoil::net::TcpStream::connect(addr).await?) }.boxed()
    }

    fn resolve<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        async move {
            if !self.0.lookup_time().is_zero() {
                tokio::time::sleep(self.0.lookup_time()).await;
            }
            let (name, port) = addr.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
            Ok(vec![SocketAddr::new(turmoil::lookup(name), port.parse().map_err(io::Error::other)?)])
        }
        .boxed()
    }
}

struct SimListener(turmoil::net::TcpListener, Firewall);

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        async move {
            let (stream, peer) = self.0.accept().await?;
            Ok((self.1.accepted(stream)?, peer))
        }
        .boxed()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

//! Resolves host names apart from connecting, and tries every address of a name.
//!
//! A lookup can take longer than its caller waits, as when the first name server is silent. It therefore runs in a task of its own,
//! which later callers join. If it is late or fails, callers use the previous answer, so a name server that dies delays only the
//! first connection to a host.
//!
//! Each connection starts with the address after that of the previous one, which may lead to a node that cannot serve.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::{BoxStream, Listener, Net};

/// After this long, a lookup is late.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// The attempts at a name's addresses all start within this time (RFC 8305).
const ATTEMPTS_WITHIN: Duration = Duration::from_millis(500);
/// The oldest name is forgotten to make space for another.
const MAX_NAMES: usize = 256;

type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// Wraps a network, whose [`Net::connect`] then gets only IP addresses.
pub fn resolving(net: Arc<dyn Net>) -> Arc<dyn Net> {
    Arc::new(Resolving { net, names: Mutex::default() })
}

struct Resolving {
    net: Arc<dyn Net>,
    names: Mutex<BTreeMap<String, Lookup>>,
}

/// The latest lookup of a name.
#[derive(Clone)]
struct Lookup {
    started: Instant,
    task: AbortHandle,
    answer: Shared<BoxFuture<'static, Answer>>,
    /// The last successful answer to this or an earlier lookup.
    known: Arc<Mutex<Option<Vec<SocketAddr>>>>,
    /// Where the latest connection to the name went.
    connected: Option<SocketAddr>,
}

impl Resolving {
    /// Starts a lookup, unless one is running.
    fn look_up(&self, addr: &str) -> Lookup {
        let mut names = self.names.lock();
        let (known, connected) = match names.get(addr) {
            Some(lookup) if !lookup.task.is_finished() => return lookup.clone(),
            Some(lookup) => (Arc::clone(&lookup.known), lookup.connected),
            None => Default::default(),
        };
        let (net, name, saved) = (Arc::clone(&self.net), addr.to_owned(), Arc::clone(&known));
        let task =
            tokio::spawn(async move { net.resolve(&name).await.inspect(|addrs| *saved.lock() = Some(addrs.clone())) });
        let (started, handle) = (Instant::now(), task.abort_handle());
        let answer = task.map(|answer| answer.unwrap_or_else(|error| Err(error.into())).map_err(Arc::new));
        let lookup = Lookup { started, task: handle, answer: answer.boxed().shared(), known, connected };
        names.insert(addr.to_owned(), lookup.clone());
        if names.len() > MAX_NAMES {
            let oldest = names.iter().min_by_key(|(_, lookup)| lookup.started).map(|(name, _)| name.clone());
            names.remove(&oldest.expect("there are names"));
        }
        lookup
    }

    /// Starts the next attempt when the previous one has failed or is slow, and returns the first connection.
    async fn connect_any(&self, addrs: &[SocketAddr]) -> io::Result<(SocketAddr, BoxStream)> {
        let head_start = ATTEMPTS_WITHIN / addrs.len().max(1) as u32;
        let (mut untried, mut attempts) = (addrs.iter(), FuturesUnordered::new());
        let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
        loop {
            attempts
                .extend(untried.next().map(|to| async move { Ok((*to, self.net.connect(&to.to_string()).await?)) }));
            let result = match untried.len() {
                0 => Ok(attempts.next().await),
                _ => timeout(head_start, attempts.next()).await,
            };
            match result {
                Ok(Some(Ok(connection))) => return Ok(connection),
                // A refusal shows that the host is up, which says more than an address without a route.
                Ok(Some(Err(error))) if failure.kind() != io::ErrorKind::ConnectionRefused => failure = error,
                Ok(None) => return Err(failure),
                Ok(Some(Err(_))) | Err(_) => {}
            }
        }
    }
}

impl Net for Resolving {
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.net.bind(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        async move {
            let mut addrs = self.resolve(addr).await?;
            let previous = self.names.lock().get(addr).and_then(|lookup| lookup.connected);
            let first = addrs.iter().position(|each| Some(*each) == previous).map_or(0, |index| index + 1);
            addrs.rotate_left(first);
            let (to, stream) = self.connect_any(&addrs).await?;
            if let Some(lookup) = self.names.lock().get_mut(addr) {
                lookup.connected = Some(to);
            }
            Ok(stream)
        }
        .boxed()
    }

    fn secure<'a>(&'a self, addr: &'a str, stream: BoxStream) -> BoxFuture<'a, io::Result<BoxStream>> {
        self.net.secure(addr, stream)
    }

    fn resolve<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        async move {
            if let Ok(literal) = addr.parse() {
                return Ok(vec![literal]);
            }
            let Lookup { started, answer, known, .. } = self.look_up(addr);
            let _ = timeout_at(started + LOOKUP_WAIT, answer.clone()).await;
            if let Some(addrs) = known.lock().clone() {
                return Ok(addrs);
            }
            answer.await.map_err(|error| io::Error::new(error.kind(), error))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SILENT: u16 = 1;
    const REFUSING: u16 = 2;
    const UNROUTABLE: u16 = 3;
    const OPEN: u16 = 4;

    /// Answers every lookup with these ports after this time, or fails if there are none. The port decides what a connect does.
    #[derive(Default)]
    struct Scripted {
        answer: Mutex<(Duration, Vec<u16>)>,
        lookups: Mutex<usize>,
        connects: Mutex<Vec<u16>>,
    }

    impl Net for Scripted {
        fn bind<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
            std::future::ready(Err(io::ErrorKind::Unsupported.into())).boxed()
        }

        fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
            async move {
                let port = addr.parse::<SocketAddr>().expect("an IP address").port();
                self.connects.lock().push(port);
                match port {
                    SILENT => std::future::pending().await,
                    REFUSING => Err(io::ErrorKind::ConnectionRefused.into()),
                    UNROUTABLE => Err(io::ErrorKind::NetworkUnreachable.into()),
                    _ => Ok(Box::pin(tokio::io::duplex(1).0) as BoxStream),
                }
            }
            .boxed()
        }

        fn resolve<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
            *self.lookups.lock() += 1;
            let (delay, ports) = self.answer.lock().clone();
            async move {
                sleep(delay).await;
                let addrs = ports.iter().map(|port| SocketAddr::from(([192, 0, 2, 1], *port)));
                if ports.is_empty() { Err(io::Error::other("no such host")) } else { Ok(addrs.collect()) }
            }
            .boxed()
        }
    }

    struct Network {
        scripted: Arc<Scripted>,
        net: Arc<dyn Net>,
    }

    impl Network {
        fn new() -> Self {
            let scripted = Arc::new(Scripted::default());
            Self { net: resolving(scripted.clone()), scripted }
        }

        /// Changes the answer to lookups, and connects with a timeout of one second.
        async fn connect(&self, delay: Duration, ports: &[u16]) -> Result<(), io::ErrorKind> {
            *self.scripted.answer.lock() = (delay, ports.to_vec());
            let connected = timeout(SECOND, self.net.connect("host:1")).await.map_err(|_| io::ErrorKind::TimedOut)?;
            connected.map(drop).map_err(|error| error.kind())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_outlives_its_callers_and_serves_later_ones() {
        let network = Network::new();
        for _ in 0..4 {
            assert_eq!(network.connect(SECOND * 9 / 2, &[OPEN]).await, Err(io::ErrorKind::TimedOut));
        }
        assert_eq!(network.connect(5 * SECOND, &[OPEN]).await, Ok(()));
        assert_eq!(*network.scripted.lookups.lock(), 1);
        assert_eq!(network.connect(5 * SECOND, &[OPEN]).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_prompt_answer_replaces_the_previous_one_and_a_failure_does_not() {
        let network = Network::new();
        assert_eq!(network.connect(Duration::ZERO, &[]).await, Err(io::ErrorKind::Other));
        assert_eq!(network.connect(Duration::ZERO, &[REFUSING]).await, Err(io::ErrorKind::ConnectionRefused));
        assert_eq!(network.connect(LOOKUP_WAIT / 2, &[OPEN]).await, Ok(()));
        assert_eq!(network.connect(Duration::ZERO, &[]).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn every_address_is_tried() {
        let network = Network::new();
        assert_eq!(
            network.connect(Duration::ZERO, &[SILENT, SILENT, REFUSING, SILENT, SILENT, SILENT, OPEN]).await,
            Ok(())
        );
        for ports in [[REFUSING, UNROUTABLE], [UNROUTABLE, REFUSING]] {
            assert_eq!(network.connect(Duration::ZERO, &ports).await, Err(io::ErrorKind::ConnectionRefused));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_use_the_addresses_in_turn() {
        let network = Network::new();
        for _ in 0..3 {
            assert_eq!(network.connect(Duration::ZERO, &[OPEN, REFUSING, OPEN + 1]).await, Ok(()));
        }
        assert_eq!(*network.scripted.connects.lock(), [OPEN, REFUSING, OPEN + 1, OPEN]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_names_is_bounded() {
        let net = Resolving { net: Arc::new(Scripted::default()), names: Mutex::default() };
        (0..2 * MAX_NAMES).for_each(|number| drop(net.look_up(&format!("host-{number}:1"))));
        assert_eq!(net.names.lock().len(), MAX_NAMES);
    }
}

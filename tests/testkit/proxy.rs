//! A TCP proxy whose links can be cut in either direction, delayed, reset and healed at run time.
//!
//! A cut behaves like lost IP packets, seen from above TCP: bytes in flight arrive once the link is healed, unless one side has
//! closed the connection by then. A handshake needs both directions, so while either is cut, a new connection is accepted (the
//! kernel's backlog does that anyway) but is not passed on to the server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

const CHUNK_BYTES: usize = 64 * 1024;
/// Chunks buffered in one direction of one connection, before the sender gets backpressure.
const MAX_BUFFERED_CHUNKS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    ToServer,
    ToClient,
    Both,
}

/// The faults that currently apply to all connections.
#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    to_server: Flow,
    to_client: Flow,
    /// Incremented by each reset, which ends all older connections.
    resets: u64,
    /// New connections are closed at once.
    refuse: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Flow {
    cut: bool,
    delay: Duration,
}

impl Faults {
    fn is_uncut(&self) -> bool {
        !self.to_server.cut && !self.to_client.cut
    }

    fn change(&mut self, direction: Direction, change: impl Fn(&mut Flow)) {
        if direction != Direction::ToClient {
            change(&mut self.to_server);
        }
        if direction != Direction::ToServer {
            change(&mut self.to_client);
        }
    }
}

/// Traffic and fault counts, with which a test can verify that a fault had an effect.
#[derive(Debug, Default)]
pub struct Counters {
    pub connections: AtomicU64,
    /// Connections that a reset ended.
    pub resets: AtomicU64,
    pub to_server_bytes: AtomicU64,
    pub to_client_bytes: AtomicU64,
    /// Chunks that a cut held back.
    pub held: AtomicU64,
}

/// A proxy in front of one address. Dropping it closes its connections.
pub struct Proxy {
    addr: SocketAddr,
    target: Arc<Mutex<String>>,
    faults: watch::Sender<Faults>,
    counters: Arc<Counters>,
    task: AbortHandle,
}

impl Proxy {
    /// Listens on a free loopback port and forwards to `target`.
    pub async fn start(target: impl Into<String>) -> io::Result<Self> {
        #[allow(clippy::disallowed_methods, reason = "a proxy needs raw sockets: it resets and half-closes them")]
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?;
        let target = Arc::new(Mutex::new(target.into()));
        let faults = watch::Sender::new(Faults::default());
        let counters = Arc::new(Counters::default());
        let link = Link { target: target.clone(), faults: faults.subscribe(), counters: counters.clone() };
        let task = tokio::spawn(accept(listener, link)).abort_handle();
        Ok(Self { addr, target, faults, counters, task })
    }

    pub fn addr(&self) -> String {
        self.addr.to_string()
    }

    /// Changes the target for new connections.
    pub fn set_target(&self, target: impl Into<String>) {
        *self.target.lock() = target.into();
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Blocks this direction of existing and new connections until [`Self::heal`].
    pub fn cut(&self, direction: Direction) {
        self.faults.send_modify(|faults| faults.change(direction, |flow| flow.cut = true));
    }

    /// Delays bytes without reordering them.
    pub fn delay(&self, direction: Direction, by: Duration) {
        self.faults.send_modify(|faults| faults.change(direction, |flow| flow.delay = by));
    }

    /// Ends every connection with a TCP reset, on both sides.
    pub fn reset(&self) {
        self.faults.send_modify(|faults| faults.resets += 1);
    }

    /// Closes new connections at once, as a port without a listener would.
    pub fn refuse(&self, refuse: bool) {
        self.faults.send_modify(|faults| faults.refuse = refuse);
    }

    /// Ends cuts, delays and refusals. Held bytes are then delivered.
    pub fn heal(&self) {
        self.faults.send_modify(|faults| *faults = Faults { resets: faults.resets, ..Faults::default() });
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Clone)]
struct Link {
    target: Arc<Mutex<String>>,
    faults: watch::Receiver<Faults>,
    counters: Arc<Counters>,
}

async fn accept(listener: TcpListener, link: Link) {
    // Dropping this task closes every connection.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((client, _)) = accepted else { return };
                if link.faults.borrow().refuse {
                    // Without the reset, the client would see a clean close.
                    let _ = client.set_zero_linger();
                    continue;
                }
                connections.spawn(serve(client, link.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve(mut client: TcpStream, link: Link) {
    let mut faults = link.faults.clone();
    let resets_at_start = faults.borrow().resets;
    link.counters.connections.fetch_add(1, Ordering::Relaxed);
    let connected = tokio::select! {
        biased;
        () = reset_after(&mut faults, resets_at_start) => Err(io::ErrorKind::ConnectionReset.into()),
        connected = connect(&link) => connected,
    };
    let Ok(mut server) = connected else { return abort(&[&client], &link.counters) };
    // A socket that is already closed fails on its next use.
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let closed_cleanly = tokio::select! {
        biased;
        () = reset_after(&mut faults, resets_at_start) => false,
        ended = forward_both(&mut client, &mut server, &link) => ended.is_ok(),
    };
    if !closed_cleanly {
        abort(&[&client, &server], &link.counters);
    }
}

async fn connect(link: &Link) -> io::Result<TcpStream> {
    if !link.faults.borrow().is_uncut() {
        link.counters.held.fetch_add(1, Ordering::Relaxed);
        // Fails only when the proxy is being dropped.
        let _ = link.faults.clone().wait_for(Faults::is_uncut).await;
    }
    let target = link.target.lock().clone();
    #[allow(clippy::disallowed_methods, reason = "see the listener")]
    TcpStream::connect(target).await
}

/// Forwards until both sides have closed, or one fails.
async fn forward_both(client: &mut TcpStream, server: &mut TcpStream, link: &Link) -> io::Result<()> {
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let forth = forward(from_client, to_server, link, Direction::ToServer);
    let back = forward(from_server, to_client, link, Direction::ToClient);
    let ended = tokio::try_join!(forth, back);
    if ended.is_err() {
        // The failure must not reach the other side through a cut either. This fails only when the proxy is being dropped.
        let _ = link.faults.clone().wait_for(Faults::is_uncut).await;
    }
    ended.map(drop)
}

/// Forwards one direction. While it is delayed or cut, reading continues until the buffer is full.
async fn forward(from: ReadHalf<'_>, to: WriteHalf<'_>, link: &Link, direction: Direction) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    tokio::try_join!(read_chunks(from, sender), write_chunks(to, receiver, link, direction)).map(drop)
}

async fn read_chunks(mut from: ReadHalf<'_>, chunks: mpsc::Sender<(Instant, Bytes)>) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        buffer.reserve(CHUNK_BYTES);
        if from.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        if chunks.send((Instant::now(), buffer.split().freeze())).await.is_err() {
            return Ok(());
        }
    }
}

async fn write_chunks(
    mut to: WriteHalf<'_>,
    mut chunks: mpsc::Receiver<(Instant, Bytes)>,
    link: &Link,
    direction: Direction,
) -> io::Result<()> {
    let mut faults = link.faults.clone();
    let resets_at_start = faults.borrow().resets;
    let (flow, bytes): (fn(&Faults) -> Flow, _) = match direction {
        Direction::ToServer => (|faults| faults.to_server, &link.counters.to_server_bytes),
        _ => (|faults| faults.to_client, &link.counters.to_client_bytes),
    };
    loop {
        let chunk = chunks.recv().await;
        if let Some((read_at, _)) = &chunk {
            let delay = flow(&faults.borrow()).delay;
            sleep_until(*read_at + delay).await;
        }
        if flow(&faults.borrow()).cut {
            link.counters.held.fetch_add(1, Ordering::Relaxed);
            // Bytes of a connection that was reset are never delivered, however soon the link is healed. The wait fails only when
            // the proxy is being dropped.
            let _ = faults.wait_for(|faults| !flow(faults).cut).await;
            if faults.borrow().resets > resets_at_start {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        }
        let Some((_, chunk)) = chunk else { return to.shutdown().await };
        bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        to.write_all(&chunk).await?;
    }
}

async fn reset_after(faults: &mut watch::Receiver<Faults>, resets_at_start: u64) {
    if faults.wait_for(|faults| faults.resets > resets_at_start).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Closes with a reset.
fn abort(sockets: &[&TcpStream], counters: &Counters) {
    counters.resets.fetch_add(1, Ordering::Relaxed);
    for socket in sockets {
        // Fails only if the socket is already closed.
        let _ = socket.set_zero_linger();
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use tokio::io::{AsyncBufReadExt, BufReader, BufStream};
    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_secs(10);
    const A_WHILE: Duration = Duration::from_millis(100);

    /// A proxy in front of a server that echoes each line.
    async fn echo() -> Proxy {
        #[allow(clippy::disallowed_methods, reason = "see the proxy")]
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (from, mut to) = socket.split();
                    let mut from = BufReader::new(from);
                    let mut line = String::new();
                    while from.read_line(&mut line).await.is_ok_and(|count| count > 0) {
                        if to.write_all(line.as_bytes()).await.is_err() {
                            return;
                        }
                        line.clear();
                    }
                });
            }
        });
        Proxy::start(addr.to_string()).await.unwrap()
    }

    async fn connect(proxy: &Proxy) -> BufStream<TcpStream> {
        #[allow(clippy::disallowed_methods, reason = "see the proxy")]
        BufStream::new(TcpStream::connect(proxy.addr()).await.unwrap())
    }

    async fn send(stream: &mut BufStream<TcpStream>, text: &str) -> io::Result<()> {
        stream.write_all(text.as_bytes()).await?;
        stream.flush().await
    }

    async fn receive(stream: &mut BufStream<TcpStream>) -> io::Result<String> {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        Ok(line)
    }

    async fn soon<T>(future: impl Future<Output = T>) -> T {
        timeout(SOON, future).await.expect("timed out")
    }

    /// Waits until the proxy has held a chunk, which can be some time after it was sent.
    async fn until_held(proxy: &Proxy) {
        let held = async {
            while proxy.counters().held.load(Ordering::Relaxed) == 0 {
                tokio::task::yield_now().await;
            }
        };
        soon(held).await;
    }

    #[tokio::test]
    async fn held_bytes_arrive_after_healing() {
        for direction in [Direction::ToServer, Direction::ToClient, Direction::Both] {
            let proxy = echo().await;
            let mut stream = connect(&proxy).await;
            send(&mut stream, "one\n").await.unwrap();
            assert_eq!(soon(receive(&mut stream)).await.unwrap(), "one\n");

            proxy.cut(direction);
            send(&mut stream, "two\n").await.unwrap();
            timeout(A_WHILE, receive(&mut stream)).await.expect_err("nothing passes");
            until_held(&proxy).await;
            let passed = proxy.counters().to_server_bytes.load(Ordering::Relaxed);
            assert_eq!(passed, if direction == Direction::ToClient { 8 } else { 4 }, "{direction:?}");

            proxy.heal();
            assert_eq!(soon(receive(&mut stream)).await.unwrap(), "two\n");
        }
    }

    #[tokio::test]
    async fn a_connection_made_while_cut_is_not_seen_by_the_server() {
        for direction in [Direction::ToServer, Direction::ToClient, Direction::Both] {
            let proxy = echo().await;
            proxy.cut(direction);
            let mut stream = connect(&proxy).await;
            send(&mut stream, "one\n").await.unwrap();
            timeout(A_WHILE, receive(&mut stream)).await.expect_err("nothing passes");
            assert_eq!(proxy.counters().to_server_bytes.load(Ordering::Relaxed), 0);
            proxy.heal();
            assert_eq!(soon(receive(&mut stream)).await.unwrap(), "one\n");
        }
    }

    #[tokio::test]
    async fn held_bytes_of_a_reset_connection_never_arrive() {
        let proxy = echo().await;
        let mut old = connect(&proxy).await;
        send(&mut old, "one\n").await.unwrap();
        soon(receive(&mut old)).await.unwrap();
        proxy.cut(Direction::ToServer);
        send(&mut old, "two\n").await.unwrap();
        until_held(&proxy).await;
        proxy.reset();
        proxy.heal();
        soon(receive(&mut old)).await.unwrap_err();
        assert_eq!(proxy.counters().to_server_bytes.load(Ordering::Relaxed), 4);
    }

    #[tokio::test]
    async fn a_reset_ends_only_existing_connections() {
        let proxy = echo().await;
        let mut old = connect(&proxy).await;
        send(&mut old, "one\n").await.unwrap();
        soon(receive(&mut old)).await.unwrap();
        proxy.reset();
        let error = soon(receive(&mut old)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        let mut new = connect(&proxy).await;
        send(&mut new, "two\n").await.unwrap();
        assert_eq!(soon(receive(&mut new)).await.unwrap(), "two\n");
        proxy.refuse(true);
        let mut refused = connect(&proxy).await;
        let _ = send(&mut refused, "three\n").await;
        assert!(!matches!(soon(receive(&mut refused)).await, Ok(line) if !line.is_empty()));
    }

    #[tokio::test]
    async fn delayed_bytes_arrive_late_and_in_order() {
        let proxy = echo().await;
        let mut stream = connect(&proxy).await;
        proxy.delay(Direction::Both, A_WHILE);
        let begin = Instant::now();
        send(&mut stream, "one\ntwo\n").await.unwrap();
        assert_eq!(soon(receive(&mut stream)).await.unwrap(), "one\n");
        assert!(begin.elapsed() >= A_WHILE * 2, "{:?}", begin.elapsed());
        assert_eq!(soon(receive(&mut stream)).await.unwrap(), "two\n");
    }

    #[tokio::test]
    async fn a_half_close_reaches_the_other_side() {
        let proxy = echo().await;
        let mut stream = connect(&proxy).await;
        send(&mut stream, "one\n").await.unwrap();
        stream.get_mut().shutdown().await.unwrap();
        assert_eq!(soon(receive(&mut stream)).await.unwrap(), "one\n");
        assert_eq!(soon(receive(&mut stream)).await.unwrap(), "", "a clean close");
        assert_eq!(proxy.counters().resets.load(Ordering::Relaxed), 0);
    }
}

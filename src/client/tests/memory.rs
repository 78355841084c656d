//! An in-memory network. Without real sockets a test can pause tokio's clock, and then timeouts elapse exactly.

use std::collections::BTreeMap;
use std::io;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tokio::io::DuplexStream;
use wharf_base::env::{BoxStream, Env, Listener, Net};

use super::*;

const BUFFER_BYTES: usize = 64 << 10;

#[derive(Clone, Default)]
pub struct Memory {
    listeners: Arc<Mutex<BTreeMap<String, mpsc::Sender<DuplexStream>>>>,
}

impl Memory {
    /// Accepts connections at `addr` for as long as the receiver lives.
    pub fn listen(&self, addr: &str) -> mpsc::Receiver<DuplexStream> {
        let (sender, connections) = mpsc::channel(64);
        self.listeners.lock().insert(addr.to_owned(), sender);
        connections
    }

    pub fn node(&self, addr: &str) -> Fake {
        let (fake, router) = Fake::at(addr.to_owned());
        tokio::spawn(router.serve_with_incoming(ReceiverStream::new(self.listen(addr)).map(Ok::<_, io::Error>)));
        fake
    }

    pub fn client(&self, addrs: &str) -> Client {
        let env = Env { net: Arc::new(self.clone()), ..Env::real() };
        Client::builder(addrs).env(env).timeout(SOON).build().expect("the addresses are valid")
    }
}

impl Net for Memory {
    fn bind<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        async { Err(io::ErrorKind::Unsupported.into()) }.boxed()
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let accepted = self.listeners.lock().get(addr).is_some_and(|listener| listener.try_send(far).is_ok());
        let stream = accepted.then(|| Box::pin(near) as BoxStream).ok_or(io::ErrorKind::ConnectionRefused.into());
        async { stream }.boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn refused_connections_are_reported_long_before_the_call_deadline() {
    let within = Duration::from_millis(wharf_base::types::limits::CLIENT_REFUSED_MS);
    let began = tokio::time::Instant::now();
    Memory::default().client("closed:1").check_reachable(within).await.expect_err("nothing listens");
    assert!(began.elapsed() <= within * 2, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_deadline_while_reconnecting_keeps_the_previous_error() {
    for (reason, is_unknown) in [("NO_LEADER", false), ("", true)] {
        let net = Memory::default();
        let fake = net.node("a:1");
        let mut client = net.client("a:1,b:1");
        client.submit(NewPackage::new("jobs", "x")).await.expect("it connects");
        // The node keeps serving that connection, but new ones get no response.
        let _serving = net.listeners.lock().remove("a:1");
        let _silent = [net.listen("a:1"), net.listen("b:1")];
        fake.node.refusals.lock().push(refusal(Code::Unavailable, reason));
        client.timeout = Duration::from_millis(100);
        let error = client.submit(NewPackage::new("jobs", "x")).await.expect_err("it cannot reconnect");
        assert_eq!((error.reason(), error.is_unknown()), (reason, is_unknown), "{error}");
    }
}

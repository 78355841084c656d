//! A loopback proxy that delays the traffic between nodes, as a network between hosts does.
//!
//! A node listens on 127.0.0.1, and the other nodes connect to the same port of [`PROXY_HOST`]. The proxy uses threads, because
//! tokio's timers have a resolution of a millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

pub const PROXY_HOST: &str = "127.0.0.2";
const CHUNK_BYTES: usize = 256 << 10;
/// The reads that may be in transit in one direction. Any more wait, as they would for TCP's window.
const MAX_CHUNKS: usize = 4_096;

/// Accepts connections until it is dropped. A connection lasts until either side closes it.
pub struct Proxy(TcpListener);

impl Proxy {
    pub fn start(port: u16, round_trip: Duration) -> Result<Self> {
        let listener =
            TcpListener::bind((PROXY_HOST, port)).with_context(|| format!("listening at {PROXY_HOST}:{port}"))?;
        let accepting = listener.try_clone()?;
        thread::spawn(move || {
            while let Ok((client, _)) = accepting.accept() {
                // If the node is not listening, the client sees its connection close.
                let _ = forward(client, port, round_trip / 2);
            }
        });
        Ok(Self(listener))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // This fails the pending `accept`.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}

fn forward(client: TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let node = TcpStream::connect(("127.0.0.1", port))?;
    relay(client.try_clone()?, node.try_clone()?, delay)?;
    relay(node, client, delay)
}

/// Starts the two threads that copy one direction.
fn relay(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, in_transit) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now() + delay, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        for (due, chunk) in in_transit {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_echo_arrives_whole_after_a_round_trip_and_the_port_is_released() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, round_trip) = (server.local_addr().unwrap().port(), Duration::from_millis(20));
        thread::spawn(move || {
            let (stream, _) = server.accept().unwrap();
            io::copy(&mut &stream, &mut &stream).unwrap();
        });
        let proxy = Proxy::start(port, round_trip).unwrap();
        let (mut client, began) = (TcpStream::connect((PROXY_HOST, port)).unwrap(), Instant::now());
        let (sent, mut echo) = ((0..3 * CHUNK_BYTES).map(|at| (at % 251) as u8).collect::<Vec<_>>(), Vec::new());
        client.write_all(&sent).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        client.read_to_end(&mut echo).unwrap();
        assert!(echo == sent && began.elapsed() >= round_trip);
        drop(proxy);
        Proxy::start(port, round_trip).unwrap();
    }
}

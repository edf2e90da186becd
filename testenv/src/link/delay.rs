//! A TCP proxy that adds a round-trip time without limiting bandwidth.
//!
//! It uses threads, because Tokio rounds each sleep up to a whole millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

const CHUNK_SIZE: usize = 64 * 1024;
/// The sender is slowed down once this many reads are waiting to be forwarded.
const CHUNKS_MAX: usize = 1024;

/// A proxy on a free port of 127.0.0.1. Dropping it closes the port; connections end when their peers close them.
#[derive(Debug)]
pub struct Delay {
    address: SocketAddr,
    target: u16,
    /// The listener stops once this is dropped.
    alive: Option<Arc<()>>,
}

impl Delay {
    /// Forwards to a port of 127.0.0.1, delaying each direction by half of `round_trip`.
    pub fn start(target: u16, round_trip: Duration) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).context("listen for the delaying proxy")?;
        let address = listener.local_addr().context("find the proxy's port")?;
        let alive = Arc::new(());
        let owner = Arc::downgrade(&alive);
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| owner.strong_count() > 0).flatten() {
                // The client sees any failure as a closed connection.
                let _ = TcpStream::connect(("127.0.0.1", target)).and_then(|server| {
                    forward(client.try_clone()?, server.try_clone()?, round_trip / 2)?;
                    forward(server, client, round_trip / 2)
                });
            }
        });
        Ok(Self { address, target, alive: Some(alive) })
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Rewrites a URL of the target so that clients connect through this proxy.
    pub fn through(&self, url: &str) -> String {
        url.replace(&format!(":{}", self.target), &format!(":{}", self.address.port()))
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.alive = None;
        // Wake the listener.
        let _ = TcpStream::connect(self.address);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_SIZE];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        // This also ends the other direction's reader.
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

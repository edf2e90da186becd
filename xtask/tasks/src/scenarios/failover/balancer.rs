//! A minimal TCP load balancer that gives the RabbitMQ cluster a single address.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Sends all connections to one backend, and moves on to the next when that one refuses a connection.
pub(super) struct Balancer {
    pub(super) port: u16,
    active: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl Balancer {
    /// Listens on a free loopback port. `backends` are ports on 127.0.0.1.
    pub(super) async fn start(backends: Vec<u16>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let active = Arc::new(AtomicUsize::new(0));
        let shared = Arc::clone(&active);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let Some(mut server) = connect(&backends, &shared).await else { continue };
                connections.spawn(async move {
                    client.set_nodelay(true)?;
                    server.set_nodelay(true)?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Ok(Self { port, active, _task: task })
    }

    /// The index of the backend that has the connections.
    pub(super) fn active(&self) -> usize {
        self.active.load(Ordering::Relaxed)
    }
}

async fn connect(backends: &[u16], active: &AtomicUsize) -> Option<TcpStream> {
    let first = active.load(Ordering::Relaxed);
    for index in (first..backends.len()).chain(0..first) {
        if let Ok(server) = TcpStream::connect(("127.0.0.1", backends[index])).await {
            active.store(index, Ordering::Relaxed);
            return Some(server);
        }
    }
    None
}

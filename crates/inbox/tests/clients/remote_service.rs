//! The service that a handler calls for a message of the type `call`. A test decides when its calls return.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::Result;
use testenv::consumer::Message;
use testenv::{LIMIT, eventually};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::env::alone;

pub(crate) struct RemoteService {
    port: u16,
    calls: Arc<AtomicUsize>,
    is_released: watch::Sender<bool>,
    _server: JoinSet<()>,
}

impl RemoteService {
    /// Starts a service whose first calls hang until they are released. Any further call returns at once.
    pub(crate) async fn start(hanging_calls: usize) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let calls = Arc::new(AtomicUsize::new(0));
        let (is_released, mut release) = watch::channel(false);
        let counter = Arc::clone(&calls);
        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut hanging = Vec::new();
            loop {
                tokio::select! {
                    Ok((call, _)) = listener.accept() => {
                        if counter.fetch_add(1, Relaxed) < hanging_calls {
                            hanging.push(call);
                        }
                    }
                    _ = release.wait_for(|is_released| *is_released), if !hanging.is_empty() => hanging.clear(),
                }
            }
        });
        Ok(Self { port, calls, is_released, _server: server })
    }

    /// A message whose handler calls this service. Its aggregate is named after its id.
    pub(crate) fn message(&self, id: &str) -> Message {
        alone(id, "call", &self.port.to_string())
    }

    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Relaxed)
    }

    pub(crate) async fn wait_calls(&self, count: usize) -> Result<()> {
        eventually(format!("{count} calls"), LIMIT, async || Ok((self.calls() >= count).then_some(()))).await
    }

    pub(crate) fn release(&self) {
        self.is_released.send_replace(true);
    }
}

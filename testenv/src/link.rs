//! A TCP proxy that can reset, stall, silence, throttle, redirect and refuse connections.
//!
//! The proxy has its own thread, so that a test that blocks does not stall it.

pub(crate) mod cut;
pub mod delay;
pub mod frame;
mod pump;
pub mod refusal;

use std::net::{Shutdown, TcpListener as StdListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::link::cut::Cut;
use crate::link::frame::{Direction, Frame, Protocol};
use crate::link::pump::{Flow, PendingCut, ProxyState, SharedCut, Silence, forward};
use crate::link::refusal::{Refusal, Rule};
use crate::process::port::Port;

/// The timeout for requests to the proxy thread.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);

/// A proxy on a free port of 127.0.0.1. Dropping it cuts every connection.
#[derive(Debug)]
pub struct Link {
    port: Port,
    requests: Option<mpsc::UnboundedSender<Request>>,
    flow: watch::Sender<Flow>,
    pending_cut: SharedCut,
    rule: Rule,
    thread: Option<JoinHandle<()>>,
}

/// A request to the proxy thread. The reply is the number of open connections.
#[derive(Debug)]
enum Request {
    Cut(oneshot::Sender<usize>),
    Listen(bool, oneshot::Sender<usize>),
    Count(oneshot::Sender<usize>),
}

/// A pending cut that fires when a matching frame arrives.
#[derive(Debug)]
pub struct ArmedCut(oneshot::Receiver<Cut>);

impl ArmedCut {
    /// Waits up to `limit` for the cut to fire.
    pub async fn fired(self, limit: Duration) -> Result<Cut> {
        let cut =
            timeout(limit, self.0).await.map_err(|_| anyhow!("cut inside a frame: none within {limit:?}"))?;
        cut.context("cut inside a frame: another cut took its place, or the link is gone")
    }
}

impl Link {
    /// Opens a link to a port of 127.0.0.1.
    pub fn start(target: u16, protocol: Protocol) -> Result<Self> {
        let port = Port::free()?;
        let number = port.number();
        let listener = StdListener::bind(("127.0.0.1", number)).context("listen for the link")?;
        listener.set_nonblocking(true).context("listen for the link")?;
        let (requests, inbox) = mpsc::unbounded_channel();
        let (flow, flows) = watch::channel(Flow { target, ..Flow::default() });
        let (pending_cut, rule) = (SharedCut::default(), Rule::default());
        let state = ProxyState {
            protocol,
            flow: flows,
            pending_cut: Arc::clone(&pending_cut),
            rule: Arc::clone(&rule),
        };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the link")?;
        let thread = std::thread::Builder::new()
            .name(format!("link-{number}"))
            .spawn(move || runtime.block_on(serve(listener, number, state, inbox)))
            .context("start the link's thread")?;
        Ok(Self { port, requests: Some(requests), flow, pending_cut, rule, thread: Some(thread) })
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// Rewrites the port in `url` so that clients connect through this proxy.
    pub fn through(&self, url: &str) -> String {
        let authority_from = url.find("://").map_or(0, |at| at + 3);
        let authority_to = url[authority_from..].find(['/', '?']).map_or(url.len(), |at| authority_from + at);
        let authority = &url[authority_from..authority_to];
        let host_from = authority.rfind('@').map_or(0, |at| at + 1);
        let host_to = authority[host_from..].rfind(':').map_or(authority.len(), |at| host_from + at);
        let (before, after) = (&url[..authority_from + host_to], &url[authority_to..]);
        format!("{before}:{}{after}", self.port())
    }

    /// Resets every connection; new ones are accepted. Returns how many there were.
    pub async fn cut(&self) -> Result<usize> {
        self.request(Request::Cut).await
    }

    /// Forwards about half of the next frame that matches `wanted`, then resets both sides. Replaces any
    /// pending cut.
    pub fn cut_inside_frame(
        &self,
        direction: Direction,
        wanted: impl FnMut(&Frame) -> bool + Send + 'static,
    ) -> ArmedCut {
        let (notify, fired) = oneshot::channel();
        *self.pending_cut.lock().expect("the lock is not poisoned") =
            Some(PendingCut { direction, wanted: Box::new(wanted), notify });
        ArmedCut(fired)
    }

    /// Sends `connection.close` with `code` to any client that publishes with `routing_key`. Replaces any
    /// earlier rule.
    pub fn close_over(&self, routing_key: &str, code: u16) -> Refusal {
        Refusal::begin(&self.rule, routing_key, code)
    }

    /// Stops forwarding. Connections stay open and new ones are accepted.
    pub fn stall(&self) {
        self.flow.send_modify(|flow| flow.stalled = true);
    }

    /// Resumes forwarding after [`Self::stall`], without losing data.
    pub fn resume(&self) {
        self.flow.send_modify(|flow| flow.stalled = false);
    }

    /// Silently drops all further data of the connections whose client has sent nothing for `idle`, as a gateway does
    /// that has forgotten them.
    pub fn forget_idle(&self, idle: Duration) {
        self.flow.send_modify(|flow| flow.forgotten_before = Instant::now().checked_sub(idle));
    }

    /// Stops forwarding on the open connections for good, without telling their clients. New connections work.
    ///
    /// The server sees its side of each connection closed, unless `server_lingers` is set.
    pub fn silence(&self, server_lingers: bool) {
        self.flow.send_modify(|flow| flow.silence = Some(Silence { since: Instant::now(), server_lingers }));
    }

    /// Leads new connections to another port of 127.0.0.1, and keeps the existing ones.
    pub fn redirect(&self, target: u16) {
        self.flow.send_modify(|flow| flow.target = target);
    }

    /// Throttles each direction of each connection. `None` removes the limit.
    pub fn rate(&self, bytes_per_second: Option<u32>) {
        self.flow.send_modify(|flow| flow.bytes_per_second = bytes_per_second);
    }

    /// Refuses new connections and keeps the existing ones.
    pub async fn refuse(&self) -> Result<()> {
        self.request(|done| Request::Listen(false, done)).await.map(drop)
    }

    /// Accepts connections again after [`Self::refuse`].
    pub async fn accept(&self) -> Result<()> {
        self.request(|done| Request::Listen(true, done)).await.map(drop)
    }

    /// How many connections are open.
    pub async fn connections(&self) -> Result<usize> {
        self.request(Request::Count).await
    }

    async fn request(&self, make: impl FnOnce(oneshot::Sender<usize>) -> Request) -> Result<usize> {
        let (done, answer) = oneshot::channel();
        let requests = self.requests.as_ref().context("reach the link: it is dropped")?;
        requests.send(make(done)).context("reach the link's thread")?;
        timeout(ANSWER_LIMIT, answer)
            .await
            .context("wait for the link's thread")?
            .context("receive the proxy's reply")
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already surfaced in the test as a broken connection.
            let _ = thread.join();
        }
    }
}

/// The link's thread: it owns the listener and all connections.
async fn serve(
    listener: StdListener,
    port: u16,
    state: ProxyState,
    mut requests: mpsc::UnboundedReceiver<Request>,
) {
    let mut listener = Some(TcpListener::from_std(listener).expect("the runtime has a reactor"));
    let (mut cut_signal, _) = watch::channel(());
    let mut connections = JoinSet::new();
    loop {
        let accepted = async {
            match &listener {
                Some(listener) => listener.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // Requests come first because the test is waiting for the reply.
            biased;
            request = requests.recv() => match request {
                None => break,
                Some(Request::Count(done)) => {
                    while connections.try_join_next().is_some() {}
                    let _ = done.send(connections.len());
                }
                Some(Request::Cut(done)) => {
                    let _ = done.send(cut_all(&mut cut_signal, &mut connections).await);
                }
                Some(Request::Listen(wanted, done)) => {
                    if wanted && listener.is_none() {
                        listener = Some(TcpListener::bind(("127.0.0.1", port)).await.expect("the port is ours"));
                    } else if let Some(closing) = listener.take_if(|_| !wanted) {
                        // A child process may still hold a copy of the socket, which would go on listening.
                        let _ = SockRef::from(&closing).shutdown(Shutdown::Both);
                    }
                    let _ = done.send(connections.len());
                }
            },
            accepted = accepted => {
                if let Ok((client, _)) = accepted {
                    connections.spawn(forward(client, state.clone(), cut_signal.subscribe()));
                }
            }
            // Reap finished connections.
            Some(_) = connections.join_next() => {}
        }
    }
    cut_all(&mut cut_signal, &mut connections).await;
}

async fn cut_all(cut_signal: &mut watch::Sender<()>, connections: &mut JoinSet<()>) -> usize {
    while connections.try_join_next().is_some() {}
    let open = connections.len();
    cut_signal.send_replace(());
    while connections.join_next().await.is_some() {}
    open
}

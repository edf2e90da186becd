//! Forwards one proxied connection and injects faults at frame boundaries.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::link::cut::Cut;
use crate::link::frame::{Direction, Frame, PendingTlsRequests, Protocol, Scanner};
use crate::link::refusal::{self, Rule};

const CHUNK_SIZE: usize = 64 * 1024;

/// The state shared by all connections of a proxy.
#[derive(Clone)]
pub(crate) struct ProxyState {
    pub(crate) protocol: Protocol,
    pub(crate) flow: watch::Receiver<Flow>,
    pub(crate) pending_cut: SharedCut,
    pub(crate) rule: Rule,
}

/// The settings that a test can change while the proxy runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Flow {
    /// The port that new connections lead to.
    pub(crate) target: u16,
    pub(crate) stalled: bool,
    pub(crate) silence: Option<Silence>,
    /// Connections whose client has sent nothing since this time are forgotten.
    pub(crate) forgotten_before: Option<Instant>,
    pub(crate) bytes_per_second: Option<u32>,
}

/// The connections that were open at `since` forward nothing any more.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Silence {
    pub(crate) since: Instant,
    pub(crate) server_lingers: bool,
}

pub(crate) type SharedCut = Arc<Mutex<Option<PendingCut>>>;

/// A request to cut the connection inside the next matching frame.
pub(crate) struct PendingCut {
    pub(crate) direction: Direction,
    pub(crate) wanted: Box<dyn FnMut(&Frame) -> bool + Send>,
    pub(crate) notify: oneshot::Sender<Cut>,
}

impl fmt::Debug for PendingCut {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("PendingCut").field("direction", &self.direction).finish_non_exhaustive()
    }
}

/// Forwards both directions until the peers close the connection or it is cut.
pub(crate) async fn forward(mut client: TcpStream, state: ProxyState, mut cut_signal: watch::Receiver<()>) {
    let (opened, target) = (Instant::now(), state.flow.borrow().target);
    let Ok(mut server) = TcpStream::connect(("127.0.0.1", target)).await else {
        reset(&client);
        return;
    };
    // Nagle's algorithm would add delays that the test did not ask for.
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    let tls_requests = PendingTlsRequests::default();
    let refusal = watch::Sender::new(None);
    let mut silence = None;
    let cut = {
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let mut up = Pump::new(&state, Direction::ToServer, &tls_requests, &refusal);
        let mut down = Pump::new(&state, Direction::ToClient, &tls_requests, &refusal);
        tokio::select! {
            // Checked first, so that nothing is forwarded after a cut.
            biased;
            _ = cut_signal.changed() => true,
            Some(begun) = silenced(state.flow.clone(), opened) => {
                silence = Some(begun);
                true
            }
            ends = async { tokio::try_join!(up.run(from_client, to_server), down.run(from_server, to_client)) } => {
                ends.is_err()
            }
        }
    };
    if cut {
        reset(&client);
        reset(&server);
    }
    if let Some(silence) = silence {
        let _kept_open = silence.server_lingers.then_some(server);
        let _ = cut_signal.changed().await;
    }
}

/// Waits for a silence that applies to a connection that was opened at this time.
async fn silenced(mut flow: watch::Receiver<Flow>, opened: Instant) -> Option<Silence> {
    flow.wait_for(|flow| flow.silence.is_some_and(|silence| opened <= silence.since)).await.ok()?.silence
}

/// Makes closing the socket send a TCP reset.
fn reset(stream: &TcpStream) {
    // This fails harmlessly if the peer has already reset the socket.
    let _ = stream.set_zero_linger();
}

/// The connection has to be reset.
struct Broken;

impl From<std::io::Error> for Broken {
    fn from(_: std::io::Error) -> Self {
        Self
    }
}

/// A fault to inject at the next frame.
enum Fault {
    Cut(Frame, oneshot::Sender<Cut>),
    Refuse(u16),
}

/// One direction of one connection.
struct Pump {
    direction: Direction,
    flow: watch::Receiver<Flow>,
    pending_cut: SharedCut,
    rule: Rule,
    /// The code that the connection is closed with, once a message is refused.
    refusal: watch::Sender<Option<u16>>,
    scanner: Scanner,
    /// Bytes that have been read but not forwarded.
    buffer: Vec<u8>,
    /// Bytes of the current frame that are still to be forwarded.
    left: usize,
}

impl Pump {
    fn new(
        state: &ProxyState,
        direction: Direction,
        tls_requests: &PendingTlsRequests,
        refusal: &watch::Sender<Option<u16>>,
    ) -> Self {
        Self {
            direction,
            flow: state.flow.clone(),
            pending_cut: Arc::clone(&state.pending_cut),
            rule: Arc::clone(&state.rule),
            refusal: refusal.clone(),
            scanner: Scanner::new(state.protocol, direction, Arc::clone(tls_requests)),
            buffer: Vec::new(),
            left: 0,
        }
    }

    async fn run(&mut self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> Result<(), Broken> {
        let mut chunk = vec![0; CHUNK_SIZE];
        loop {
            let idle_since = Instant::now();
            let rate = self.flow.borrow().bytes_per_second;
            // Read 100 ms of traffic at a time to keep a throttled stream smooth.
            let most = rate.map_or(CHUNK_SIZE, |rate| {
                usize::try_from(rate / 10).unwrap_or(CHUNK_SIZE).clamp(1, CHUNK_SIZE)
            });
            let interruptible =
                self.direction == Direction::ToClient && self.left == 0 && self.buffer.is_empty();
            let count = tokio::select! {
                // The injected close takes priority over the server's next frame.
                biased;
                Some(code) = refused(&self.refusal), if interruptible => {
                    to.write_all(&refusal::connection_close(code)).await?;
                    // The other direction ends the connection when the client sends `close-ok`.
                    return std::future::pending().await;
                }
                count = from.read(&mut chunk[..most]) => count?,
            };
            let flow = *self.flow.wait_for(|flow| !flow.stalled).await.map_err(|_| Broken)?;
            if self.direction == Direction::ToServer && Some(idle_since) < flow.forgotten_before {
                return std::future::pending().await;
            }
            if count == 0 {
                to.write_all(&self.buffer).await?;
                to.shutdown().await?;
                return Ok(());
            }
            self.buffer.extend_from_slice(&chunk[..count]);
            let (whole, stop) = self.scan();
            to.write_all(&self.buffer[..whole]).await?;
            self.buffer.drain(..whole);
            match stop {
                Some(Fault::Cut(frame, notify)) => self.cut_inside(frame, notify, &mut from, &mut to).await?,
                Some(Fault::Refuse(code)) => return self.refuse(code, &mut from).await,
                None => {}
            }
            if let Some(rate) = rate {
                sleep(Duration::from_secs_f64(
                    f64::from(u32::try_from(count).unwrap_or(u32::MAX)) / f64::from(rate),
                ))
                .await;
            }
        }
    }

    /// Returns the number of buffered bytes to forward, and any fault to inject after them.
    fn scan(&mut self) -> (usize, Option<Fault>) {
        let mut whole = 0;
        loop {
            let part = self.left.min(self.buffer.len() - whole);
            whole += part;
            self.left -= part;
            if self.left > 0 {
                return (whole, None);
            }
            let Some(frame) = self.scanner.next(&self.buffer[whole..]) else { return (whole, None) };
            if let Some(notify) = self.take_matching_cut(&frame) {
                return (whole, Some(Fault::Cut(frame, notify)));
            }
            let refused = self.direction == Direction::ToServer;
            if let Some(code) = refusal::code(&self.rule, &frame).filter(|_| refused) {
                return (whole, Some(Fault::Refuse(code)));
            }
            self.left = frame.size;
        }
    }

    fn take_matching_cut(&self, frame: &Frame) -> Option<oneshot::Sender<Cut>> {
        let mut pending_cut = self.pending_cut.lock().expect("the lock is not poisoned");
        let pending = pending_cut.as_mut()?;
        let wanted = pending.direction == self.direction && frame.size > 1 && (pending.wanted)(frame);
        if wanted { pending_cut.take().map(|pending| pending.notify) } else { None }
    }

    /// Forwards about half of the frame, then breaks the connection.
    async fn cut_inside(
        &mut self,
        frame: Frame,
        notify: oneshot::Sender<Cut>,
        from: &mut ReadHalf<'_>,
        to: &mut WriteHalf<'_>,
    ) -> Result<(), Broken> {
        let passed = frame.size / 2;
        while self.buffer.len() < passed {
            if from.read_buf(&mut self.buffer).await? == 0 {
                return Err(Broken);
            }
        }
        to.write_all(&self.buffer[..passed]).await?;
        // The test may have stopped listening.
        let _ = notify.send(Cut { direction: self.direction, frame, passed });
        Err(Broken)
    }

    /// Triggers `connection.close` and discards the client's frames until its `close-ok`.
    async fn refuse(&mut self, code: u16, from: &mut ReadHalf<'_>) -> Result<(), Broken> {
        self.refusal.send_replace(Some(code));
        loop {
            while let Some(frame) =
                self.scanner.next(&self.buffer).filter(|frame| frame.size <= self.buffer.len())
            {
                self.buffer.drain(..frame.size);
                if frame.is_method(10, 51) {
                    return Err(Broken);
                }
            }
            if from.read_buf(&mut self.buffer).await? == 0 {
                return Err(Broken);
            }
        }
    }
}

/// Waits until a message is refused and returns the close code.
async fn refused(refusal: &watch::Sender<Option<u16>>) -> Option<u16> {
    refusal.subscribe().wait_for(Option::is_some).await.ok().and_then(|code| *code)
}

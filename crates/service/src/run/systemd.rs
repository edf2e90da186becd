//! Sends `sd_notify(3)` messages when the relay runs as a systemd service of `Type=notify`.
//!
//! Messages are sent only in response to a health update from the main loop. If that loop hangs, the watchdog
//! expires even though other tasks still run.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram as Datagram};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;
use tokio::net::UnixDatagram;
use tokio::task::JoinSet;
use tracing::warn;

use crate::health::{Health, HealthState, NotReady};

/// How long shutdown waits for the last message to be sent.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// `systemctl status` shows one line.
const STATUS_CHARACTERS: usize = 200;

/// Owns the task that notifies systemd.
#[derive(Debug, Default)]
pub(crate) struct Notifier(JoinSet<()>);

impl Notifier {
    /// Starts the task if `NOTIFY_SOCKET` is set.
    pub(crate) fn start(health_state: &Arc<HealthState>) -> Self {
        let mut notifier = Self::default();
        let Some(address) = std::env::var_os("NOTIFY_SOCKET").filter(|address| !address.is_empty()) else {
            return notifier;
        };
        let watchdog = sd_notify::watchdog_enabled().filter(|interval| !interval.is_zero());
        match connect(&address) {
            Ok(socket) => {
                notifier.0.spawn(forward_updates(socket, Arc::clone(health_state), Messages::new(watchdog)));
            }
            Err(error) => warn!("cannot connect to systemd at NOTIFY_SOCKET: {error}"),
        }
        notifier
    }

    /// Waits until `STOPPING=1` has been sent. Call this after the main loop has ended.
    pub(crate) async fn finish(mut self) {
        // An unresponsive systemd must not delay the exit.
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.0.join_next()).await;
    }
}

/// Opens the socket. `sd_notify::notify` is not used because it blocks and cannot reach abstract sockets.
fn connect(address: &OsStr) -> io::Result<UnixDatagram> {
    let socket = Datagram::unbound()?;
    socket.connect_addr(&socket_address(address)?)?;
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket)
}

fn socket_address(address: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = address.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(address)
}

/// Forwards health updates until the relay is stopping.
async fn forward_updates(socket: UnixDatagram, health_state: Arc<HealthState>, mut messages: Messages) {
    let mut updates = health_state.subscribe();
    while !messages.stopping && updates.changed().await.is_ok() {
        let message = messages.next(&updates.borrow_and_update(), Instant::now());
        if !message.is_empty()
            && let Err(error) = socket.send(message.as_bytes()).await
        {
            warn!("cannot send to systemd any more: {error}");
            return;
        }
    }
}

/// Remembers what systemd already knows, so that only changes are sent.
#[derive(Debug)]
struct Messages {
    started: bool,
    stopping: bool,
    status: String,
    watchdog: Option<Duration>,
    fed: Option<Instant>,
}

impl Messages {
    fn new(watchdog: Option<Duration>) -> Self {
        Self { started: false, stopping: false, status: String::new(), watchdog, fed: None }
    }

    /// The datagram to send after a health update; empty if nothing needs sending.
    fn next(&mut self, health: &Health, now: Instant) -> String {
        let mut changes = Vec::new();
        // Report the start even if a server is down. Otherwise systemd would kill a relay that is only waiting.
        if !self.started {
            self.started = true;
            changes.push(NotifyState::Ready);
        }
        if health.ready == Err(NotReady::Draining) && !self.stopping {
            self.stopping = true;
            changes.push(NotifyState::Stopping);
        }
        let status = status(health);
        if status != self.status {
            self.status = status;
            changes.push(NotifyState::Status(&self.status));
        }
        if let Some(watchdog) = self.watchdog
            && self.fed.is_none_or(|fed| now.saturating_duration_since(fed) >= watchdog / 3)
        {
            self.fed = Some(now);
            changes.push(NotifyState::Watchdog);
        }
        changes.iter().map(|state| state.to_string() + "\n").collect()
    }
}

/// The readiness reason and its detail on one line, because systemd reads each line as a separate assignment.
fn status(health: &Health) -> String {
    let status = match health.ready {
        Ok(()) => "ready".to_owned(),
        // After a fatal error the detail is that error, which `systemctl status` keeps showing after the
        // exit.
        Err(NotReady::Draining) if !health.detail.is_empty() => health.detail.clone(),
        Err(reason) if health.detail.is_empty() => reason.as_str().to_owned(),
        Err(reason) => format!("{}: {}", reason.as_str(), health.detail),
    };
    let line = status.chars().map(|character| if character.is_control() { ' ' } else { character });
    line.take(STATUS_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(ready: Result<(), NotReady>, detail: &str) -> Health {
        Health { ready, detail: detail.to_owned(), relay: None, slot: None }
    }

    #[test]
    fn each_message_is_sent_once_and_the_watchdog_is_fed_in_time() {
        let start = Instant::now();
        let mut messages = Messages::new(Some(Duration::from_secs(30)));
        let outage = "connect: refused\nWATCHDOG=trigger";
        for (after_s, ready, detail, expected) in [
            (
                0,
                Err(NotReady::Broker),
                outage,
                "READY=1\nSTATUS=broker: connect: refused WATCHDOG=trigger\nWATCHDOG=1\n",
            ),
            (9, Err(NotReady::Broker), outage, ""),
            (10, Err(NotReady::Broker), outage, "WATCHDOG=1\n"),
            (11, Ok(()), "", "STATUS=ready\n"),
            (12, Err(NotReady::Draining), "", "STOPPING=1\nSTATUS=draining\n"),
            (13, Err(NotReady::Draining), "", ""),
        ] {
            let message = messages.next(&health(ready, detail), start + Duration::from_secs(after_s));
            assert_eq!(message, expected, "after {after_s} s");
        }
        let mut messages = Messages::new(None);
        assert_eq!(messages.next(&health(Ok(()), ""), start), "READY=1\nSTATUS=ready\n");
    }

    #[tokio::test]
    async fn a_hung_main_loop_does_not_feed_the_watchdog() {
        let folder = tempfile::tempdir().expect("create a folder");
        let path = folder.path().join("notify");
        let systemd = UnixDatagram::bind(&path).expect("bind");
        let socket = connect(path.as_os_str()).expect("connect");
        let health_state = Arc::new(HealthState::new());
        let mut notifier = Notifier::default();
        let watchdog = Duration::from_millis(3);
        notifier.0.spawn(forward_updates(socket, Arc::clone(&health_state), Messages::new(Some(watchdog))));
        let mut buffer = [0; 256];

        for expected in ["READY=1\nSTATUS=ready\nWATCHDOG=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
            // The watchdog is fed after a third of its interval.
            tokio::time::sleep(watchdog).await;
            health_state.publish(health(Ok(()), ""));
            let length = systemd.recv(&mut buffer).await.expect("a message");
            assert_eq!(std::str::from_utf8(&buffer[..length]), Ok(expected));
        }
        // The notifier keeps running, but no health update arrives.
        tokio::time::sleep(watchdog * 30).await;
        assert!(systemd.try_recv(&mut buffer).is_err(), "no message is sent without an update");

        health_state.publish(health(Err(NotReady::Draining), ""));
        notifier.finish().await;
        let length = systemd.recv(&mut buffer).await.expect("a message");
        assert!(buffer[..length].starts_with(b"STOPPING=1\nSTATUS=draining\n"));
    }
}

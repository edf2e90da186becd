//! What systemd is told of a service of `Type=notify` (`sd_notify(3)`): that it has started, how it is, that its main loop
//! turns, that it ends. Without `NOTIFY_SOCKET` nothing is sent.
//!
//! Invariant: each message follows something that the main loop has published, so that a loop that stands still feeds no
//! watchdog, whatever else of the process runs.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram as Datagram};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::UnixDatagram;
use tokio::task::JoinSet;
use tracing::warn;

use crate::http::health::{Board, Health, NotReady};

/// How long the last message may take.
const END_LIMIT: Duration = Duration::from_secs(1);
/// `systemctl status` shows one line.
const STATUS_CHARACTERS: usize = 200;

/// Who tells systemd, where there is one.
#[derive(Debug, Default)]
pub(crate) struct Service(JoinSet<()>);

impl Service {
    /// Follows the board if systemd has asked for it by `NOTIFY_SOCKET`, and `WATCHDOG_USEC`.
    pub(crate) fn follow(board: &Arc<Board>) -> Self {
        let mut service = Self::default();
        let Some(address) = std::env::var_os("NOTIFY_SOCKET").filter(|address| !address.is_empty()) else {
            return service;
        };
        let variable = |name| std::env::var(name).ok();
        let watchdog = watchdog(variable("WATCHDOG_USEC"), variable("WATCHDOG_PID"), std::process::id());
        match connect(&address) {
            Ok(socket) => {
                service.0.spawn(tell(socket, Arc::clone(board), Messages::new(watchdog)));
            }
            // The relay is worth more than its report.
            Err(error) => warn!("systemd cannot be told anything at NOTIFY_SOCKET: {error}"),
        }
        service
    }

    /// The last message, after the main loop has ended.
    pub(crate) async fn end(mut self) {
        // Nobody waits for a systemd that does not listen.
        let _ = tokio::time::timeout(END_LIMIT, self.0.join_next()).await;
    }
}

/// How often systemd wants to hear that the loop turns, if it is this process that it asks.
fn watchdog(usec: Option<String>, pid: Option<String>, own: u32) -> Option<Duration> {
    let ours = pid.is_none_or(|pid| pid.parse() == Ok(own));
    let usec = usec?.parse().ok().filter(|usec| ours && *usec > 0)?;
    Some(Duration::from_micros(usec))
}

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

/// Ends with the message that the relay ends.
async fn tell(socket: UnixDatagram, board: Arc<Board>, mut messages: Messages) {
    let mut publications = board.publications();
    while !messages.stopping && publications.changed().await.is_ok() {
        let message = messages.next(&publications.borrow_and_update(), Instant::now());
        if !message.is_empty()
            && let Err(error) = socket.send(message.as_bytes()).await
        {
            warn!("systemd does not take messages any more: {error}");
            return;
        }
    }
}

/// What has been said, so that nothing is said twice.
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

    /// What there is to say after a publication, in the form of `sd_notify(3)`; empty if that is nothing.
    fn next(&mut self, health: &Health, now: Instant) -> String {
        let mut message = String::new();
        // Whatever the peers do: that a broker is down is no reason to end a relay that waits for it.
        if !self.started {
            self.started = true;
            message += "READY=1\n";
        }
        if health.ready == Err(NotReady::Draining) && !self.stopping {
            self.stopping = true;
            message += "STOPPING=1\n";
        }
        let status = status(health);
        if status != self.status {
            message.extend(["STATUS=", &status, "\n"]);
            self.status = status;
        }
        // Well before it is missed.
        if let Some(watchdog) = self.watchdog
            && self.fed.is_none_or(|fed| now.saturating_duration_since(fed) >= watchdog / 3)
        {
            self.fed = Some(now);
            message += "WATCHDOG=1\n";
        }
        message
    }
}

/// The word of `/readyz` and its explanation, in one line: a second line would be another message.
fn status(health: &Health) -> String {
    let status = match health.ready {
        Ok(()) => "ready".to_owned(),
        // It may have begun with an error, which is what is left to read after the end.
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
        let away = "connect: refused\nWATCHDOG=trigger";
        for (after_s, ready, detail, expected) in [
            (
                0,
                Err(NotReady::Broker),
                away,
                "READY=1\nSTATUS=broker: connect: refused WATCHDOG=trigger\nWATCHDOG=1\n",
            ),
            (9, Err(NotReady::Broker), away, ""),
            (10, Err(NotReady::Broker), away, "WATCHDOG=1\n"),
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

    #[test]
    fn a_watchdog_that_asks_another_process_is_not_ours() {
        for (usec, pid, expected) in [
            (Some("30000000"), None, Some(30)),
            (Some("30000000"), Some("7"), Some(30)),
            (Some("30000000"), Some("8"), None),
            (Some("0"), None, None),
            (Some("often"), None, None),
            (None, None, None),
        ] {
            let found = watchdog(usec.map(str::to_owned), pid.map(str::to_owned), 7);
            assert_eq!(found, expected.map(Duration::from_secs), "{usec:?} {pid:?}");
        }
    }

    #[tokio::test]
    async fn a_loop_that_stands_still_feeds_no_watchdog() {
        let folder = std::env::temp_dir().join(format!("postrider-notify-{}", std::process::id()));
        let heard = UnixDatagram::bind(&folder).expect("bind");
        let socket = connect(folder.as_os_str()).expect("connect");
        std::fs::remove_file(&folder).expect("the socket lives on");
        let board = Arc::new(Board::new());
        let mut service = Service::default();
        let watchdog = Duration::from_millis(3);
        service.0.spawn(tell(socket, Arc::clone(&board), Messages::new(Some(watchdog))));
        let mut buffer = [0; 256];

        for expected in ["READY=1\nSTATUS=ready\nWATCHDOG=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
            // At least a third of the watchdog's time.
            tokio::time::sleep(watchdog).await;
            board.publish(health(Ok(()), ""));
            let length = heard.recv(&mut buffer).await.expect("a message");
            assert_eq!(std::str::from_utf8(&buffer[..length]), Ok(expected));
        }
        // This test and the service go on, the loop does not.
        tokio::time::sleep(watchdog * 30).await;
        assert!(heard.try_recv(&mut buffer).is_err(), "nothing has turned");

        board.publish(health(Err(NotReady::Draining), ""));
        service.end().await;
        let length = heard.recv(&mut buffer).await.expect("a message");
        assert!(buffer[..length].starts_with(b"STOPPING=1\nSTATUS=draining\n"));
    }
}

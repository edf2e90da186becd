//! The notifications that the relay sends to systemd's `NOTIFY_SOCKET`.

use std::collections::VecDeque;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use testenv::LIMIT;
/// Several times the watchdog interval.
const SILENCE: Duration = Duration::from_secs(1);

/// A relay without reachable servers, and the socket that receives its notifications.
struct Service {
    relay: Child,
    socket: UnixDatagram,
    /// Lines that `wait` has not consumed yet.
    received: VecDeque<String>,
}

impl Service {
    fn start() -> Self {
        let name = format!("postrider-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("a short name");
        let socket = UnixDatagram::bind_addr(&address).expect("bind");
        let mut command = Command::new(env!("CARGO_BIN_EXE_postrider"));
        command.env_clear().arg("run").stdout(Stdio::null()).stderr(Stdio::null());
        command.env("POSTRIDER_POSTGRES_URL", "postgres://app@127.0.0.1:1/shop?sslmode=disable");
        command
            .env("POSTRIDER_RABBITMQ_URL", "amqp://app@127.0.0.1:1")
            .env("POSTRIDER_HTTP_LISTEN", "127.0.0.1:0");
        command.env("NOTIFY_SOCKET", format!("@{name}")).env("WATCHDOG_USEC", "200000");
        Self { relay: command.spawn().expect("start the binary"), socket, received: VecDeque::new() }
    }

    /// Consumes notifications until a line starts with `prefix`.
    fn wait(&mut self, prefix: &str) {
        self.socket.set_read_timeout(Some(LIMIT)).expect("set a limit");
        let end = Instant::now() + LIMIT;
        loop {
            while let Some(line) = self.received.pop_front() {
                if line.starts_with(prefix) {
                    return;
                }
            }
            assert!(Instant::now() < end && self.receive(), "wait for {prefix}");
        }
    }

    /// Receives one datagram. Returns false if none arrived.
    fn receive(&mut self) -> bool {
        let mut buffer = [0; 1024];
        let Ok(length) = self.socket.recv(&mut buffer) else { return false };
        let message = std::str::from_utf8(&buffer[..length]).expect("text");
        self.received.extend(message.lines().map(str::to_owned));
        true
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.relay.id().cast_signed()), signal).expect("signal the relay");
    }

    /// Discards pending notifications and returns true if no more arrive within [`SILENCE`].
    fn is_silent(&mut self) -> bool {
        self.socket.set_nonblocking(true).expect("do not wait");
        while self.receive() {}
        std::thread::sleep(SILENCE);
        let silent = !self.receive();
        self.socket.set_nonblocking(false).expect("wait again");
        self.received.clear();
        silent
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // The relay has already exited, unless the test failed.
        let _ = self.relay.kill();
        let _ = self.relay.wait();
    }
}

#[test]
fn relay_notifies_readiness_status_watchdog_and_shutdown() {
    let mut service = Service::start();
    // Startup completes even though both servers are unreachable.
    service.wait("READY=1");
    service.wait("STATUS=postgres: ");
    service.wait("WATCHDOG=1");
    service.signal(Signal::SIGSTOP);
    while !std::fs::read_to_string(format!("/proc/{}/stat", service.relay.id()))
        .expect("the process exists")
        .contains(") T ")
    {
        std::thread::yield_now();
    }
    assert!(service.is_silent(), "a stopped relay must not send watchdog pings");
    service.signal(Signal::SIGCONT);
    service.wait("WATCHDOG=1");
    service.signal(Signal::SIGTERM);
    service.wait("STOPPING=1");
    assert!(service.relay.wait().expect("wait for the relay").success());
}

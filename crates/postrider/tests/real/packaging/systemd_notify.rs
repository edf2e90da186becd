//! The relay under systemd: what it says at `NOTIFY_SOCKET`.

use std::collections::VecDeque;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use testenv::LIMIT;
/// Some times as long as the watchdog waits.
const SILENCE: Duration = Duration::from_secs(1);

/// A relay whose servers are away, and what it tells.
struct Service {
    relay: Child,
    socket: UnixDatagram,
    /// Lines that nobody has waited for yet.
    said: VecDeque<String>,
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
        Self { relay: command.spawn().expect("start the binary"), socket, said: VecDeque::new() }
    }

    /// Takes what is said until a line begins so.
    fn wait(&mut self, begins: &str) {
        self.socket.set_read_timeout(Some(LIMIT)).expect("set a limit");
        let end = Instant::now() + LIMIT;
        loop {
            while let Some(line) = self.said.pop_front() {
                if line.starts_with(begins) {
                    return;
                }
            }
            assert!(Instant::now() < end && self.hear(), "wait for {begins}");
        }
    }

    /// Takes a message; false if none came.
    fn hear(&mut self) -> bool {
        let mut buffer = [0; 1024];
        let Ok(length) = self.socket.recv(&mut buffer) else { return false };
        let message = std::str::from_utf8(&buffer[..length]).expect("text");
        self.said.extend(message.lines().map(str::to_owned));
        true
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.relay.id().cast_signed()), signal).expect("signal the relay");
    }

    /// Takes what was said until now, and listens for more.
    fn is_silent(&mut self) -> bool {
        self.socket.set_nonblocking(true).expect("do not wait");
        while self.hear() {}
        std::thread::sleep(SILENCE);
        let silent = !self.hear();
        self.socket.set_nonblocking(false).expect("wait again");
        self.said.clear();
        silent
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // It has ended already, unless the test failed.
        let _ = self.relay.kill();
        let _ = self.relay.wait();
    }
}

#[test]
fn systemd_hears_of_the_start_the_state_the_turns_and_the_end() {
    let mut service = Service::start();
    // Both servers are away, and it has started all the same.
    service.wait("READY=1");
    service.wait("STATUS=postgres: ");
    service.wait("WATCHDOG=1");
    service.signal(Signal::SIGSTOP);
    while !std::fs::read_to_string(format!("/proc/{}/stat", service.relay.id()))
        .expect("it lives")
        .contains(") T ")
    {
        std::thread::yield_now();
    }
    assert!(service.is_silent(), "a relay that stands still feeds no watchdog");
    service.signal(Signal::SIGCONT);
    service.wait("WATCHDOG=1");
    service.signal(Signal::SIGTERM);
    service.wait("STOPPING=1");
    assert!(service.relay.wait().expect("wait for the relay").success());
}

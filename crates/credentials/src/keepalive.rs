//! TCP keepalives, which stop a gateway from forgetting an idle connection and reveal a peer that has disappeared.

use std::io;
#[cfg(unix)]
use std::os::fd::AsFd;
#[cfg(windows)]
use std::os::windows::io::AsSocket as AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

use crate::libpq::Settings;

/// The keepalive options of a socket. `None` selects the operating system's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// Whether probes are sent at all.
    pub enabled: bool,
    /// How long a connection is idle before the first probe.
    pub idle: Option<Duration>,
    /// The time between unanswered probes.
    pub interval: Option<Duration>,
    /// How many unanswered probes end the connection.
    pub count: Option<u32>,
    /// How long sent data may remain unacknowledged.
    pub user_timeout: Option<Duration>,
}

/// Linux waits two hours before the first probe, whereas gateways forget a connection after a few minutes. There is no
/// user timeout, because it would also end the connection to a peer that has paused reading, such as a blocked broker.
impl Default for Keepalive {
    fn default() -> Self {
        Self {
            enabled: true,
            idle: Some(Duration::from_secs(15)),
            interval: Some(Duration::from_secs(5)),
            count: Some(3),
            user_timeout: None,
        }
    }
}

impl Keepalive {
    /// Reads libpq's parameters. As in libpq, zero selects the operating system's value.
    pub fn from_settings(settings: &Settings) -> Self {
        let default = Self::default();
        let number = |name| settings.get(name).map(|_| settings.positive(name));
        let seconds = |name| number(name).map(|value| value.map(|value| Duration::from_secs(value.into())));
        Self {
            enabled: settings.get("keepalives").and_then(|value| value.parse().ok()) != Some(0),
            idle: seconds("keepalives_idle").unwrap_or(default.idle),
            interval: seconds("keepalives_interval").unwrap_or(default.interval),
            count: number("keepalives_count").unwrap_or(default.count),
            user_timeout: settings.positive("tcp_user_timeout").map(|ms| Duration::from_millis(ms.into())),
        }
    }

    /// Sets the options on a TCP socket.
    pub fn apply(&self, socket: &impl AsFd) -> io::Result<()> {
        let socket = SockRef::from(socket);
        if self.enabled {
            let mut probes = TcpKeepalive::new();
            if let Some(idle) = self.idle {
                probes = probes.with_time(idle);
            }
            if let Some(interval) = self.interval {
                probes = probes.with_interval(interval);
            }
            if let Some(count) = self.count {
                probes = probes.with_retries(count);
            }
            socket.set_tcp_keepalive(&probes).map_err(|error| {
                let names = "keepalives_idle, keepalives_interval or keepalives_count";
                io::Error::new(error.kind(), format!("the operating system refuses {names}: {error}"))
            })?;
        }
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(self.user_timeout)?;
        Ok(())
    }
}

/// Makes a write wait while the kernel has `bytes` that it has not sent, so that a completed write shows that the peer is
/// receiving. It does not limit the bytes in transit, and has no effect on a system without this option.
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) {
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(bytes);
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, bytes);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use socket2::{Domain, Socket, Type};

    use super::*;

    fn socket_with(parameters: &str) -> io::Result<Socket> {
        let settings = Settings::parse(&format!("host=h user=u {parameters}")).expect("valid parameters");
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        Keepalive::from_settings(&settings).apply(&socket).map(|()| socket)
    }

    fn options(socket: &Socket) -> io::Result<(bool, u64, u64, u32, Option<Duration>)> {
        let (idle, interval) = (socket.tcp_keepalive_time()?, socket.tcp_keepalive_interval()?);
        let (count, user_timeout) = (socket.tcp_keepalive_retries()?, socket.tcp_user_timeout()?);
        Ok((socket.keepalive()?, idle.as_secs(), interval.as_secs(), count, user_timeout))
    }

    #[test]
    fn libpq_parameters_reach_the_socket() -> io::Result<()> {
        let system = options(&Socket::new(Domain::IPV4, Type::STREAM, None)?)?;
        for (parameters, expected) in [
            ("", (true, 15, 5, 3, None)),
            ("keepalives=0 keepalives_idle=7", system),
            ("keepalives_idle=0 keepalives_count=-1", (true, system.1, 5, system.3, None)),
            (
                "keepalives=1 keepalives_idle=7 keepalives_interval=2 keepalives_count=4 tcp_user_timeout=9000",
                (true, 7, 2, 4, Some(Duration::from_secs(9))),
            ),
        ] {
            assert_eq!(options(&socket_with(parameters)?)?, expected, "{parameters}");
        }
        let error = socket_with("keepalives_count=1000").expect_err("Linux allows 127 probes");
        assert!(error.to_string().contains("keepalives_count"), "{error}");
        Ok(())
    }
}

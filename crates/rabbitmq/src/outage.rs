//! The error that describes why the broker is unavailable.

use std::fmt;
use std::time::Duration;

/// The reply code with which RabbitMQ closes a connection that exceeds the channel limit of its user or node.
pub(crate) const NOT_ALLOWED: u16 = 530;

/// Why the broker cannot be used. The message completes "failed to …" and contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Outage {
    /// The category, used in metrics and to suggest a fix.
    pub kind: OutageKind,
    /// A one-line description, including the broker's own message if it sent one.
    pub reason: String,
}

/// Categories of outage, grouped by the fix they need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OutageKind {
    /// No TCP connection: name not resolved, refused, no route.
    Unreachable,
    /// The TLS handshake failed, or a certificate file is unreadable.
    Tls,
    /// The broker refused the login.
    Login,
    /// The vhost is missing, or the user may not use it.
    Vhost,
    /// The exchange is missing, may not be declared, or exists with another type.
    Exchange,
    /// The broker did not answer in time.
    Silent,
    /// The broker sent `connection.close`.
    Closed,
    /// The connection broke.
    Broken,
}

impl OutageKind {
    /// Classifies the reply code with which the broker refused a login.
    pub(crate) fn of_login(code: u16) -> Self {
        match code {
            403 => Self::Login,
            // NOT_ALLOWED: the vhost is missing, or the user has no permissions in it.
            530 => Self::Vhost,
            _ => Self::Closed,
        }
    }

    /// The value used in metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Tls => "tls",
            Self::Login => "login",
            Self::Vhost => "vhost",
            Self::Exchange => "exchange",
            Self::Silent => "silent",
            Self::Closed => "closed",
            Self::Broken => "broken",
        }
    }
}

impl fmt::Display for OutageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Outage {
    pub(crate) fn new(kind: OutageKind, reason: String) -> Self {
        Self { kind, reason }
    }

    /// Adds the advice for a broker that has refused a channel.
    pub(crate) fn with_channel_hint(self, lanes: usize) -> Self {
        let hint = match lanes {
            1 => "each relay needs one channel, so raise the broker's limit".to_owned(),
            _ => format!(
                "each relay needs {lanes} channels, so lower rabbitmq.lanes or raise the broker's limit"
            ),
        };
        Self::new(self.kind, format!("{self}; {hint}"))
    }

    /// The operation `step`, such as "open a channel", timed out after `limit`.
    pub(crate) fn silent(step: &str, limit: Duration) -> Self {
        Self::new(OutageKind::Silent, format!("{step}: no answer within {} s", limit.as_secs_f32()))
    }
}

/// Runs `work`, reporting a timeout as an outage of the operation `step`.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    step: &str,
    work: impl Future<Output = Result<T, Outage>>,
) -> Result<T, Outage> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(Outage::silent(step, limit)))
}

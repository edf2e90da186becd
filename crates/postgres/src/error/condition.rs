//! The conditions by which callers tell outages apart.
//!
//! The released [`Error::Outage`](super::Error::Outage) holds only a string, so a condition travels as a tag at a fixed
//! end of it. Only this module writes and reads the tags, and the message between them never matters.

use std::fmt;

const SESSION_OVER: &str = "the server has ended our session: ";
const DECODING: &str = "decode the WAL: ";
const SQLSTATE: &str = " (SQLSTATE ";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The server has reported this error.
    Server(SqlState),
    /// The slot or the lease no longer belongs to this session.
    SessionOver,
    /// The walsender has failed with an internal error.
    Decoding,
}

impl Condition {
    pub(crate) fn attach_to(self, message: impl fmt::Display) -> String {
        match self {
            Self::Server(SqlState(code)) => format!("{message}{SQLSTATE}{})", code.escape_ascii()),
            Self::SessionOver => format!("{SESSION_OVER}{message}"),
            Self::Decoding => format!("{DECODING}{message}"),
        }
    }

    pub(super) fn of(text: &str) -> Option<Self> {
        if text.starts_with(SESSION_OVER) {
            return Some(Self::SessionOver);
        }
        if text.starts_with(DECODING) {
            return Some(Self::Decoding);
        }
        SqlState::parse(text.strip_suffix(')')?.rsplit_once(SQLSTATE)?.1).map(Self::Server)
    }
}

/// An error code of PostgreSQL. The constants have the names that its manual uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SqlState([u8; 5]);

impl SqlState {
    pub(super) const IN_FAILED_SQL_TRANSACTION: Self = Self(*b"25P02");
    pub(super) const SERIALIZATION_FAILURE: Self = Self(*b"40001");
    pub(super) const DEADLOCK_DETECTED: Self = Self(*b"40P01");
    pub(super) const TOO_MANY_CONNECTIONS: Self = Self(*b"53300");
    pub(super) const LOCK_NOT_AVAILABLE: Self = Self(*b"55P03");
    pub(super) const QUERY_CANCELED: Self = Self(*b"57014");
    pub(super) const ADMIN_SHUTDOWN: Self = Self(*b"57P01");
    pub(super) const CRASH_SHUTDOWN: Self = Self(*b"57P02");
    pub(super) const CANNOT_CONNECT_NOW: Self = Self(*b"57P03");

    pub(crate) fn parse(code: &str) -> Option<Self> {
        code.as_bytes().try_into().ok().map(Self)
    }

    pub(super) fn is_data_exception(self) -> bool {
        self.0.starts_with(b"22")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_does_not_depend_on_the_message() {
        for message in ["", "the table 57P01", "x (SQLSTATE 57P01)", "x: the server has ended our session: y"]
        {
            for condition in [Condition::SessionOver, Condition::Server(SqlState::LOCK_NOT_AVAILABLE)] {
                assert_eq!(Condition::of(&condition.attach_to(message)), Some(condition), "{message}");
            }
        }
        for text in ["connect to db57P01: refused", "x (SQLSTATE 5500)", "x (SQLSTATE 57P01) y"] {
            assert_eq!(Condition::of(text), None, "{text}");
        }
    }
}

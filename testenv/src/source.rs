//! Selects whether the relay under test reads the WAL or polls.

use std::fmt;
use std::str::FromStr;

use anyhow::{Error, Result, bail};

use crate::link::frame::Frame;

/// Where the relay reads events from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Source {
    /// Logical replication.
    #[default]
    Wal,
    /// A table that triggers fill.
    Polling,
}

impl Source {
    /// The environment variable that selects the source for fixtures that do not name one.
    pub const VARIABLE: &str = "TESTENV_SOURCE";

    /// The source selected by [`Self::VARIABLE`].
    ///
    /// # Panics
    ///
    /// Panics if the variable has an unknown value.
    pub fn selected() -> Self {
        let Some(value) = std::env::var_os(Self::VARIABLE) else { return Self::default() };
        value.to_string_lossy().parse().unwrap_or_else(|error| panic!("{}: {error}", Self::VARIABLE))
    }

    /// The `postrider` arguments that set up a new database for this source.
    pub fn init_arguments(self) -> &'static [&'static str] {
        match self {
            // Upgrade tests run earlier releases, which have no `--source`.
            Self::Wal if Self::selected() == Self::Wal => &["init"],
            Self::Wal => &["init", "--source", "wal"],
            Self::Polling => &["init", "--source", "polling"],
        }
    }

    /// Recognizes three kinds of frame that PostgreSQL sends while the relay reads events.
    pub fn event_frames(self) -> [fn(&Frame) -> bool; 3] {
        match self {
            // Insert, Commit and Begin.
            Self::Wal => [|frame| frame.is_wal(b'I'), |frame| frame.is_wal(b'C'), |frame| frame.is_wal(b'B')],
            // A DataRow as large as an event, CommandComplete and RowDescription.
            Self::Polling => [
                |frame| frame.kind == b'D' && frame.size > 300,
                |frame| frame.kind == b'C',
                |frame| frame.kind == b'T',
            ],
        }
    }

    /// The `wal_level` to test this source with. Polling gets PostgreSQL's default.
    pub fn wal_level(self) -> &'static str {
        match self {
            Self::Wal => "logical",
            Self::Polling => "replica",
        }
    }
}

impl FromStr for Source {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "wal" => Ok(Self::Wal),
            "polling" => Ok(Self::Polling),
            _ => bail!("expected `wal` or `polling`, found {text:?}"),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Wal => "wal",
            Self::Polling => "polling",
        })
    }
}

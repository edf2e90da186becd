//! Builds the replays that send the missing events. The first of three strategies that applies is used:
//!
//! 1. [`period`]: one command with a period and types, in place of a long list.
//! 2. [`tables`]: lists of ids that each name their table, if an id alone would select rows of several tables.
//! 3. [`list`]: lists of ids.

mod list;
mod period;
mod tables;

use postrider_relay::ShellCommand;

pub(super) use self::list::IDS_MAX;
use self::list::List;
use self::period::Period;
pub(super) use self::tables::for_table;
use super::expected::Candidate;
use crate::queries::{Scan, ScannedRow};

/// The missing events, in two groups that get separate commands.
#[derive(Default)]
pub(super) struct Missing {
    pub(super) main: Group,
    /// The events that a replay must not put into the consumer's queue directly, because they belong to another exchange.
    pub(super) apart: Group,
    pub(super) needs: Needs,
}

/// What the strategies need to know about some missing events.
#[derive(Default)]
pub(super) struct Group {
    list: List,
    period: Period,
}

/// What is true of at least one missing event.
#[derive(Clone, Copy, Default)]
pub(super) struct Needs {
    /// Its row no longer matches `outbox.only`.
    pub(super) is_filtered: bool,
    /// It is in [`Missing::main`], and an additional route has its message.
    pub(super) has_extra_route: bool,
    pub(super) has_sequence_number: bool,
}

/// The commands that send the missing events.
#[derive(Default)]
pub(super) struct Fix {
    pub(super) commands: Vec<String>,
    /// Another table has one of the ids too, so each command must name its table.
    pub(super) names_tables: bool,
    /// The commands send only the first [`IDS_MAX`] events.
    pub(super) is_partial: bool,
}

impl Missing {
    /// `aggregate` has the type and the id, unless the outbox is unordered.
    pub(super) fn add(
        &mut self,
        table: usize,
        Candidate { row, expected }: &Candidate,
        aggregate: Option<(Option<&str>, Option<&str>)>,
        is_filtered: bool,
        is_apart: bool,
    ) {
        let (own, other) =
            if is_apart { (&mut self.apart, &mut self.main) } else { (&mut self.main, &mut self.apart) };
        own.list.add(table, row.id.as_deref().unwrap_or_default(), aggregate);
        own.period.add(row.event_type.as_deref(), row.time_us);
        other.period.avoid(row.event_type.as_deref());
        self.needs.is_filtered |= is_filtered;
        self.needs.has_extra_route |= expected.has_extra_route && !is_apart;
        self.needs.has_sequence_number |= expected.has_sequence_number;
    }

    /// Notes an event that is neither missing nor handled, and that the commands must therefore not send.
    pub(super) fn avoid(&mut self, row: &ScannedRow) {
        self.main.period.avoid(row.event_type.as_deref());
        self.apart.period.avoid(row.event_type.as_deref());
    }

    pub(super) fn len(&self) -> u64 {
        self.main.len() + self.apart.len()
    }

    /// The times of the first and the last event, in microseconds since the Unix epoch.
    pub(super) fn times(&self) -> Option<(i64, i64)> {
        let times = self.main.period.times.into_iter().chain(self.apart.period.times);
        times.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
    }
}

impl Group {
    pub(super) fn len(&self) -> u64 {
        self.list.len()
    }

    /// Completes `replay` to the commands that send the events.
    pub(super) async fn fix(&mut self, scan: &Scan<'_>, replay: &ShellCommand) -> anyhow::Result<Fix> {
        if self.len() == 0 {
            return Ok(Fix::default());
        }
        let mut names_tables = tables::share_any(scan, self.list.first_ids()).await?;
        if let Some(command) = self.period.command(scan, replay).await? {
            return Ok(Fix { commands: vec![command], names_tables, is_partial: false });
        }
        let (events, is_partial) = (self.list.in_sending_order(scan).await?, self.list.is_partial());
        if is_partial && !names_tables {
            // The first events to be sent are not the first that were compared.
            let ids: Vec<_> = events.iter().map(|event| event.id.clone()).collect();
            names_tables = tables::share_any(scan, &ids).await?;
        }
        let commands = if names_tables {
            tables::commands(scan, replay, events)
        } else {
            list::commands(replay, &events)
        };
        Ok(Fix { commands, names_tables, is_partial })
    }
}

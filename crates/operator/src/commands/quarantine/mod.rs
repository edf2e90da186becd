//! `postrider quarantine`: lists, shows, retries or discards events that could not be delivered.
//!
//! Rows are fetched and printed in pages, so memory use does not depend on the size of the table.

pub(crate) mod arguments;
mod show;

use std::collections::VecDeque;
use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_lookup::events::stored::retried_positions;
use postrider_postgres::Filter;
use postrider_postgres::preflight::Intent;
use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, ParkedEvent};
use postrider_relay::{OperatorAction, Position};
use postrider_terminal::table::{Table, count, escape, escape_or_dash, or_dash, size_cell};
use postrider_terminal::{JsonArray, notice, print};

use self::arguments::{ListArgs, Quarantine, Quarantined};
use crate::decisions::arguments::RequestArgs;
use crate::decisions::named::{self, Unmatched};
use crate::decisions::report::{self, preview_discard};
use crate::decisions::{PAGE_ROWS, aggregate, connect_for, notice_truncated, remap, requests};
use crate::exit::failure;

/// Runs a subcommand of `postrider quarantine`.
pub(crate) async fn quarantine(config: &Config, command: &Quarantine) -> anyhow::Result<ExitCode> {
    let slot = &config.postgres.slot;
    let submit = async |action: OperatorAction, args: &RequestArgs<Quarantined>, remap: bool| {
        args.filter.require(&format!("events to {}", action.as_str()))?;
        let intent = if remap { Intent::UseTables } else { Intent::ChangeRelay };
        let (admin, filter) = connect_for(config, &args.filter, intent).await?;
        let target = build::target(config)?;
        let unmatched = Unmatched::find(&admin, slot, &filter, named::states(action)).await?;
        let mut unchanged = 0;
        if remap {
            let positions = retried_positions(&admin, slot, &filter).await?;
            unchanged = positions.len() as u64 - remap::remap(&admin, config, &positions).await?;
        }
        let submitted = requests::submit(&admin, slot, action, &filter).await?;
        let code =
            unmatched.report(report::report(&admin, &target, action, &filter, &submitted, args).await?);
        if unchanged > 0 {
            return Ok(failure(&format!("--remap has not rebuilt {}", count(unchanged, "event"))));
        }
        anyhow::Ok(code)
    };
    match command {
        Quarantine::List(args) => {
            let (admin, filter) = connect_for(config, &args.filter, Intent::Read).await?;
            list(&admin, slot, &filter, args).await
        }
        Quarantine::Show { args, payload } => {
            let (admin, filter) = connect_for(config, &args.filter, Intent::Read).await?;
            show::show(&admin, slot, &filter, args, *payload).await
        }
        Quarantine::Retry { remap, args } => submit(OperatorAction::Retry, args, *remap).await,
        Quarantine::Park(args) => submit(OperatorAction::Park, args, false).await,
        Quarantine::Discard { args, yes: true } => submit(OperatorAction::Discard, args, false).await,
        Quarantine::Discard { args, yes: false } => {
            args.filter.require("events to discard")?;
            let (admin, filter) = connect_for(config, &args.filter, Intent::ChangeRelay).await?;
            let unmatched =
                Unmatched::find(&admin, slot, &filter, named::states(OperatorAction::Discard)).await?;
            Ok(unmatched
                .report(preview_discard(&admin, &build::target(config)?, &filter, args.output.json).await?))
        }
    }
}

/// The number of positions fetched per query.
const POSITION_BATCH: u64 = 50_000;

/// Iterates over the positions that match a filter, one page at a time.
///
/// Positions are fetched in large batches because each query may scan the whole table. Pages are small
/// because the caller then fetches the rows, which may be large.
struct Pages<'a> {
    admin: &'a Admin,
    slot: &'a str,
    filter: &'a Filter,
    args: &'a ListArgs,
    buffered: VecDeque<Position>,
    after: Option<Position>,
    /// The number of positions that the queries have returned. It exceeds `--limit` if the result is truncated.
    fetched: u64,
    /// No further query is needed.
    complete: bool,
}

impl<'a> Pages<'a> {
    fn new(admin: &'a Admin, slot: &'a str, filter: &'a Filter, args: &'a ListArgs) -> Self {
        Self {
            admin,
            slot,
            filter,
            args,
            buffered: VecDeque::new(),
            after: None,
            fetched: 0,
            complete: false,
        }
    }

    /// Returns the next non-empty page, or `None` after the last one.
    async fn next(&mut self) -> anyhow::Result<Option<Vec<Position>>> {
        if self.buffered.is_empty() && !self.complete {
            self.fetch().await?;
        }
        let page: Vec<_> = self.buffered.drain(..self.buffered.len().min(PAGE_ROWS)).collect();
        Ok(Some(page).filter(|page| !page.is_empty()))
    }

    async fn fetch(&mut self) -> anyhow::Result<()> {
        let Self { admin, slot, filter, args, after, .. } = *self;
        // Fetch one extra row to detect whether the limit truncates the result.
        let rows = u32::try_from(POSITION_BATCH.min((args.limit - self.fetched).saturating_add(1)))?;
        let mut found = view::parked_positions(admin, slot, filter, args.all_states, after, rows).await?;
        self.fetched += u64::try_from(found.len())?;
        if self.fetched > args.limit {
            found.pop();
        }
        self.complete = found.len() < usize::try_from(rows)?;
        self.after = found.last().copied();
        self.buffered = found.into();
        Ok(())
    }

    /// Closes the JSON array, if any, and prints a hint if the result was truncated or empty.
    fn end(&self, array: Option<JsonArray>, found: u64) -> anyhow::Result<ExitCode> {
        array.map_or(Ok(()), JsonArray::end)?;
        if self.fetched > self.args.limit {
            notice_truncated(found);
        } else if found == 0 && !self.args.all_states {
            notice(
                "no such event is quarantined or retrying; add --all-states to include delivered and \
                 discarded events",
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

const HEADER: [&str; 10] =
    ["position", "state", "reason", "aggregate", "id", "type", "attempts", "bytes", "parked", "detail"];

async fn list(admin: &Admin, slot: &str, filter: &Filter, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let mut pages = Pages::new(admin, slot, filter, args);
    let mut table = Table::new(&HEADER);
    let mut array = args.output.json.then(JsonArray::default);
    let mut found = 0;
    while let Some(positions) = pages.next().await? {
        let page = view::parked_events(admin, slot, &positions).await?;
        found += u64::try_from(page.len())?;
        match &mut array {
            Some(array) => array.print(&page)?,
            None if page.is_empty() => {}
            None => print(&table.render(&page.iter().map(cells).collect::<Vec<_>>()))?,
        }
    }
    if array.is_none() && found == 0 {
        print(&table.render(&[]))?;
    }
    pages.end(array, found)
}

fn cells(event: &ParkedEvent) -> Vec<String> {
    vec![
        event.position.to_string(),
        event.state.clone(),
        event.reason.clone(),
        aggregate(event),
        escape_or_dash(event.message_id.as_deref()),
        escape_or_dash(event.event_type.as_deref()),
        event.attempts.to_string(),
        or_dash(event.bytes.map(size_cell)),
        event.parked_at.clone(),
        escape(&event.detail),
    ]
}

//! `postrider quarantine`: lists, shows, retries or discards events that could not be delivered.
//!
//! Rows are fetched and printed in pages, so memory use does not depend on the size of the table.

mod named;
mod request;
mod scheduled;
mod show;

use std::collections::VecDeque;
use std::process::ExitCode;

use postrider_postgres::preflight::Intent;
use postrider_postgres::quarantine::view;
use postrider_postgres::{Admin, Filter, ParkedEvent, preflight};
use postrider_relay::{OperatorAction, Position};
use postrider_service::config::{Config, build};
use postrider_service::output::table::{Table, count, escape, escape_or_dash, or_dash, size_cell};
use postrider_service::output::{JsonArray, notice, print};

use self::named::Unmatched;
use super::{connect_to_relay, failure, remap, selection};
use crate::{cli, queries};

pub use scheduled::scheduled;

/// Runs a subcommand of `postrider quarantine`.
pub async fn quarantine(config: &Config, command: &cli::Quarantine) -> anyhow::Result<ExitCode> {
    let slot = &config.postgres.slot;
    let submit = async |action: OperatorAction, args: &cli::RequestArgs, remap: bool| {
        let filter = args.filter(action.as_str())?;
        let intent = if remap { Intent::UseTables } else { Intent::ChangeRelay };
        let admin = connect_for(config, &filter, intent).await?;
        let target = build::target(config)?;
        let unmatched = Unmatched::find(&admin, slot, &filter, named::states(action)).await?;
        let mut unchanged = 0;
        if remap {
            let positions = queries::retried_positions(&admin, slot, &filter).await?;
            unchanged = positions.len() as u64 - remap::remap(&admin, config, &positions).await?;
        }
        let submitted = queries::submit(&admin, slot, action, &filter).await?;
        let code =
            unmatched.report(request::report(&admin, &target, action, &filter, &submitted, args).await?);
        if unchanged > 0 {
            return Ok(failure(&format!("--remap has not rebuilt {}", count(unchanged, "event"))));
        }
        anyhow::Ok(code)
    };
    match command {
        cli::Quarantine::List(args) => {
            list(&connect_for(config, &args.filter(), Intent::Read).await?, slot, args).await
        }
        cli::Quarantine::Show { args, payload } => {
            show::show(&connect_for(config, &args.filter(), Intent::Read).await?, slot, args, *payload).await
        }
        cli::Quarantine::Retry { remap, args } => submit(OperatorAction::Retry, args, *remap).await,
        cli::Quarantine::Park(args) => submit(OperatorAction::Park, args, false).await,
        cli::Quarantine::Discard { args, yes: true } => submit(OperatorAction::Discard, args, false).await,
        cli::Quarantine::Discard { args, yes: false } => {
            let filter = args.filter("discard")?;
            let admin = connect_for(config, &filter, Intent::ChangeRelay).await?;
            let unmatched =
                Unmatched::find(&admin, slot, &filter, named::states(OperatorAction::Discard)).await?;
            Ok(unmatched.report(
                request::preview_discard(&admin, &build::target(config)?, &filter, args.output.json).await?,
            ))
        }
    }
}

/// Connects, and checks that `filter` can find the stored events that it names.
async fn connect_for(config: &Config, filter: &Filter, intent: Intent) -> anyhow::Result<Admin> {
    let admin = connect_to_relay(config, intent).await?;
    preflight::require_set_up(&admin).await?;
    for key in &filter.aggregates {
        if let Err(refusal) = selection::check_aggregates(config, std::slice::from_ref(key))
            // The lists print the name under which an event is stored, and that name finds it.
            && !queries::has_stored_events(&admin, &config.postgres.slot, key).await?
        {
            return Err(refusal.into());
        }
    }
    Ok(admin)
}

/// The number of positions fetched per query.
const POSITION_BATCH: u64 = 50_000;

/// The number of full rows fetched per query.
const PAGE_ROWS: usize = 500;

/// Iterates over the positions that match a filter, one page at a time.
///
/// Positions are fetched in large batches because each query may scan the whole table. Pages are small
/// because the caller then fetches the rows, which may be large.
struct Pages<'a> {
    admin: &'a Admin,
    slot: &'a str,
    args: &'a cli::ListArgs,
    buffered: VecDeque<Position>,
    after: Option<Position>,
    /// The number of positions that the queries have returned. It exceeds `--limit` if the result is truncated.
    fetched: u64,
    /// No further query is needed.
    complete: bool,
}

impl<'a> Pages<'a> {
    fn new(admin: &'a Admin, slot: &'a str, args: &'a cli::ListArgs) -> Self {
        Self { admin, slot, args, buffered: VecDeque::new(), after: None, fetched: 0, complete: false }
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
        let Self { admin, slot, args, after, .. } = *self;
        // Fetch one extra row to detect whether the limit truncates the result.
        let rows = u32::try_from(POSITION_BATCH.min((args.limit - self.fetched).saturating_add(1)))?;
        let mut found =
            view::parked_positions(admin, slot, &args.filter(), args.all_states, after, rows).await?;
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

fn notice_truncated(shown: u64) {
    let which = if shown == 1 {
        "this is the first event".to_owned()
    } else {
        format!("these are the first {shown} events")
    };
    notice(&format!("{which}; raise --limit to see more"));
}

const HEADER: [&str; 10] =
    ["position", "state", "reason", "aggregate", "id", "type", "attempts", "bytes", "parked", "detail"];

async fn list(admin: &Admin, slot: &str, args: &cli::ListArgs) -> anyhow::Result<ExitCode> {
    let mut pages = Pages::new(admin, slot, args);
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

/// Formats the aggregate in the syntax of `--aggregate`.
fn aggregate(event: &ParkedEvent) -> String {
    match (&event.aggregate_type, &event.aggregate_id) {
        (None, None) => "-".to_owned(),
        (kind, id) => escape(&format!("{}/{}", or_dash(kind.as_ref()), or_dash(id.as_ref()))),
    }
}

//! `postrider status`: shows the state of the event source, the quarantine, the running relay and the consumers.
//!
//! PostgreSQL and the relay are queried independently, so that either can be shown while the other is down.

pub(crate) mod arguments;
mod consumers;
mod live;
mod page;
mod watch;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_config::{Config, build};
use postrider_lookup::watch::{Reading, Watcher};
use postrider_postgres::marking::{LeftOut, Unmarked};
use postrider_postgres::preflight::{self, Intent};
use postrider_postgres::quarantine::view;
use postrider_postgres::{
    Admin, Error, FatalProblem, Gap, Inspection, RelayTarget, Server, Source, StandbyFacts, Undelivered,
};
use postrider_relay::RowFilter;
use postrider_service::http::status;
use postrider_terminal::{print, print_json};
use serde::Serialize;

use self::arguments::Status;
use crate::connection::check_configuration;
use crate::exit::exit_code;
use crate::relay_status::local_relay_status;

/// The search for rows that were left out can read the whole outbox, and reading the consumers queries each
/// inbox, so `--watch` repeats them only this often.
const SEARCH_EVERY: Duration = Duration::from_secs(60);

/// The collected status, and the output of `--json`.
#[derive(Default, Serialize)]
struct Report {
    /// Null if the slot does not exist, the relay polls, or PostgreSQL is unreachable.
    slot: Option<SlotStatus>,
    /// Null if PostgreSQL is unreachable.
    source: Option<Source>,
    /// Null unless the relay polls.
    polling: Option<PollingStatus>,
    postgres_error: Option<String>,
    /// A problem that prevents a relay from running or delivering.
    trouble: Option<Problem>,
    /// Ranges of transactions whose events may not have been delivered.
    gaps: Vec<Gap>,
    /// The same, summarized for people.
    #[serde(skip)]
    gap_summary: Option<Problem>,
    /// Warnings about the slots of other relays that nobody reads.
    unread_slots: Vec<Problem>,
    /// Warnings about added tables that the running relay does not read, or reads with other settings.
    table_warnings: Vec<Problem>,
    #[serde(skip)]
    is_before_init: bool,
    /// Counts of the undelivered events in quarantine, or null if they cannot be read.
    quarantine: Option<Undelivered>,
    quarantine_error: Option<String>,
    /// The delivered rows that are not marked yet, or null if they cannot be counted.
    unmarked: Option<Unmarked>,
    #[serde(flatten)]
    search: LeftOutSearch,
    /// The relay's `/status` response, or null if it is unreachable.
    relay: Option<status::Status>,
    relay_error: Option<String>,
    /// Null if none is described, or if neither the relay nor PostgreSQL answers.
    consumers: Option<Reading>,
}

#[derive(Clone, Default, Serialize)]
struct LeftOutSearch {
    /// The tables with rows that the relay will neither send nor mark.
    left_out: Vec<LeftOut>,
    left_out_error: Option<String>,
}

#[derive(Serialize)]
struct SlotStatus {
    name: String,
    active_pid: Option<i32>,
    wal_status: Option<String>,
    confirmed_flush_lsn: Option<String>,
    restart_lsn: Option<String>,
    server_lsn: String,
    lag_bytes: Option<u64>,
    retained_bytes: Option<u64>,
    safe_bytes: Option<i64>,
}

#[derive(Serialize)]
struct PollingStatus {
    /// Whether a relay has the lease.
    active: bool,
    confirmed: String,
    pending_events: u64,
    oldest_pending_seconds: f64,
}

#[derive(Serialize)]
struct Problem {
    what: String,
    why: String,
    /// The statements and commands that fix the problem, in order.
    cure: Vec<String>,
}

/// Prints the status once, or repeatedly with `--watch`. A single run exits with 1 if PostgreSQL is
/// unreachable.
pub(crate) async fn status(config: &Config, args: Status) -> anyhow::Result<ExitCode> {
    if args.live {
        return live::live(config).await;
    }
    let (server, target) = (build::server(config)?, build::target(config)?);
    let mut collector = Collector {
        config,
        server,
        target,
        admin: None,
        last_search: None,
        watcher: Watcher::default(),
        last_reading: None,
    };
    if let Some(seconds) = args.watch {
        watch::watch(&mut collector, Duration::from_secs(seconds), args.output.json).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let report = collector.collect().await;
    if args.output.json {
        print_json(&report)?;
    } else {
        print(&page::page(&report, collector.target.slot()))?;
    }
    Ok(exit_code(report.postgres_error.is_none()))
}

/// Collects the status, reusing its database connection between refreshes.
struct Collector<'a> {
    config: &'a Config,
    server: Server,
    target: RelayTarget,
    admin: Option<Admin>,
    last_search: Option<(LeftOutSearch, Instant)>,
    watcher: Watcher,
    last_reading: Option<Reading>,
}

impl Collector<'_> {
    /// Queries PostgreSQL and the relay concurrently.
    async fn collect(&mut self) -> Report {
        let config = self.config;
        let (database, relay) = tokio::join!(self.query_postgres(), local_relay_status(config));
        let mut report = database
            .unwrap_or_else(|error| Report { postgres_error: Some(error.to_string()), ..Report::default() });
        if !report.is_before_init {
            report.search = Box::pin(self.search_left_out_rows()).await;
        }
        report.consumers = Box::pin(self.read_consumers(relay.as_ref().ok())).await;
        match relay {
            Ok(relay) => {
                // Only the relay knows about a failure that has left no receipt.
                let failed = relay.unmarked.clone().filter(|unmarked| unmarked.error.is_some());
                Report { unmarked: failed.or(report.unmarked), relay: Some(relay), ..report }
            }
            Err(error) => Report { relay_error: Some(error), ..report },
        }
    }

    /// Prefers the active relay's reading, on which the alerts are based, unless that leaves out the errors.
    async fn read_consumers(&mut self, relay: Option<&status::Status>) -> Option<Reading> {
        let of_relay = relay.and_then(|relay| relay.consumers.clone());
        let is_complete = of_relay.is_some() && relay.is_some_and(|relay| !relay.anonymous);
        let admin = self.admin.as_ref().filter(|_| !is_complete && !self.config.consumers.is_empty());
        let Some(admin) = admin else { return of_relay };
        if self.last_reading.as_ref().is_none_or(|reading| reading.age() >= SEARCH_EVERY) {
            self.last_reading = Some(self.watcher.read(self.config, Ok(admin)).await);
        }
        self.last_reading.clone()
    }

    async fn search_left_out_rows(&mut self) -> LeftOutSearch {
        let Some(admin) = &self.admin else { return LeftOutSearch::default() };
        if let Some((search, _)) = self.last_search.as_ref().filter(|(_, at)| at.elapsed() < SEARCH_EVERY) {
            return search.clone();
        }
        let filter = RowFilter::new(build::mapping(self.config));
        let found = LeftOut::for_status(admin, &self.target, filter.as_ref()).await;
        let search = LeftOutSearch {
            left_out_error: found.as_ref().err().map(Error::to_string),
            left_out: found.unwrap_or_default(),
        };
        self.last_search = Some((search.clone(), Instant::now()));
        search
    }

    async fn query_postgres(&mut self) -> Result<Report, Error> {
        // Reconnect if the previous connection has failed.
        if let Some(admin) = self.admin.take()
            && let Ok(report) = query(&admin, &self.target).await
        {
            self.admin = Some(admin);
            return Ok(report);
        }
        let admin = Admin::connect(&self.server).await?;
        check_configuration(&admin, &self.target, Intent::Read).await?;
        let report = query(&admin, &self.target).await?;
        self.admin = Some(admin);
        Ok(report)
    }
}

/// Collects the part of the report that comes from PostgreSQL.
async fn query(admin: &Admin, target: &RelayTarget) -> Result<Report, Error> {
    let inspection = preflight::inspect(admin, target).await?;
    let quarantine = view::undelivered(admin, target.slot()).await;
    let runnable = inspection.check(target).and_then(|()| inspection.check_backfill_done(target));
    // The cause of an error is part of the report anyway.
    let unread_slots = preflight::unread_slots(admin, target.slot()).await.unwrap_or_default();
    Ok(Report {
        unread_slots: unread_slots.into_iter().map(Problem::from).collect(),
        table_warnings: preflight::tables::warnings(&inspection, target)
            .into_iter()
            .map(Problem::from)
            .collect(),
        is_before_init: inspection.is_before_init(),
        slot: slot_status(target.slot(), &inspection),
        source: Some(inspection.source().kind()),
        polling: inspection.poller().map(|poller| PollingStatus {
            active: poller.leased,
            confirmed: poller.confirmed.to_string(),
            pending_events: poller.pending_events,
            oldest_pending_seconds: poller.oldest_pending_seconds,
        }),
        trouble: runnable.err().map(Problem::from).or_else(|| {
            let (what, why) =
                (inspection.standbys.missing_synchronous()?, StandbyFacts::MISSING_ADVICE.to_owned());
            Some(Problem { what, why, cure: Vec::new() })
        }),
        gaps: [inspection.gaps(), inspection.unrecoverable_gaps()].concat(),
        gap_summary: inspection
            .check_no_gap(target)
            .and(inspection.check_no_loss(target))
            .err()
            .map(Problem::from),
        quarantine_error: quarantine.as_ref().err().map(Error::to_string),
        quarantine: quarantine.ok(),
        unmarked: Unmarked::read(admin, target.slot()).await.unwrap_or_default(),
        ..Report::default()
    })
}

fn slot_status(name: &str, inspection: &Inspection) -> Option<SlotStatus> {
    let slot = inspection.slot.as_ref()?;
    let figures = postrider_service::health::SlotFigures::of(inspection);
    Some(SlotStatus {
        name: name.to_owned(),
        active_pid: slot.active_pid,
        wal_status: slot.wal_status.clone(),
        confirmed_flush_lsn: slot.confirmed_flush_lsn.map(|lsn| lsn.to_string()),
        restart_lsn: slot.restart_lsn.map(|lsn| lsn.to_string()),
        server_lsn: inspection.wal_lsn.to_string(),
        lag_bytes: figures.lag_bytes(),
        retained_bytes: figures.retained_bytes(),
        safe_bytes: slot.safe_wal_size,
    })
}

impl From<FatalProblem> for Problem {
    fn from(problem: FatalProblem) -> Self {
        Self { what: problem.what, why: problem.why, cure: problem.cure }
    }
}

//! `postrider erase`: removes some events' data from the tables that can keep it, and stops the relays from sending them.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_postgres::internal::preflight::Intent;
use postrider_postgres::internal::{EventFilter, operator, preflight};
use postrider_postgres::{Admin, RelayTarget};
use postrider_relay::Columns;
use serde::Serialize;

use super::{connect_to_relay, failure, selection, unconfirmed};
use crate::cli::Erase;
use crate::config::{Config, build};
use crate::output::table::{count, escape};
use crate::output::{notice, print, print_json};

const QUARANTINE: &str = "postrider.quarantine";

/// The output of `--json`.
#[derive(Default, Serialize)]
struct ResultJson {
    /// False without `--yes`, when the rows are only counted.
    erased: bool,
    /// The number of rows in each table.
    rows: BTreeMap<String, u64>,
    /// The stored events that were undelivered, and are now discarded.
    discarded: u64,
    /// The events that were at the broker, and that it has confirmed.
    delivered: u64,
    /// The relays that may still send some of the events.
    behind: Vec<String>,
    /// The relays that may still have copies in `postrider.captured` or `postrider.existing`.
    copies: Vec<String>,
    /// Whether the relays in `behind` ignore the erasure of events that they have not stored.
    #[serde(skip)]
    is_outdated: bool,
}

pub(crate) async fn erase(config: &Config, args: &Erase) -> anyhow::Result<ExitCode> {
    selection::check_aggregates(config, &args.aggregate)?;
    let filter =
        EventFilter { ids: args.id.clone(), aggregates: args.aggregate.clone(), ..EventFilter::default() };
    let (admin, target, columns) =
        (connect_to_relay(config, Intent::UseTables).await?, build::target(config)?, config.outbox.columns());
    preflight::require_current_schema(&admin).await?;
    let scope = operator::Scope::read(&admin, &target).await?;
    if !scope.others.is_empty() {
        notice(&format!(
            "these relays read other tables than outbox.table, and are not affected: {}",
            scope.others.join(", ")
        ));
    }
    let result = if args.yes {
        erase_events(&admin, &target, &scope, &columns, &filter, Duration::from_secs(args.wait)).await?
    } else {
        let mut rows =
            BTreeMap::from_iter(operator::erase_rows(&admin, &target, &columns, &filter, true).await?);
        let (stored, discarded, _) = operator::erase_stored(&admin, &scope, &filter, true).await?;
        rows.insert(QUARANTINE.to_owned(), stored);
        ResultJson { rows, discarded, ..ResultJson::default() }
    };
    if args.output.json {
        print_json(&result)?;
    } else {
        print_counts(&result)?;
    }
    for relay in result.copies.iter().filter(|relay| !result.behind.contains(relay)) {
        notice(&format!(
            "the relay {relay} has not caught up; it does not send the erased events, and deletes its copies when it reaches them"
        ));
    }
    let behind = result.behind.join(" and the relay ");
    Ok(if !args.yes {
        unconfirmed(
            "erased events cannot be delivered, replayed or recovered; nothing was erased, add --yes to confirm",
        )
    } else if behind.is_empty() {
        ExitCode::SUCCESS
    } else if result.is_outdated {
        failure(&format!(
            "the relay {behind} has not caught up, so it may still publish or store some of these events; repeat the command \
             when it has (see postrider status)"
        ))
    } else {
        failure(&format!(
            "the relay {behind} has not confirmed the erasure within {} s, so an event may still be at the broker; see \
             postrider status, and repeat the command",
            args.wait
        ))
    })
}

/// Erases the events in the order in which they move, so that none can pass from a later step's place to an earlier one's.
async fn erase_events(
    admin: &Admin,
    target: &RelayTarget,
    scope: &operator::Scope,
    columns: &Columns,
    filter: &EventFilter,
    wait: Duration,
) -> anyhow::Result<ResultJson> {
    // The outbox is first, so that no backfill or replay copies a row afterwards.
    let mut rows = BTreeMap::from_iter(operator::erase_rows(admin, target, columns, filter, false).await?);
    let erasure = operator::erase_unstored(admin, scope, filter).await?;
    if erasure.withdrawal.is_some() {
        // The relays also drop an event that was written between those steps, and its row would look delivered.
        for (table, more) in operator::erase_rows(admin, target, columns, filter, false).await? {
            *rows.entry(table).or_default() += more;
        }
    }
    let behind = operator::wait_for_backlogs(admin, erasure.outdated, wait).await?;
    let (stored, undelivered, withdrawal) = operator::erase_stored(admin, scope, filter, false).await?;
    rows.insert(QUARANTINE.to_owned(), stored);
    let mut result =
        ResultJson { erased: true, rows, is_outdated: !behind.is_empty(), behind, ..ResultJson::default() };

    let deadline = Instant::now() + wait;
    for withdrawal in erasure.withdrawal.into_iter().chain([withdrawal]) {
        if result.behind.is_empty() {
            result.behind =
                withdrawal.wait(admin, target, deadline.saturating_duration_since(Instant::now())).await?;
        }
    }
    [result.discarded, result.delivered] =
        operator::erasure_outcome(admin, withdrawal).await?.unwrap_or([undelivered, 0]);
    if let Some(unstored) = erasure.withdrawal {
        result.delivered +=
            operator::erasure_outcome(admin, unstored).await?.map_or(0, |[_, delivered]| delivered);
        result.copies = operator::relays_with_copies(admin, scope, unstored).await?;
    }
    Ok(result)
}

fn print_counts(result: &ResultJson) -> anyhow::Result<()> {
    let (erased, discarded) =
        if result.erased { ("erased", "discarded") } else { ("would erase", "would discard") };
    for (table, rows) in &result.rows {
        print(&format!("{}: {erased} {}\n", escape(table), count(*rows, "row")))?;
    }
    if result.discarded > 0 {
        print(&format!("{discarded} {}\n", count(result.discarded, "undelivered event")))?;
    }
    if result.delivered > 0 {
        print(&format!(
            "delivered before the erasure could stop it: {}\n",
            count(result.delivered, "event")
        ))?;
    }
    Ok(())
}

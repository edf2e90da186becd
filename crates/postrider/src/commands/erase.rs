//! `postrider erase`: removes some events' data from the tables that can keep it.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use postrider_postgres::Admin;
use postrider_postgres::internal::{EventFilter, operator, preflight};
use serde::Serialize;

use super::{connect, failure, selection, unconfirmed};
use crate::cli::Erase;
use crate::config::{Config, build};
use crate::output::table::{count, escape};
use crate::output::{print, print_json};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The output of `--json`.
#[derive(Serialize)]
struct ResultJson {
    /// False without `--yes`, when the rows are only counted.
    erased: bool,
    /// The number of rows in each table.
    rows: BTreeMap<String, u64>,
    /// The stored events that were undelivered, and are now discarded.
    discarded: u64,
    /// The relays that may not have read some of the events yet.
    behind: Vec<String>,
}

pub(crate) async fn erase(config: &Config, args: &Erase) -> anyhow::Result<ExitCode> {
    selection::check_aggregates(config, &args.aggregate)?;
    let filter =
        EventFilter { ids: args.id.clone(), aggregates: args.aggregate.clone(), ..EventFilter::default() };
    let (admin, target) = (connect(config).await?, build::target(config)?);
    preflight::require_current_schema(&admin).await?;
    // The outbox is first, so that no backfill or replay copies a row afterwards.
    let mut rows: BTreeMap<_, _> =
        operator::erase_rows(&admin, &target, &config.outbox.columns(), &filter, !args.yes)
            .await?
            .into_iter()
            .collect();
    let wait = Duration::from_secs(args.wait);
    let mut behind = if args.yes { wait_for_relays(&admin, wait).await? } else { Vec::new() };
    let (stored, discarded, withdrawal) = operator::erase_stored(&admin, &target, &filter, !args.yes).await?;
    if args.yes && behind.is_empty() {
        behind = withdrawal.wait(&admin, &target, wait).await?;
    }
    rows.insert("postrider.quarantine".to_owned(), stored);
    let result = ResultJson { erased: args.yes, rows, discarded, behind };
    if args.output.json {
        print_json(&result)?;
    } else {
        let verb = if args.yes { "erased" } else { "would erase" };
        for (table, rows) in &result.rows {
            print(&format!("{}: {verb} {}\n", escape(table), count(*rows, "row")))?;
        }
        if discarded > 0 {
            let verb = if args.yes { "discarded" } else { "would discard" };
            print(&format!("{verb} {}\n", count(discarded, "undelivered event")))?;
        }
    }
    Ok(if !args.yes {
        unconfirmed(
            "erased events cannot be delivered, replayed or recovered; nothing was erased, add --yes to confirm",
        )
    } else if result.behind.is_empty() {
        ExitCode::SUCCESS
    } else {
        failure(&format!(
            "the relay {} has not caught up, so it may still publish or store some of these events; repeat the command \
             when it has (see postrider status)",
            result.behind.join(" and the relay ")
        ))
    })
}

/// Returns the relays that have not passed the committed events within `limit`.
async fn wait_for_relays(admin: &Admin, limit: Duration) -> anyhow::Result<Vec<String>> {
    let (deadline, mut behind) = (Instant::now() + limit, Vec::new());
    for (slot, end) in operator::relay_ends(admin).await? {
        while !operator::has_passed(admin, &slot, end).await? {
            if Instant::now() >= deadline {
                behind.push(slot);
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(behind)
}

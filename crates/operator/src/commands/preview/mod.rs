//! `postrider preview`: maps recent outbox rows with the relay's own mapper and prints the messages. It needs no
//! slot and does not connect to RabbitMQ.

pub(crate) mod arguments;

use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_postgres::preflight;
use postrider_relay::EpochUnit;
use postrider_terminal::notice;

use self::arguments::Preview;
use crate::connection::connect;
use crate::exit::exit_code;
use crate::listing::Listing;
use crate::tables::messages::{Entry, map_rows};
use crate::tables::sample::{Rows, describe_table};
use crate::tables::{column_types, reply_to, row_selection};

/// Exits with 1 if a row would be quarantined, a column is missing or unsuitable, or the settings leave out unsent rows.
pub(crate) async fn preview(config: &Config, args: Preview) -> anyhow::Result<ExitCode> {
    let admin = connect(config).await?;
    let target = build::target(config)?;
    let time = config.outbox.columns().occurred_at.column;
    let (mut listing, mut problems, mut has_refusals) = (Listing::new(args.output.json), Vec::new(), false);
    for name in target.tables() {
        let table = describe_table(&admin, name).await?;
        let mismatches = column_types::check(&config.outbox, name, &table);
        problems.extend(mismatches.iter().map(|mismatch| format!("{}: {}", mismatch.what, mismatch.fix)));
        let rows = Rows::Latest(EpochUnit::split(&time).0, args.limit);
        let print = |entry: Entry| {
            has_refusals |= entry.reason.is_some();
            listing.push(&Entry { table: name.to_string(), ..entry }, Entry::text)
        };
        if map_rows(&admin, config, &table, rows, args.payload, print).await? == 0 {
            notice(&format!("{name} has no rows to preview"));
        }
    }
    problems.extend(
        preflight::inspect(&admin, &target)
            .await?
            .check_columns(&target)
            .err()
            .map(|problem| problem.to_string()),
    );
    problems.extend(reply_to::check(config).map(|what| format!("{what}: {}", reply_to::WHY)));
    problems.extend(row_selection::check_types(&admin, &target).await.err().map(|error| error.to_string()));
    let (serious, minor): (Vec<_>, Vec<_>) = row_selection::doubts(&admin, &target, &config.outbox, true)
        .await
        .into_iter()
        .partition(|doubt| doubt.is_serious);
    listing.end()?;
    for problem in &problems {
        notice(problem);
    }
    for doubt in serious.iter().chain(&minor) {
        notice(&doubt.to_string());
    }
    Ok(exit_code(problems.is_empty() && serious.is_empty() && !has_refusals))
}

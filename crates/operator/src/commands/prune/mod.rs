//! `postrider prune`: deletes old outbox rows whose events have been delivered, and prunes the described consumers' inboxes.

pub(crate) mod arguments;

use std::process::ExitCode;
use std::time::Duration;

use postrider_config::{Config, build};
use postrider_lookup::pruning;
use postrider_postgres::preflight::Intent;
use postrider_postgres::{Admin, Pruned, prune};
use postrider_terminal::progress::Progress;
use postrider_terminal::table::{count, escape};
use postrider_terminal::{notice, print, print_json};

use self::arguments::Prune;
use crate::connection::{check_event_times, connect_to_relay};
use crate::exit::{exit_code, unconfirmed};

/// Prunes each outbox table. Without `--yes` the rows are only counted.
pub(crate) async fn prune(config: &Config, args: &Prune) -> anyhow::Result<ExitCode> {
    let target = build::target(config)?;
    let admin = connect_to_relay(config, Intent::UseTables).await?;
    check_event_times(&admin, &target).await?;
    let delivered = prune::delivered_xid(&admin, &target).await.inspect_err(|_| {
        notice("nothing was deleted, because it is unknown which events have been delivered");
    })?;
    let limits = prune::Limits::read(&admin, &target, delivered).await?;
    if args.yes {
        prune::record_time(&admin).await?;
    }
    let clearance = pruning::clear(&admin, config, &target, &limits, args.older_than, args.yes).await?;
    let (mut tables, counts_only, retention) = (Vec::new(), !args.yes, &clearance.retention);
    for table in target.tables() {
        let mut progress = Progress::begin("batches deleted", 1);
        let mut on_progress = |done, all| progress.set_done_and_total(done, all);
        let pruned =
            prune::outbox_prune(&admin, &target, table, retention, &limits, counts_only, &mut on_progress)
                .await?;
        drop(progress);
        if !args.output.json && (args.yes || args.dry_run) {
            print(&(line(&pruned, counts_only) + "\n"))?;
        }
        tables.push(pruned);
    }
    if args.yes {
        prune::prune_cancellations(&admin, &target).await?;
    }
    if let Some(archive) = &config.prune.archive_table {
        notice(&format!("rows deleted from the outbox are kept in {archive}"));
    }
    for reason in &clearance.held_by {
        notice(&format!("old rows are kept because {reason}"));
    }
    if counts_only && !args.dry_run {
        let lines: Vec<_> = tables.iter().map(|pruned| line(pruned, true)).collect();
        return Ok(unconfirmed(&format!(
            "{}; deleted rows cannot be replayed or recovered; nothing was deleted, add --yes \
             to confirm",
            lines.join("; ")
        )));
    }
    let has_pruned_inboxes = match clearance.inbox_age(&admin, config, &target, &limits, counts_only).await? {
        Some(age) => prune_inboxes(&admin, config, age, args).await?,
        None => true,
    };
    if args.output.json {
        for table in &mut tables {
            table.held_by.extend_from_slice(&clearance.held_by);
        }
        print_json(&tables)?;
    }
    let needs_decision = tables.iter().any(|table| table.needs_decision);
    Ok(exit_code(clearance.held_by.is_empty() && has_pruned_inboxes && !needs_decision))
}

/// Returns false if an inbox could not be pruned.
async fn prune_inboxes(admin: &Admin, config: &Config, age: Duration, args: &Prune) -> anyhow::Result<bool> {
    let mut is_done = true;
    for consumer in config.consumers.iter().filter(|consumer| consumer.has_inbox()) {
        match pruning::prune_inbox(config, admin, consumer, age, !args.yes).await {
            Ok(rows) => {
                let verb = if args.yes { "deleted" } else { "would delete" };
                let line = format!("inbox of {}: {verb} {}", escape(&consumer.name), count(rows, "row"));
                if args.output.json { notice(&line) } else { print(&(line + "\n"))? }
            }
            Err(error) => {
                notice(&format!("failed to {error:#}"));
                is_done = false;
            }
        }
    }
    Ok(is_done)
}

/// Formats the result for one table.
fn line(pruned: &Pruned, counts_only: bool) -> String {
    let Pruned {
        table, rows, partitions, waiting, quarantined, recent, filtered, undecided, held_by, ..
    } = pruned;
    let verb = if counts_only { "would delete" } else { "deleted" };
    let mut parts = vec![format!("{}: {verb} {}", escape(table), count(*rows, "row"))];
    if !partitions.is_empty() {
        parts[0].push_str(if partitions.len() == 1 {
            ", with the partition "
        } else {
            ", with the partitions "
        });
        parts[0].push_str(&partitions.join(", "));
    }
    if *waiting > 0 {
        let verb = if *waiting == 1 { "is" } else { "are" };
        parts.push(format!("kept {} that {verb} not delivered yet", count(*waiting, "old row")));
    }
    if *quarantined > 0 {
        let events = if *quarantined == 1 { "event is" } else { "events are" };
        parts.push(format!("kept {} whose {events} in quarantine", count(*quarantined, "old row")));
    }
    if *recent > 0 {
        parts.push(format!("kept {} that may have been written within --older-than", count(*recent, "row")));
    }
    if *filtered > 0 {
        parts.push(format!(
            "kept {} that outbox.only leaves out, which only you can delete",
            count(*filtered, "old row")
        ));
    }
    if *undecided > 0 {
        parts.push(format!("kept {} that may not have been sent", count(*undecided, "old row")));
    }
    parts.extend_from_slice(held_by);
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_the_rows_that_are_kept() {
        let mut pruned = Pruned { table: "a.b".to_owned(), rows: 2, ..Pruned::default() };
        assert_eq!(line(&pruned, true), "a.b: would delete 2 rows");
        pruned.partitions = vec!["a.b1".to_owned(), "a.b2".to_owned()];
        (pruned.waiting, pruned.quarantined) = (3, 1);
        assert_eq!(
            line(&pruned, false),
            "a.b: deleted 2 rows, with the partitions a.b1, a.b2; kept 3 old rows that are not delivered \
             yet; kept 1 old row whose event is in quarantine"
        );
    }
}

//! `postrider prune`: old rows of the outbox, which no relay needs any more.

use std::process::ExitCode;

use postrider_postgres::{Admin, Pruned};

use super::NOT_ASKED;
use crate::cli::Prune;
use crate::config::Config;
use crate::config::build;
use crate::output::progress::Progress;
use crate::output::table::{self, note, plain, say};

/// Deletes or counts them, table by table.
pub(crate) async fn prune(config: &Config, words: &Prune) -> anyhow::Result<ExitCode> {
    let (server, subject) = (build::server(config)?, build::subject(config)?);
    let retention = build::retention(config, words.older_than);
    let admin = Admin::connect(&server).await?;
    let settled = admin.outbox_settled(&subject).await.inspect_err(|_| {
        note("postrider: nothing was deleted, because it cannot be seen which events are delivered");
    })?;
    let (mut tables, counts_only) = (Vec::new(), !words.yes);
    for table in subject.tables() {
        let mut progress = Progress::begin("parts of the table looked through", 1);
        let mut tell = |done, all| progress.reach_of(done, all);
        let pruned = admin.outbox_prune(&subject, table, &retention, settled, counts_only, &mut tell).await?;
        drop(progress);
        if !words.output.json && (words.yes || words.dry_run) {
            say(&(line(&pruned, counts_only) + "\n"))?;
        }
        tables.push(pruned);
    }
    if counts_only && !words.dry_run {
        let lines: Vec<_> = tables.iter().map(|pruned| line(pruned, true)).collect();
        note(&format!(
            "postrider: {}; what is deleted cannot be sent again from the table; nothing was deleted, do it with --yes",
            lines.join("; ")
        ));
        return Ok(ExitCode::from(NOT_ASKED));
    }
    if words.output.json {
        return table::print_json(&tables);
    }
    Ok(ExitCode::SUCCESS)
}

/// One table's, for people.
fn line(Pruned { table, rows, partitions, waiting, quarantined }: &Pruned, counts_only: bool) -> String {
    let did = if counts_only { "would delete" } else { "deleted" };
    let mut parts = vec![format!("{}: {did} {rows} rows", plain(table))];
    if !partitions.is_empty() {
        parts[0].push_str(", with the partitions ");
        parts[0].push_str(&partitions.join(", "));
    }
    if *waiting > 0 {
        parts.push(format!("{waiting} as old stay until the relay has delivered them"));
    }
    if *quarantined > 0 {
        parts.push(format!("{quarantined} as old stay while their events are in quarantine"));
    }
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stays_is_said() {
        let mut pruned = Pruned { table: "a.b".to_owned(), rows: 2, ..Pruned::default() };
        assert_eq!(line(&pruned, true), "a.b: would delete 2 rows");
        pruned.partitions = vec!["a.b1".to_owned(), "a.b2".to_owned()];
        (pruned.waiting, pruned.quarantined) = (3, 1);
        assert_eq!(
            line(&pruned, false),
            "a.b: deleted 2 rows, with the partitions a.b1, a.b2; 3 as old stay until the relay has delivered them; \
             1 as old stay while their events are in quarantine"
        );
    }
}

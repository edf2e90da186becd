//! Records the tables that `init` adds and removes, and says whether the application may write to the added ones.

use std::time::Duration;

use postrider_config::{Config, build};
use postrider_postgres::preflight;
use postrider_postgres::preflight::tables::{self, Additions, Listed};
use postrider_postgres::{Admin, Gap, GapCause, RelayTarget, Skipped, Source, setup};
use postrider_terminal::{notice, print};

use super::summary::table_list;

/// A relay notices an added table at its next check, which by default is within a second.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The change of tables that one `init` makes.
pub(super) struct TableChanges {
    listed: Listed,
    additions: Additions,
    limit: Duration,
}

impl TableChanges {
    /// Call this before the source is changed.
    pub(super) async fn prepare(config: &Config, admin: &Admin, target: &RelayTarget) -> Self {
        let listed = build::listed_tables(config);
        // The schema may be missing or old, and the next steps say which privilege is missing.
        let additions = tables::prepare(admin, target, &listed).await.unwrap_or_default();
        Self { listed, additions, limit: RELAY_TIMEOUT + config.postgres.report_every }
    }

    /// Records the tables once all objects exist, and waits for a running relay to read the added ones.
    pub(super) async fn record(&self, admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
        let Self { listed, additions, limit } = self;
        let without_route = tables::record_init(admin, target, listed, additions).await?;
        if !without_route.is_empty() {
            notice(&format!(
                "no route is recorded for {}, because an earlier release set it up; if it had an entry in rabbitmq.routes, \
                 run init once with the previous configuration, or its remaining events go to rabbitmq.exchange",
                table_list(&without_route)
            ));
        }
        tables::wait_until_read(admin, target, listed, *limit).await?;
        let inspection = preflight::inspect(admin, target).await?;
        let has_reader = inspection.source().kind() == Source::Wal && inspection.source().is_active();
        let warnings = tables::warnings(&inspection, target);
        for warning in &warnings {
            notice(&format!("{}: {}", warning.what, warning.why));
        }
        if has_reader && warnings.is_empty() && !additions.unread.is_empty() {
            print(&format!("the running relay now also reads {}\n", table_list(&additions.unread)))?;
        }
        Ok(())
    }

    /// Whether `--existing skip` applies to the gap. It must not give up events that were missed after their table was added,
    /// because the option may remain in a deployment's arguments.
    fn has_existing_rows(&self, gap: &Gap, target: &RelayTarget) -> bool {
        let is_new = self.additions.new.iter().any(|table| gap.table == Some(table.to_string()));
        is_gap_of_added_table(gap, target) && (gap.from == 0 || is_new)
    }

    /// Names the gaps that remain after `--existing skip`, if that option was given.
    pub(super) async fn report_gaps(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        skips: bool,
    ) -> anyhow::Result<()> {
        if skips {
            self.skip_existing_rows(admin, target).await?;
        }
        if let Err(gap) = preflight::inspect(admin, target).await?.check_no_gap(target) {
            notice(&format!("{}: {}", gap.what, gap.why));
        }
        Ok(())
    }

    /// Gives up the rows that the added tables had before.
    async fn skip_existing_rows(&self, admin: &Admin, target: &RelayTarget) -> anyhow::Result<()> {
        let is_skipped = |gap: &Gap| self.has_existing_rows(gap, target);
        if !preflight::inspect(admin, target).await?.gaps().iter().any(is_skipped) {
            return Ok(());
        }
        let mut gaps = setup::dismiss_gaps(admin, target, is_skipped).await?;
        // What remains is not stored yet, because the running relay does not read the table.
        let unstored: Vec<Gap> =
            preflight::inspect(admin, target).await?.gaps().into_iter().filter(is_skipped).collect();
        let unread: Vec<String> = unstored.iter().filter_map(|gap| gap.table.clone()).collect();
        tables::skip_existing_rows(admin, target, &self.listed, &unread).await?;
        gaps.extend(unstored);
        for gap in gaps {
            Skipped::Gap(&gap).record(admin, target.slot()).await?;
            print(&format!("skipped: {gap}\n"))?;
        }
        Ok(())
    }
}

/// Whether the gap has rows that were written to a configured table while the relay did not read it.
pub(super) fn is_gap_of_added_table(gap: &Gap, target: &RelayTarget) -> bool {
    gap.cause == GapCause::TableAdded
        && target.tables().iter().any(|table| gap.table == Some(table.to_string()))
}

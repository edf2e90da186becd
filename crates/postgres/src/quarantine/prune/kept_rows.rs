//! Keeps the record of a discarded or cancelled event for as long as a recovery could read its outbox row.

use tokio_postgres::types::Type;

use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::quarantine::{Parameter, Transaction};
use crate::source;
use crate::sql::state::{IS_DECISION, WITHOUT_MESSAGE};

/// Other tasks wait meanwhile, so a locked outbox or an id without an index must not take long.
const LOOK_UP: &str =
    "savepoint outbox; set local statement_timeout = '1s'; set local lock_timeout = '100ms'";

impl Transaction<'_> {
    /// Examines the decisions among the rows that meet the condition `expired`. Returns the physical locations of those whose
    /// outbox row is gone, and removes the messages of the others. All of them are kept if the outbox cannot be read.
    ///
    /// Most rows are kept as they are, so they are not locked, which would write to their pages every hour. The statements that
    /// use a location check its row again.
    pub(super) async fn obsolete_decisions(
        &self,
        expired: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, Error> {
        let decisions = format!(
            "select ctid::text as place, coalesce({}, message_id) as id, timestamp_s from postrider.quarantine q
             where {expired} and {IS_DECISION}",
            self.schema.or_null(SchemaLevel::OUTBOX_IDS, "outbox_id")
        );
        let all: Vec<String> = self.query(&decisions, parameters, |row| Ok(row.try_get(0)?)).await?;
        if all.is_empty() {
            return Ok(all);
        }
        self.batch(LOOK_UP).await?;
        let needed = self.with_outbox_rows(&decisions, parameters).await;
        self.batch("rollback to savepoint outbox").await?;
        let (kept, obsolete): (Vec<String>, Vec<String>) = match needed {
            Ok(needed) => all.into_iter().partition(|place| needed.contains(place)),
            Err(error) => {
                tracing::debug!("the records of discarded events are kept: failed to {error}");
                (all, Vec::new())
            }
        };
        self.remove_messages(&kept).await?;
        Ok(obsolete)
    }

    /// Returns the locations of those `decisions` whose id is in an outbox table.
    async fn with_outbox_rows(
        &self,
        decisions: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<String>, Error> {
        let (admin, target) = (&self.owner.admin, &self.owner.target);
        let mut needed = Vec::new();
        for outbox in source::outboxes(admin, target, target.mapping()).await? {
            let statement = format!(
                "with d as materialized ({decisions}) select d.place from d where {}",
                outbox.has_row("d.id", "d.timestamp_s")
            );
            source::create_helper_functions(admin, self.what, &statement).await?;
            needed.extend(self.query(&statement, parameters, |row| Ok(row.try_get::<_, String>(0)?)).await?);
        }
        Ok(needed)
    }

    /// Removes the messages from the rows at these physical locations.
    async fn remove_messages(&self, places: &[String]) -> Result<(), Error> {
        if places.is_empty() {
            return Ok(());
        }
        let further = if self.schema >= SchemaLevel::ROUTES { ", further = null" } else { "" };
        let statement = format!(
            "update postrider.quarantine set {WITHOUT_MESSAGE}{further} where ctid = any (array(
               select ctid from postrider.quarantine q
               where slot = $1 and ctid = any ($2::tid[]) and {IS_DECISION}
                 and (body is not null or headers::text <> '{{}}' or outbox_row is not null)
               for update skip locked))"
        );
        self.execute(&statement, &[(&places, Type::TEXT_ARRAY)]).await.map(drop)
    }
}

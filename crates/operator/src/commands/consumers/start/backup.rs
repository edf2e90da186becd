//! Checks whether a consumer's restored database lacks events that have been pruned from the outbox.
//!
//! The consumer's record has the time at which it completed the last pruned event. A backup that is recent enough has that completion.

use postrider_lookup::consumers::connect_inbox;
use postrider_lookup::inbox::last_completion;
use postrider_postgres::{Admin, consumers};

use super::Start;

impl Start<'_> {
    /// Whether the inbox lacks the recorded completion. Later completions are ignored, because the consumer may have run since
    /// the restore. If all completions are later, the inbox is assumed to have pruned the recorded one.
    pub(super) async fn lacks_pruned_events(&self) -> anyhow::Result<bool> {
        let Some((inbox, handled_us)) = self.recorded_completion().await? else { return Ok(false) };
        let name = &self.consumer.name;
        Ok(match last_completion(&inbox, name, Some(handled_us)).await? {
            Some(completed_us) => completed_us < handled_us,
            None => last_completion(&inbox, name, None).await?.is_none(),
        })
    }

    /// Records a completion that the inbox still has, so that its later backups do not look too old. The recorded one is gone
    /// if the operator has accepted a loss, or has made the inbox forget an event whose row the pruning had left behind.
    pub(super) async fn accept_inbox(&self) -> anyhow::Result<()> {
        let name = &self.consumer.name;
        if let Some((inbox, handled_us)) = self.recorded_completion().await?
            && let Some(kept_us) = last_completion(&inbox, name, Some(handled_us)).await?
        {
            consumers::rewind_handled(self.admin, self.target.slot(), name, kept_us).await?;
        }
        Ok(())
    }

    /// Returns the inbox and the recorded time of completion, or `None` if the consumer lacks either.
    async fn recorded_completion(&self) -> anyhow::Result<Option<(Admin, i64)>> {
        let handled_us =
            consumers::handled_until(self.admin, self.target.slot(), &self.consumer.name).await?;
        let Some(handled_us) = handled_us else { return Ok(None) };
        Ok(connect_inbox(self.config, self.consumer, self.admin).await?.map(|inbox| (inbox, handled_us)))
    }
}

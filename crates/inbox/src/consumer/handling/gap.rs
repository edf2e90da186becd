//! Asks the handler what to do when the predecessors of early messages have not arrived in time.

use std::sync::Arc;

use tokio::time::{Instant, timeout};
use tokio_postgres::types::Type;

use super::decider::Decider;
use super::result::StepResult;
use super::scheduler::Delivery;
use crate::consumer::Settings;
use crate::consumer::errors::{BoxError, Panic, describe};
use crate::consumer::handle::{Gap, GapAnswer};
use crate::consumer::watchdog::connections::Connections;
use crate::inbox::{Inbox, Parameters};

/// Resolves the gaps in the sequence numbers of aggregates.
pub(crate) struct Gaps {
    settings: Arc<Settings>,
    inbox: Inbox,
    connections: Arc<Connections>,
    decider: Arc<Decider>,
}

impl Gaps {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        inbox: &Inbox,
        connections: &Arc<Connections>,
        decider: &Arc<Decider>,
    ) -> Self {
        Self {
            settings: Arc::clone(settings),
            inbox: inbox.clone(),
            connections: Arc::clone(connections),
            decider: Arc::clone(decider),
        }
    }

    /// Asks the handler about a gap, then marks the waiting messages for parking or skips the gap.
    pub(crate) async fn close(&self, mut deliveries: Vec<Delivery>) -> Vec<Delivery> {
        let now = Instant::now();
        if let Err(outage) = self.ask_about_gap(&mut deliveries).await {
            tracing::warn!("the sequence gap remains: {}", describe(&*outage));
            let later = now + self.settings.retry.max;
            for delivery in &mut deliveries {
                delivery.job.due = later;
            }
        }
        deliveries
    }

    async fn ask_about_gap(&self, deliveries: &mut [Delivery]) -> Result<(), BoxError> {
        let waiting: Vec<i64> =
            deliveries.iter().filter_map(|delivery| delivery.job.event.aggregate_seq).collect();
        let aggregate =
            deliveries.first().and_then(|delivery| delivery.job.event.aggregate()).unwrap_or_default();
        let gap = Gap { aggregate, waiting };
        let asked = Panic::catch("the gap handler", async { self.connections.driver.gap(&gap).await });
        let answer = timeout(self.settings.handle_limit, asked).await?;
        match answer? {
            GapAnswer::Park => {
                let error = format!("messages of {} before it are missing", gap.aggregate);
                for delivery in &mut *deliveries {
                    self.decider.decide(&mut delivery.job, &StepResult::Gap(error.clone()));
                }
            }
            GapAnswer::Resynchronise => {
                let first = gap.waiting.first().copied().unwrap_or(1);
                let parameters: &Parameters<'_> = &[
                    (&self.inbox.consumer(), Type::TEXT),
                    (&gap.aggregate, Type::TEXT),
                    (&first, Type::INT8),
                ];
                self.connections.call("select postrider.inbox_resynchronise($1, $2, $3)", parameters).await?;
            }
        }
        let now = Instant::now();
        for delivery in deliveries {
            (delivery.job.due, delivery.early_since) = (now, None);
        }
        Ok(())
    }
}

//! Finds the events of a replay that a described consumer would handle again, because its inbox has pruned their records.

use std::time::Duration;

use postrider_config::{Config, Consumer, build};
use postrider_lookup::consumers::{connect_inbox, description};
use postrider_lookup::events::mapper::{RowMapper, messages_of};
use postrider_lookup::events::{read_time_us, unix_us};
use postrider_lookup::inbox::{InboxLookup, inbox_sources};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::{Admin, consumers, preflight};
use postrider_relay::{MappingSettings, Message, Position};
use postrider_terminal::notice;
use postrider_terminal::table::count;
use tokio_postgres::Row;

use super::arguments::Replay;
use crate::replays::plan::ReplayPlan;
use crate::replays::reader::PlanReader;

/// The default duplicate window, which is assumed for an inbox that cannot be read.
const DEFAULT_WINDOW: Duration = Duration::from_hours(22 * 24);

/// Returns why the replay needs `--include-forgotten`, if it does.
pub(super) async fn check(
    admin: &Admin,
    config: &Config,
    replay: &Replay,
    plan: &mut ReplayPlan,
) -> anyhow::Result<Option<String>> {
    if replay.include_forgotten || plan.is_empty() {
        return Ok(None);
    }
    let section = |name: &str| config.consumers.iter().find(|consumer| consumer.name == name);
    let records = consumers::recorded(admin, &config.postgres.slot).await?;
    let omitted =
        records.into_iter().map(|record| record.description).filter(|it| section(&it.name).is_none());
    let mut receivers: Vec<_> = config.consumers.iter().map(description).chain(omitted).collect();
    receivers.retain(|it| it.has_inbox && replay.queue.as_ref().is_none_or(|queue| *queue == it.queue));
    if receivers.is_empty() {
        return Ok(None);
    }
    let earliest_us = earliest_time(admin, plan).await?;
    let now_us = read_time_us(admin, Some("now")).await?.unwrap_or(i64::MAX);
    let is_old = earliest_us < now_us - i64::try_from(DEFAULT_WINDOW.as_micros())?;
    let (search, mut problems) = (Search { admin, config, replay, plan, earliest_us }, Vec::new());
    for name in receivers.iter().map(|receiver| &receiver.name) {
        let cause = match section(name) {
            Some(consumer) => match Box::pin(search.count_forgotten(consumer)).await {
                Ok(0) => continue,
                Ok(messages) => {
                    let messages = count(messages, "old message");
                    problems.push(format!(
                        "the consumer {name:?} would handle {messages} again, because its inbox has been pruned"
                    ));
                    continue;
                }
                Err(error) => format!("{error:#}"),
            },
            None => "the configuration lacks its section".to_owned(),
        };
        let doubt =
            format!("it is unknown whether the consumer {name:?} still recognizes these events ({cause})");
        if is_old { problems.push(doubt) } else { notice(&doubt) }
    }
    let advice = "choose a later --since or another --queue, or add --include-forgotten";
    Ok((!problems.is_empty()).then(|| format!("{}; {advice}", problems.join("; "))))
}

fn time_column(outbox: &Outbox) -> String {
    format!("{} as time_us", unix_us(outbox.time().as_deref().unwrap_or("null")))
}

/// An event without a time can be of any age.
fn time_of(row: &Row) -> i64 {
    row.get::<_, Option<i64>>("time_us").unwrap_or(i64::MIN)
}

async fn earliest_time(admin: &Admin, plan: &mut ReplayPlan) -> anyhow::Result<i64> {
    let mut earliest_us = i64::MAX;
    let note = |_: &Outbox, _: usize, row: &Row| {
        earliest_us = earliest_us.min(time_of(row));
        false
    };
    plan.remove_if(admin, "read the event times", |outbox| Some(time_column(outbox)), note, &mut |_| {})
        .await?;
    Ok(earliest_us)
}

struct Search<'a> {
    admin: &'a Admin,
    config: &'a Config,
    replay: &'a Replay,
    plan: &'a ReplayPlan,
    /// The time of the plan's oldest event, in microseconds since the Unix epoch.
    earliest_us: i64,
}

impl Search<'_> {
    /// Counts the messages that the consumer would get, that its inbox lacks, and that are older than all of its records.
    async fn count_forgotten(&self, consumer: &Consumer) -> anyhow::Result<u64> {
        let Some(database) = connect_inbox(self.config, consumer, self.admin).await? else { return Ok(0) };
        if !preflight::has_inbox(&database).await? {
            return Ok(0);
        }
        let sources = match &consumer.source {
            Some(source) => vec![source.clone()],
            None => inbox_sources(&database, &consumer.name).await?.received.into_keys().collect(),
        };
        let inbox = InboxLookup::open(&database, &consumer.name, sources).await?;
        // Pruning always leaves a row from before the duplicate window.
        let pruned = inbox.retained().await?.filter(|it| it.oldest_us <= it.window_from_us);
        let Some(oldest_us) = pruned.map(|it| it.oldest_us).filter(|us| self.earliest_us < *us) else {
            return Ok(0);
        };
        let mut mapper = RowMapper::new(MappingSettings { only: Vec::new(), ..build::mapping(self.config) });
        let (mut reader, mut forgotten) = (PlanReader::new(self.plan), 0);
        while let Some(rows) = reader.next(self.admin, self.plan, time_column, time_of).await? {
            let mut ids = Vec::new();
            for row in rows.iter().filter(|row| row.extra < oldest_us) {
                let Some(event) = mapper.map(&row.row, Position::default(), 0)? else { continue };
                // A redirected replay takes no additional route.
                let is_redirected = self.replay.queue.is_some() || self.replay.exchange.is_some();
                let sent = messages_of(&event).take(if is_redirected { 1 } else { usize::MAX }).flatten();
                let received = sent.filter(|message| self.reaches(consumer, message));
                ids.extend(received.map(|message| message.message_id().to_owned()));
            }
            let traces = inbox.traces(&ids.iter().map(String::as_str).collect::<Vec<_>>()).await?;
            forgotten += ids.iter().filter(|id| !traces.contains_key(*id)).count() as u64;
        }
        Ok(forgotten)
    }

    fn reaches(&self, consumer: &Consumer, message: &Message) -> bool {
        let exchange = self.replay.exchange.as_deref().unwrap_or(&message.exchange);
        self.replay.queue.is_some() || consumer.receives(self.config, exchange, message.routing_key())
    }
}

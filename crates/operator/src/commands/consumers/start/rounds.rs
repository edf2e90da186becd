//! Reads the rounds of the history, and builds the messages that the consumer's bindings select.

use std::collections::HashSet;

use anyhow::bail;
use postrider_config::{Config, Consumer, build};
use postrider_lookup::events::mapper::{RowMapper, messages_of, route_of};
use postrider_postgres::{Admin, RelayTarget, preflight};
use postrider_relay::{MappingSettings, Position, ShellCommand};
use postrider_service::run::recovery::driver::APPROXIMATE_ORDER;
use postrider_terminal::notice;
use postrider_terminal::progress::Progress;
use sha2::{Digest as _, Sha256};

use super::history::{Cut, Flags, Remainder};
use super::sender::{Backlog, Sender};
use crate::replays::decisions::apply_decisions;
use crate::replays::plan::{ReplayPlan, ReplayTo};
use crate::replays::reader::{PlanReader, PlannedRow};

pub(super) struct Rounds<'a> {
    admin: &'a Admin,
    target: &'a RelayTarget,
    config: &'a Config,
    consumer: &'a Consumer,
    mapper: RowMapper,
    previous: Option<Remainder>,
    /// Hashes of the rows that a later round may select again. Their number depends on the traffic during the start, and not on
    /// the length of the history.
    seen: HashSet<[u8; 16]>,
    /// The position of the last message. Like a replayed event, it does not have its original one.
    position: Position,
    /// The number of events that have been sent.
    pub(super) events: u64,
    /// The number of rows that do not match `outbox.only`.
    pub(super) filtered: u64,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(
        admin: &'a Admin,
        target: &'a RelayTarget,
        config: &'a Config,
        consumer: &'a Consumer,
        include_filtered: bool,
    ) -> Self {
        let settings = build::mapping(config);
        let settings =
            if include_filtered { MappingSettings { only: Vec::new(), ..settings } } else { settings };
        let (mapper, (previous, seen, position)) = (RowMapper::new(settings), Default::default());
        Self { admin, target, config, consumer, mapper, previous, seen, position, events: 0, filtered: 0 }
    }

    /// Sends the events up to `cut` that no earlier round has sent, and waits for their confirms.
    pub(super) async fn send(&mut self, cut: Cut, sender: &mut Sender) -> anyhow::Result<()> {
        let Self { admin, target, config, consumer, .. } = *self;
        let mut plan = cut.plan(admin, target, &config.outbox.columns(), self.previous.as_ref()).await?;
        if self.previous.is_none() && plan.is_order_approximate() {
            notice(APPROXIMATE_ORDER);
        }
        apply_decisions(admin, target, config, &mut plan, ReplayTo::Queue(&consumer.queue), false).await?;
        self.position.commit_lsn = preflight::source_end(admin, target.slot()).await?;
        let mut progress = Progress::begin("rows of the history read", plan.len() as u64);
        let (mut reader, mut backlog) = (PlanReader::new(&plan), Backlog::default());
        let (mut remainder, mut rows_read, mut has_more) = (Remainder { cut, pending: Vec::new() }, 0, true);
        while has_more || !backlog.is_empty() {
            let window = sender.take_window(&mut backlog);
            let refill = async {
                while has_more && backlog.has_room() {
                    let rows =
                        reader.next(admin, &plan, |outbox| cut.flags(target, outbox), Flags::read).await?;
                    has_more = rows.is_some();
                    for row in rows.unwrap_or_default() {
                        self.add(&plan, row, &mut remainder, &mut backlog)?;
                        rows_read += 1;
                    }
                    progress.set_done(rows_read);
                }
                anyhow::Ok(())
            };
            tokio::try_join!(sender.publish(window), refill)?;
        }
        self.previous = Some(remainder);
        Ok(())
    }

    /// Adds the messages of a row to `backlog`, unless it is not for this round.
    fn add(
        &mut self,
        plan: &ReplayPlan,
        PlannedRow { index, table, row, extra: flags }: PlannedRow<Flags>,
        remainder: &mut Remainder,
        backlog: &mut Backlog,
    ) -> anyhow::Result<()> {
        let id = row.id.as_deref().unwrap_or_default();
        if flags.is_pending {
            remainder.pending.push(id.to_owned());
            return Ok(());
        }
        // Marking a row as published gives it a new transaction id, so every row after the first round may recur.
        let may_recur = self.previous.is_some() || flags.may_recur;
        if flags.is_cancelled || may_recur && !id.is_empty() && !self.seen.insert(hash(table, id)) {
            return Ok(());
        }
        self.position.index = self.position.index.wrapping_add(1);
        let Some(event) = self.mapper.map(&row, self.position, remainder.cut.due_us)? else {
            self.filtered += 1;
            return Ok(());
        };
        let aggregate = match &event.result {
            Ok(mapped) => Some(&mapped.aggregate),
            Err(refused) => refused.aggregate.as_ref(),
        };
        let mut is_sent = false;
        for message in messages_of(&event).take(plan.message_limit(index)) {
            if let (Some(exchange), Some(key)) = route_of(message)
                && !self.consumer.receives(self.config, exchange, key)
            {
                continue;
            }
            let queue = &self.consumer.queue;
            let copy = message.map_err(Clone::clone).and_then(|message| match self.consumer.partitions {
                Some(_) => self.mapper.redirect(message.clone(), &format!("{queue}.partitions"), None),
                None => self.mapper.redirect(message.clone(), "", Some(queue)),
            });
            match copy {
                Ok(copy) => backlog.push(aggregate.cloned(), copy),
                Err(refused) => bail!(
                    "build the message of the event {id}: {}. Correct its row, or give it up with `{}`",
                    refused.detail,
                    ShellCommand::new("postrider erase").option("--id", id)
                ),
            }
            is_sent = true;
        }
        self.events += u64::from(is_sent);
        Ok(())
    }
}

fn hash(table: u32, id: &str) -> [u8; 16] {
    let digest = Sha256::new().chain_update(table.to_be_bytes()).chain_update(id).finalize();
    std::array::from_fn(|at| digest[at])
}

//! Reads the rounds of the history, and builds the messages that the fill selects.

use std::collections::HashSet;

use anyhow::bail;
use postrider_config::build;
use postrider_lookup::events::mapper::{RowMapper, messages_of, route_of};
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight;
use postrider_relay::{Position, ShellCommand};
use postrider_service::run::recovery::driver::APPROXIMATE_ORDER;
use postrider_terminal::notice;
use postrider_terminal::progress::Progress;
use sha2::{Digest as _, Sha256};

use super::Start;
use super::history::{Cut, Flags, Remainder};
use super::selection::Selection;
use super::sender::{Backlog, Entry, Sender};
use crate::replays::decisions::apply_decisions;
use crate::replays::plan::{ReplayPlan, ReplayTo};
use crate::replays::reader::{PlanReader, PlannedRow};

/// A round that is being read.
pub(super) struct Round {
    plan: ReplayPlan,
    reader: PlanReader,
    backlog: Backlog,
    /// It becomes [`Rounds::previous`] once all rows have been read.
    remainder: Option<Remainder>,
    progress: Progress,
    rows_read: u64,
}

pub(super) struct Rounds<'a> {
    start: &'a Start<'a>,
    selection: Selection,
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
    pub(super) fn new(start: &'a Start<'a>, selection: Selection) -> Self {
        let mut settings = build::mapping(start.config);
        if start.args.include_filtered {
            settings.only.clear();
        }
        let (mapper, (previous, seen, position)) = (RowMapper::new(settings), Default::default());
        Self { start, selection, mapper, previous, seen, position, events: 0, filtered: 0 }
    }

    /// Selects the events up to `cut` that no earlier round has had.
    pub(super) async fn open(&mut self, cut: &Cut) -> anyhow::Result<Round> {
        let Start { admin, target, config, consumer, .. } = *self.start;
        let is_selected = |outbox: &Outbox| self.selection.condition(outbox);
        let mut plan =
            cut.plan(admin, target, &config.outbox.columns(), self.previous.as_ref(), is_selected).await?;
        apply_decisions(admin, target, config, &mut plan, ReplayTo::Queue(&consumer.queue), false).await?;
        self.position.commit_lsn = preflight::source_end(admin, target.slot()).await?;
        Ok(Round {
            reader: PlanReader::new(&plan),
            backlog: Backlog::default(),
            remainder: Some(Remainder { cut: cut.clone(), pending: Vec::new() }),
            progress: Progress::begin("rows of the history read", plan.len() as u64),
            rows_read: 0,
            plan,
        })
    }

    /// Returns the next messages of a round, or `None` at its end.
    pub(super) async fn take(&mut self, round: &mut Round) -> anyhow::Result<Option<Vec<Entry>>> {
        self.refill(round).await?;
        Ok(Some(round.backlog.take_all()).filter(|messages| !messages.is_empty()))
    }

    /// Sends a round, and waits for its confirms.
    pub(super) async fn send(&mut self, cut: &Cut, sender: &mut Sender) -> anyhow::Result<()> {
        let mut round = self.open(cut).await?;
        if self.previous.is_none() && round.plan.is_order_approximate() {
            notice(APPROXIMATE_ORDER);
        }
        while round.remainder.is_some() || !round.backlog.is_empty() {
            let window = sender.take_window(&mut round.backlog);
            tokio::try_join!(sender.publish(window), self.refill(&mut round))?;
        }
        Ok(())
    }

    /// Reads rows until the backlog is full or the round has no more.
    async fn refill(&mut self, round: &mut Round) -> anyhow::Result<()> {
        let Start { admin, target, .. } = *self.start;
        while round.backlog.has_room()
            && let Some(remainder) = &mut round.remainder
        {
            let flags = |outbox: &Outbox| remainder.cut.flags(target, outbox);
            let Some(rows) = round.reader.next(admin, &round.plan, flags, Flags::read).await? else {
                self.previous = round.remainder.take();
                break;
            };
            for row in rows {
                self.add(&round.plan, row, remainder, &mut round.backlog)?;
                round.rows_read += 1;
            }
            round.progress.set_done(round.rows_read);
        }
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
            let (exchange, key) = route_of(message);
            if !self.selection.has(self.start.config, exchange.zip(key), &flags) {
                continue;
            }
            let queue = &self.start.consumer.queue;
            let copy =
                message.map_err(Clone::clone).and_then(|message| match self.start.consumer.partitions {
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

//! A fixture with one method per quarantine task, and builders for rows.

use anyhow::{Result, bail};
use bytes::Bytes;
use postrider_postgres::{Quarantine, SlotStream};
use postrider_relay::quarantine::task::{Arrival, Task, TaskOutput};
use postrider_relay::quarantine::{
    AggregateHash, FailedRetry, NewRow, ParkedAggregate, PositionPage, Request, RowCause, Scope,
    StoredMessage, StoredRow,
};
use postrider_relay::{AggregateKey, HeaderValue, Lsn, OperatorAction, Position, Reason};

use crate::support::TestEnv;

/// A database whose slot is held by a stream, and its quarantine.
pub(crate) struct Fixture {
    pub(crate) env: TestEnv,
    pub(crate) stream: SlotStream,
    pub(crate) quarantine: Quarantine,
    /// The slot's position.
    pub(super) start: u64,
}

impl Fixture {
    pub(super) async fn ready(name: &str) -> Result<Fixture> {
        let env = TestEnv::ready(name).await?;
        let (_admin, stream) = env.run().await?;
        let quarantine =
            Quarantine::connect(&env.server(), &env.target, Some(stream.walsender_pid())).await?;
        let slot = env.inspect().await?.slot;
        let start = slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default().0;
        Ok(Fixture { env, stream, quarantine, start })
    }

    pub(super) fn at(&self, n: u64) -> Position {
        at(self.start + n)
    }

    pub(super) fn row(&self, n: u64, aggregate: &str) -> NewRow {
        row(self.at(n), aggregate)
    }

    pub(super) async fn perform(&mut self, task: &Task) -> Result<TaskOutput> {
        Ok(self.quarantine.perform_task(task).await?.output)
    }

    /// Returns the number of new rows.
    pub(super) async fn store(&mut self, rows: Vec<NewRow>) -> Result<u64> {
        Ok(self.quarantine.perform_task(&Task::Store(rows)).await?.change.quarantined.try_into()?)
    }

    pub(super) async fn open(
        &mut self,
        positions: usize,
    ) -> Result<(Vec<ParkedAggregate>, u64, bool, PositionPage)> {
        match self.perform(&Task::Open { positions }).await? {
            TaskOutput::Opened { parked, undelivered, released, page, .. } => {
                Ok((parked, undelivered, released, page))
            }
            other => bail!("opened: {other:?}"),
        }
    }

    async fn change(&mut self, task: &Task) -> Result<(u64, Vec<AggregateHash>)> {
        match self.perform(task).await? {
            TaskOutput::Changed { rows, aggregates } => Ok((rows, sorted(aggregates))),
            other => bail!("changed: {other:?}"),
        }
    }

    /// The rows moved, and the aggregates.
    pub(super) async fn release(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        self.change(&streamed(OperatorAction::Retry, request)).await
    }

    /// The rows moved, and the aggregates that are free.
    pub(super) async fn discard(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        self.change(&streamed(OperatorAction::Discard, request)).await
    }

    /// The rows moved, and the aggregates in which nothing is released.
    pub(super) async fn park(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        self.change(&streamed(OperatorAction::Park, request)).await
    }

    /// The rows moved, and the aggregates that are free.
    pub(super) async fn delivered(&mut self, positions: &[Position]) -> Result<(u64, Vec<AggregateHash>)> {
        self.change(&Task::Delivered(positions.to_vec())).await
    }

    pub(super) async fn page(
        &mut self,
        busy: &[&str],
        busy_rows: &[Position],
        rows: usize,
        bytes: usize,
    ) -> Result<(Vec<StoredRow>, bool)> {
        let task = Task::Page {
            busy: busy.iter().map(|id| key(id)).collect(),
            busy_rows: busy_rows.to_vec(),
            rows,
            bytes,
        };
        match self.perform(&task).await? {
            TaskOutput::Page { rows, more } => Ok((rows, more)),
            other => bail!("page: {other:?}"),
        }
    }

    /// The states of all rows, in WAL order.
    pub(super) async fn states(&self) -> Result<String> {
        let states = "select coalesce(string_agg(state, ' ' order by commit_lsn, index), '') from postrider.quarantine";
        Ok(self.env.sql.query_one(states, &[]).await?.get(0))
    }

    pub(super) fn request(&self, n: u64, aggregates: &[&str], positions: &[u64]) -> Request {
        Request {
            position: self.at(n),
            id: 7,
            by: "me".to_owned(),
            aggregates: aggregates.iter().map(|id| key(id)).collect(),
            positions: positions.iter().map(|&n| self.at(n)).collect(),
        }
    }
}

pub(super) fn streamed(action: OperatorAction, request: &Request) -> Task {
    Task::Request { action, request: request.clone(), arrival: Arrival::Stream }
}

pub(super) fn at(lsn: u64) -> Position {
    Position { commit_lsn: Lsn(lsn), index: 0 }
}

pub(super) fn key(id: &str) -> AggregateHash {
    AggregateHash::of(&AggregateKey::new("t", id))
}

pub(super) fn sorted(mut keys: Vec<AggregateHash>) -> Vec<AggregateHash> {
    keys.sort();
    keys
}

pub(super) fn keys(ids: &[&str]) -> Vec<AggregateHash> {
    sorted(ids.iter().map(|id| key(id)).collect())
}

/// A row of scope `key` with a body of 300 bytes.
pub(super) fn row(position: Position, aggregate: &str) -> NewRow {
    NewRow {
        position,
        scope: Scope::Key,
        released: false,
        reason: Reason::Unrouted,
        detail: "no queue".to_owned(),
        attempts: 12,
        aggregate: Some(AggregateKey::new("t", aggregate)),
        committed_us: 1_700_000_000_123_456,
        message: StoredMessage {
            exchange: Some("postrider".into()),
            routing_key: Some("t.e".into()),
            message_id: Some(format!("id {position}").into()),
            headers: vec![("aggregate_id".into(), HeaderValue::Text(aggregate.into()))],
            body: Some(Bytes::from(vec![b'x'; 300])),
            ..StoredMessage::default()
        },
        cause: RowCause::Route,
        due_us: None,
        replay: None,
        is_erased: false,
        row_key: None,
    }
}

pub(super) fn failed(position: Position, reason: Reason, detail: &str, attempts: u32) -> FailedRetry {
    FailedRetry { position, reason, detail: detail.to_owned(), cause: RowCause::Route, attempts }
}

pub(super) fn released(row: NewRow) -> NewRow {
    NewRow { released: true, ..row }
}

pub(super) fn event_scoped(row: NewRow) -> NewRow {
    NewRow { scope: Scope::Event, ..row }
}

pub(super) fn positions(rows: &[StoredRow]) -> Vec<Position> {
    rows.iter().map(|row| row.position).collect()
}

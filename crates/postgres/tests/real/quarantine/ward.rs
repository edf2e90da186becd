//! A quarantine at work: each piece of work in a word, and rows to do it with.

use anyhow::{Result, bail};
use bytes::Bytes;
use postrider_postgres::{Quarantine, SlotStream};
use postrider_relay::quarantine::{
    AggregateHash, Done, Draft, ParkedAggregate, Parking, PositionPage, Released, Request, Scope, Work,
};
use postrider_relay::{AggregateKey, HeaderValue, Lsn, Position, Reason};

use crate::rig::Rig;

/// A database whose slot is held by a stream, and its quarantine.
pub(crate) struct Ward {
    pub(crate) rig: Rig,
    pub(crate) stream: SlotStream,
    pub(crate) quarantine: Quarantine,
    /// Where the slot stands.
    pub(super) start: u64,
}

impl Ward {
    pub(super) async fn ready(name: &str) -> Result<Ward> {
        let rig = Rig::ready(name).await?;
        let (_admin, stream) = rig.run().await?;
        let quarantine =
            Quarantine::connect(&rig.server(), &rig.subject, Some(stream.walsender_pid())).await?;
        let slot = rig.inspect().await?.slot;
        let start = slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default().0;
        Ok(Ward { rig, stream, quarantine, start })
    }

    pub(super) fn at(&self, n: u64) -> Position {
        at(self.start + n)
    }

    pub(super) fn row(&self, n: u64, aggregate: &str) -> Parking {
        row(self.at(n), aggregate)
    }

    pub(super) async fn store(&mut self, rows: Vec<Parking>) -> Result<u64> {
        match self.quarantine.perform(&Work::Store(rows)).await? {
            Done::Stored { new } => Ok(new),
            other => bail!("stored: {other:?}"),
        }
    }

    pub(super) async fn open(
        &mut self,
        positions: usize,
    ) -> Result<(Vec<ParkedAggregate>, u64, bool, PositionPage)> {
        match self.quarantine.perform(&Work::Open { positions }).await? {
            Done::Opened { parked, undelivered, released, page } => Ok((parked, undelivered, released, page)),
            other => bail!("opened: {other:?}"),
        }
    }

    /// The rows moved, and the aggregates.
    pub(super) async fn release(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        match self.quarantine.perform(&Work::Release(request.clone())).await? {
            Done::Released { rows, aggregates } => Ok((rows, sorted(aggregates))),
            other => bail!("released: {other:?}"),
        }
    }

    /// The rows moved, and the aggregates that are free.
    pub(super) async fn discard(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        match self.quarantine.perform(&Work::Discard(request.clone())).await? {
            Done::Discarded { rows, free } => Ok((rows, sorted(free))),
            other => bail!("discarded: {other:?}"),
        }
    }

    /// The rows moved, and the aggregates in which nothing is released.
    pub(super) async fn park(&mut self, request: &Request) -> Result<(u64, Vec<AggregateHash>)> {
        match self.quarantine.perform(&Work::Park(request.clone())).await? {
            Done::Parked { rows, aggregates } => Ok((rows, sorted(aggregates))),
            other => bail!("parked: {other:?}"),
        }
    }

    /// The rows moved, and the aggregates that are free.
    pub(super) async fn delivered(&mut self, positions: &[Position]) -> Result<(u64, Vec<AggregateHash>)> {
        match self.quarantine.perform(&Work::Delivered(positions.to_vec())).await? {
            Done::Delivered { rows, free } => Ok((rows, sorted(free))),
            other => bail!("delivered: {other:?}"),
        }
    }

    pub(super) async fn page(
        &mut self,
        busy: &[&str],
        busy_rows: &[Position],
        rows: usize,
        bytes: usize,
    ) -> Result<(Vec<Released>, bool)> {
        let work = Work::Page {
            busy: busy.iter().map(|id| key(id)).collect(),
            busy_rows: busy_rows.to_vec(),
            rows,
            bytes,
        };
        match self.quarantine.perform(&work).await? {
            Done::Page { rows, more } => Ok((rows, more)),
            other => bail!("page: {other:?}"),
        }
    }

    /// Every row's state in the order of the log.
    pub(super) async fn states(&self) -> Result<String> {
        let states = "select coalesce(string_agg(state, ' ' order by commit_lsn, index), '') from postrider.quarantine";
        Ok(self.rig.sql.query_one(states, &[]).await?.get(0))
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
pub(super) fn row(position: Position, aggregate: &str) -> Parking {
    Parking {
        position,
        scope: Scope::Key,
        released: false,
        reason: Reason::Unrouted,
        detail: "no queue".to_owned(),
        attempts: 12,
        aggregate: Some(AggregateKey::new("t", aggregate)),
        committed_us: 1_700_000_000_123_456,
        draft: Draft {
            exchange: Some("postrider".into()),
            routing_key: Some("t.e".into()),
            message_id: Some(format!("id {position}").into()),
            headers: vec![("aggregate_id".into(), HeaderValue::Text(aggregate.into()))],
            body: Some(Bytes::from(vec![b'x'; 300])),
            ..Draft::default()
        },
    }
}

pub(super) fn released(row: Parking) -> Parking {
    Parking { released: true, ..row }
}

pub(super) fn alone(row: Parking) -> Parking {
    Parking { scope: Scope::Event, ..row }
}

pub(super) fn positions(rows: &[Released]) -> Vec<Position> {
    rows.iter().map(|row| row.position).collect()
}

//! Three pollers of the kinds that teams write, and the application that fills their table.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::{Message, Properties, Publisher};
use testenv::{Scope, Sql};

/// The most rows that a poller takes at a time.
pub(super) const BATCH: usize = 10;

/// How a poller records that it has sent a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Timestamp,
    /// It commits the status `claimed` before it sends a batch.
    Status,
    Deleting,
}

impl Kind {
    /// The outbox `shop.events`, and `shop.written` with a permanent copy of each event.
    pub(super) fn tables(self) -> String {
        let marker = match self {
            Self::Timestamp => ", sent_at timestamptz",
            Self::Status => ", status shop.status not null default 'new', sent_at timestamptz",
            Self::Deleting => "",
        };
        format!(
            "create schema shop;
             create type shop.status as enum ('new', 'claimed', 'sent', 'failed');
             create table shop.events (id bigserial primary key, aggregate_type text not null default 'order',
               aggregate_id text not null, aggregate_seq bigint, event_type text not null default 'placed',
               payload json not null default '{{}}', created_at timestamptz not null default now() {marker});
             create table shop.written as select * from shop.events"
        )
    }

    /// A condition for the rows that are not finished.
    pub(super) fn unfinished(self) -> &'static str {
        match self {
            Self::Timestamp => "sent_at is null",
            Self::Status => "status <> 'sent'",
            Self::Deleting => "true",
        }
    }

    pub(super) fn finish(self) -> &'static str {
        match self {
            Self::Timestamp => "update shop.events set sent_at = now()",
            Self::Status => "update shop.events set status = 'sent', sent_at = now()",
            Self::Deleting => "delete from shop.events",
        }
    }
}

/// Commits events of five aggregates until it is dropped. Each is written under a savepoint, as ORMs do.
pub(super) async fn write_events(sql: Sql) -> Result<()> {
    for number in 0_u64.. {
        let (aggregate, seq) = (number % 5, number / 5 + 1);
        sql.batch_execute(&format!(
            "begin; savepoint s;
             with event as (insert into shop.events (aggregate_id, aggregate_seq) values ({aggregate}, {seq}) returning *)
             insert into shop.written select * from event;
             release s; commit"
        ))
        .await?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

pub(super) struct Poller {
    kind: Kind,
    sql: Sql,
    publisher: Publisher,
    exchange: String,
}

impl Poller {
    pub(super) async fn start(kind: Kind, scope: &Scope) -> Result<Self> {
        let (sql, publisher) = (scope.connect().await?, Publisher::open(&scope.amqp_url()).await?);
        Ok(Self { kind, sql, publisher, exchange: scope.name().to_owned() })
    }

    /// Sends and finishes one batch, and returns its size.
    pub(super) async fn poll(&mut self) -> Result<usize> {
        let ids = self.claim().await?;
        self.send(&ids).await?;
        self.sql.execute(&format!("{} where id = any ($1)", self.kind.finish()), &[&ids]).await?;
        self.sql.batch_execute("commit").await?;
        Ok(ids.len())
    }

    /// Polls until it is dropped, or until `stop` says so.
    pub(super) async fn poll_until(&mut self, stop: impl Fn() -> bool) -> Result<()> {
        while !stop() {
            if self.poll().await? < BATCH {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Claims a full batch, sends half of it, and disconnects. Returns the number of sent events.
    pub(super) async fn die_in_a_batch(mut self) -> Result<usize> {
        let mut ids = self.claim().await?;
        while ids.len() < BATCH {
            self.sql.batch_execute("rollback").await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
            ids = self.claim().await?;
        }
        self.send(&ids[..BATCH / 2]).await?;
        Ok(BATCH / 2)
    }

    /// Takes the oldest unfinished rows, and leaves a transaction open.
    async fn claim(&self) -> Result<Vec<i64>> {
        let unfinished = self.kind.unfinished();
        let select =
            format!("select id from shop.events where {unfinished} order by id limit {BATCH} for update");
        self.sql.batch_execute("begin").await?;
        let ids: Vec<i64> = self.sql.query(&select, &[]).await?.iter().map(|row| row.get(0)).collect();
        if self.kind == Kind::Status {
            self.sql
                .execute("update shop.events set status = 'claimed' where id = any ($1)", &[&ids])
                .await?;
            self.sql.batch_execute("commit; begin").await?;
        }
        Ok(ids)
    }

    async fn send(&mut self, ids: &[i64]) -> Result<()> {
        let message = |id: &i64| Message {
            properties: Properties { message_id: Some(id.to_string()), ..Properties::default() },
            headers: Vec::new(),
            body: b"{}".to_vec(),
        };
        self.publisher.publish(&self.exchange, "order.placed", ids.iter().map(message).collect()).await
    }
}

//! Reads commit LSNs from a second replication slot, independently of the relay.
//!
//! With polling, a trigger records the numbers of captured rows instead, and the highest number of each
//! transaction serves as its commit LSN.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use tokio_postgres::Client;
use tokio_postgres::types::PgLsn;

use super::poller::polled_slots;
use super::truth::Event;

const RECORD_NUMBERS: &str = "
    create schema oracle;
    create table oracle.numbers (seq bigint, xid xid8 default pg_current_xact_id());
    create function oracle.record() returns trigger language plpgsql security definer
        as 'begin insert into oracle.numbers values (new.seq); return null; end';
    create trigger oracle after insert on postrider.captured for each row execute function oracle.record()";

/// The commit record of one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The lower 32 bits of the transaction id.
    pub xid: u32,
    /// The start of the commit record. The transaction is acknowledged once the slot is past this LSN.
    pub commit_lsn: PgLsn,
    /// The end of the commit record, which is the position that the relay acknowledges.
    pub end_lsn: PgLsn,
}

/// The commits of all transactions with rows of the publication, in order.
#[derive(Clone, Debug, Default)]
pub struct Commits {
    by_lsn: BTreeMap<PgLsn, Commit>,
}

impl Commits {
    /// Creates the slot for [`Self::read`]. Call it after creating the publication and before the first
    /// event. The slot retains WAL until it is dropped.
    pub async fn watch(sql: &Client, slot: &str) -> Result<()> {
        if !polled_slots(sql).await?.is_empty() {
            return sql.batch_execute(RECORD_NUMBERS).await.context("create the oracle's trigger");
        }
        sql.execute("select pg_create_logical_replication_slot($1::text, 'pgoutput')", &[&slot])
            .await
            .with_context(|| format!("create the oracle's slot {slot}"))?;
        Ok(())
    }

    /// Reads every commit since [`Self::watch`] (pgoutput's message `C`: PostgreSQL manual, "Logical Replication
    /// Message Formats"). Empty transactions, which PostgreSQL 14 also sends, are left out.
    pub async fn read(sql: &Client, slot: &str, publication: &str) -> Result<Self> {
        if !polled_slots(sql).await?.is_empty() {
            let query = "select xid::xid::text::oid, '0/0'::pg_lsn + max(seq), '0/1'::pg_lsn + max(seq)
                           from oracle.numbers group by numbers.xid";
            let rows = sql.query(query, &[]).await.context("read the recorded numbers")?;
            return Ok(rows
                .iter()
                .map(|row| Commit { xid: row.get(0), commit_lsn: row.get(1), end_lsn: row.get(2) })
                .collect());
        }
        let rows = sql
            .query(
                "select xid::text, data
                   from (select xid, data, lag(get_byte(data, 0)) over (order by ordinality) as previous
                           from pg_logical_slot_peek_binary_changes($1::text, null, null,
                                'proto_version', '1', 'publication_names', $2::text) with ordinality) message
                  where get_byte(data, 0) = ascii('C') and previous <> ascii('B')",
                &[&slot, &publication],
            )
            .await
            .with_context(|| format!("read the oracle's slot {slot}"))?;
        rows.iter()
            .map(|row| commit(row.get::<_, &str>(0).parse().context("read a transaction id")?, row.get(1)))
            .collect()
    }

    /// The commit of the transaction that wrote `event`.
    pub fn of(&self, event: &Event) -> Option<Commit> {
        let xid = event.place?.xid;
        self.by_lsn.values().find(|commit| commit.xid == xid).copied()
    }

    /// The last commit before `lsn`.
    pub fn before(&self, lsn: PgLsn) -> Option<Commit> {
        self.by_lsn.range(..lsn).next_back().map(|(_, commit)| *commit)
    }

    /// The latest commit.
    pub fn last(&self) -> Option<Commit> {
        self.by_lsn.values().next_back().copied()
    }

    /// All commits in LSN order.
    pub fn iter(&self) -> impl Iterator<Item = &Commit> {
        self.by_lsn.values()
    }
}

impl FromIterator<Commit> for Commits {
    fn from_iter<I: IntoIterator<Item = Commit>>(commits: I) -> Self {
        Self { by_lsn: commits.into_iter().map(|commit| (commit.commit_lsn, commit)).collect() }
    }
}

fn commit(xid: u32, message: &[u8]) -> Result<Commit> {
    let lsn = |at: usize| message.get(at..at + 8).and_then(|bytes| bytes.try_into().ok());
    let (Some(commit_lsn), Some(end_lsn)) = (lsn(2), lsn(10)) else {
        bail!("read a commit message: only {} bytes", message.len());
    };
    let lsn = |bytes| PgLsn::from(u64::from_be_bytes(bytes));
    Ok(Commit { xid, commit_lsn: lsn(commit_lsn), end_lsn: lsn(end_lsn) })
}

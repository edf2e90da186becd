//! Proves that the catalog rows which determine the relay's messages are unchanged since a transaction began.
//!
//! The server can decode a streamed row with an outdated version of these rows. If there is only one version, that cannot
//! matter.
//!
//! The result equals that of protocol 1 for these reasons, none of which depends on an abort message:
//!
//! 1. Both protocols decode a row with the same function, `ReorderBufferProcessTXN`, from its WAL record and from
//!    catalog rows. Streaming can use an outdated version of those rows. That cannot matter while each has only one
//!    version.
//! 2. For the tables that are streamed, those rows are known: the publication, its members, the tables, their columns,
//!    and the columns' types and enum values. A change leaves its transaction's id in the `xmin` of one of them, or in
//!    an `xmax` while it is not visible. A detached partition would leave nothing.
//! 3. When a block begins, all its WAL has been written. The relay then reads those ids (`definitions.sql`), and passes
//!    nothing on until it has the answer.
//! 4. Each id must have ended before the transaction's first change. That holds below the slot's `catalog_xmin`, which
//!    `SnapBuildProcessRunningXacts` keeps behind the snapshot of every transaction that the slot has yet to pass. It
//!    also holds if the id had ended before the walsender started, and the transaction got its own id after that.
//! 5. At the commit, `pg_xact_status` says which savepoints were rolled back.
//!
//! One change can go unnoticed: another table that is in the publication only between two of these readings. A block
//! with its rows is refused. If the server omits them, only the indexes in that transaction's positions differ.
//!
//! The argument does not cover a small transaction that stays open while an enum value is renamed. It can get either
//! name, with both protocols.

use postrider_relay::Lsn;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::coverage::Coverage;
use crate::preflight::inspect::Inspection;
use crate::sql::target::RelayTarget;

/// Why streaming cannot be shown to be safe, so that the relay uses protocol 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// A streamed logical message does not name its savepoint, so nothing shows whether it was rolled back.
    #[error("outbox.message_prefix is set")]
    LogicalMessages,
    /// Tables join such a publication without a change to its rows.
    #[error("the publication is for all tables or for a schema")]
    OpenEnded,
    /// A partition that was detached leaves no row to examine.
    #[error("the table {0} is partitioned or is a partition")]
    Partitioned(String),
    /// The rows of another table count in the positions of events.
    #[error("the publication also has the table {0}")]
    OtherTable(String),
    /// The slot may still have events of that table.
    #[error("an outbox table has left the publication")]
    MissingTable,
    /// The text of its values depends on catalog rows that are not examined.
    #[error("an outbox column uses the type {0}")]
    ColumnType(String),
    /// The catalog could not be read.
    #[error("failed to {0}")]
    Unknown(String),
}

/// The objects whose definitions matter to one walsender.
pub(crate) struct Scope {
    target: RelayTarget,
    outboxes: Vec<u32>,
    /// When the walsender's server was started.
    pub(super) started: Option<String>,
}

impl Scope {
    /// Includes every table that can have events after `start`.
    pub(crate) fn new(admin: &Admin, target: &RelayTarget, coverage: Option<&Coverage>, start: Lsn) -> Self {
        let followed = coverage.into_iter().flat_map(Coverage::followed_tables);
        let current = followed.filter(|table| table.until.is_none_or(|until| until > start));
        Self {
            target: target.clone(),
            outboxes: current.map(|table| table.oid).collect(),
            started: admin.0.primary.as_ref().map(|primary| primary.started.clone()),
        }
    }

    /// Reads the definitions before a walsender starts, and fails if it must not stream.
    pub(super) async fn read_baseline(&self, admin: &Admin) -> Result<Definitions, Obstacle> {
        if self.outboxes.is_empty() {
            return Err(Obstacle::MissingTable);
        }
        let definitions = self.read(admin).await.map_err(|error| Obstacle::Unknown(error.to_string()))?;
        definitions.obstacle.clone().map_or(Ok(definitions), Err)
    }

    pub(super) async fn read(&self, admin: &Admin) -> Result<Definitions, Error> {
        let (what, statement) = ("read the definitions of the outbox", include_str!("definitions.sql"));
        let (slot, publication) = (self.target.slot(), self.target.publication());
        let parameters: [Parameter<'_>; 4] = [
            (&slot, Type::TEXT),
            (&publication, Type::TEXT),
            (&self.outboxes, Type::OID_ARRAY),
            (&self.started, Type::TEXT),
        ];
        let rows = admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?;
        let row = rows.first().ok_or_else(|| Error::outage(what, "the slot or its server is gone"))?;
        Ok(Definitions {
            obstacle: find_obstacle(row),
            tables: row.get("tables"),
            writers: row.get("writers"),
            finished_writers: row.get("finished_writers"),
            next_xid: row.get("next_xid"),
        })
    }
}

fn find_obstacle(row: &Row) -> Option<Obstacle> {
    let name = |column| row.get::<_, Option<String>>(column);
    let holds = |column| row.get::<_, bool>(column);
    let obstacles = [
        holds("is_open_ended").then_some(Obstacle::OpenEnded),
        name("partitioned_table").map(Obstacle::Partitioned),
        name("other_table").map(Obstacle::OtherTable),
        holds("lacks_table").then_some(Obstacle::MissingTable),
        name("other_type").map(Obstacle::ColumnType),
    ];
    obstacles.into_iter().flatten().next()
}

/// Returns what would keep a relay from streaming if it started now.
pub async fn streaming_obstacle(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Option<Obstacle> {
    let start = inspection.slot_position()?;
    Scope::new(admin, target, inspection.coverage.as_ref(), start).read_baseline(admin).await.err()
}

/// The state of the catalog rows at one moment. Transaction ids have 64 bits here.
#[derive(Default)]
pub(super) struct Definitions {
    pub(super) obstacle: Option<Obstacle>,
    /// The OIDs of the published tables.
    pub(super) tables: Vec<u32>,
    /// The transactions that have written one of the rows, or have begun to replace it. Those below the slot's `catalog_xmin`
    /// are left out, because they had ended before the first change of any transaction that the slot has yet to pass.
    writers: Vec<i64>,
    /// The writers that have ended.
    finished_writers: Vec<i64>,
    /// No transaction had this or a higher id yet.
    next_xid: i64,
}

impl Definitions {
    /// Whether every writer had ended before the transaction `xid` began, which it did before `self` was read.
    ///
    /// A lower id does not prove that. An earlier `baseline` does, if the writer had ended then and `xid` had not begun.
    pub(super) fn are_older_than(&self, xid: u32, baseline: &Self) -> bool {
        let age = (self.next_xid - i64::from(xid)).rem_euclid(1 << 32);
        let began_after_baseline = self.next_xid - age >= baseline.next_xid;
        self.writers.iter().all(|writer| began_after_baseline && baseline.finished_writers.contains(writer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_must_have_ended_before_the_transaction_began() {
        // The ids wrap around between the two readings, or before them.
        for base in [0, (1 << 32) - 105, 5 << 32] {
            let baseline = Definitions {
                finished_writers: vec![base + 50],
                next_xid: base + 100,
                ..Definitions::default()
            };
            for (writers, xid, expected) in [
                (vec![], 10, true),
                (vec![50], 100, true),
                (vec![50], 150, true),
                (vec![50], 99, false),
                (vec![50, 60], 150, false),
                (vec![150], 150, false),
            ] {
                let writers = writers.into_iter().map(|writer: i64| base + writer).collect();
                let current = Definitions { writers, next_xid: base + 200, ..Definitions::default() };
                let xid = u32::try_from((base + xid) % (1_i64 << 32)).expect("it has 32 bits");
                assert_eq!(
                    current.are_older_than(xid, &baseline),
                    expected,
                    "{xid} after {:?}",
                    current.writers
                );
            }
        }
    }
}

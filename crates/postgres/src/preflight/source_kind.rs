//! Which source a relay reads, and the positions of that source.

use postrider_relay::Lsn;
use serde::{Deserialize, Serialize};

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::socket::Endpoint;
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::own_tables::check_own_tables;
use crate::sql::quote::literal;
use crate::sql::schema::RELATION;
use crate::sql::target::RelayTarget;

/// Where a relay gets its events. It is recorded in `postrider.relay`, and only `init` changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// A logical replication slot.
    #[default]
    Wal,
    /// The table `postrider.captured`, which triggers fill. Positions are its sequence numbers, written as LSNs.
    Polling,
}

impl Source {
    /// Returns the term that messages use for a relay with this source.
    pub(crate) fn reader_name(self) -> &'static str {
        match self {
            Self::Wal => "slot",
            Self::Polling => "polling relay",
        }
    }

    /// An SQL expression for the acknowledged position of `slot`.
    pub fn confirmed_sql(self, slot: &str) -> String {
        let slot = literal(slot);
        match self {
            Self::Wal => {
                format!("(select confirmed_flush_lsn from pg_replication_slots where slot_name = {slot})")
            }
            Self::Polling => format!("(postrider.polling_position({slot})).confirmed"),
        }
    }

    /// An SQL expression for a position after all committed events of `slot`.
    pub(crate) fn end_sql(self, slot: &str) -> String {
        match self {
            Self::Wal => "pg_current_wal_insert_lsn()".to_owned(),
            Self::Polling => format!("(postrider.polling_position({})).next", literal(slot)),
        }
    }

    /// The error for an operation that expected the other source and found this one.
    pub(crate) fn unexpected(self, slot: &str) -> Error {
        let what = match self {
            Self::Wal => format!("the relay {slot} no longer polls"),
            Self::Polling => format!("the relay {slot} polls and uses no replication slot"),
        };
        let why = "this operation needs the other source; postrider init --source switches between them";
        FatalProblem::new(Reason::SlotKind, what, why).into()
    }
}

/// Reads the recorded source. It is the WAL if nothing is recorded. Fails if the tables of polling are unusable.
pub async fn source(admin: &Admin, slot: &str) -> Result<Source, Error> {
    let source = source_for(admin, Operation::Relay, slot).await?;
    if source == Source::Polling {
        check_own_tables(admin).await?;
    }
    Ok(source)
}

/// Like [`source()`]. `operation` decides which grant a privilege error suggests.
pub async fn source_for(admin: &Admin, operation: Operation, slot: &str) -> Result<Source, Error> {
    if !has_polling_schema(admin).await? || !has_own_table(admin, "relay").await? {
        return Ok(Source::Wal);
    }
    let statement = include_str!("source_kind/polls.sql");
    let polls = admin.exists("read the relay's source", operation, statement, &[slot]).await?;
    Ok(if polls { Source::Polling } else { Source::Wal })
}

/// Whether the database has polling triggers for `slot`. A schema-only dump has them without recording a source.
pub async fn has_polling_triggers(admin: &Admin, slot: &str) -> Result<bool, Error> {
    let statement = "select from postrider.capture_triggers($1)";
    Ok(has_polling_schema(admin).await?
        && admin.exists("look for triggers", Operation::Relay, statement, &[slot]).await?)
}

/// Whether the polling functions are installed, even if a table has been dropped. This needs no privilege.
pub async fn has_polling_schema(admin: &Admin) -> Result<bool, Error> {
    let statement = "select from pg_proc p join pg_namespace n on n.oid = p.pronamespace
        where n.nspname = 'postrider' and p.proname = 'capture_triggers'";
    admin.exists("read the relay's source", Operation::Relay, statement, &[]).await
}

/// Whether the schema `postrider` has the table `name`. This reads only the catalog, so it needs no privilege.
pub async fn has_own_table(admin: &Admin, name: &str) -> Result<bool, Error> {
    admin.exists("read the relay's source", Operation::Relay, RELATION, &[name]).await
}

/// Fails unless `expected` is the recorded source and `admin` can read it.
pub async fn require_source(admin: &Admin, slot: &str, expected: Source) -> Result<(), Error> {
    match source(admin, slot).await? {
        found if found != expected => Err(found.unexpected(slot)),
        Source::Wal => require_direct_connection(admin).await,
        Source::Polling => Ok(()),
    }
}

/// Fails if the connection goes through a pooler, which cannot stream a slot.
pub async fn require_direct_connection(admin: &Admin) -> Result<(), Error> {
    let what = format!("connect to {} as {}", admin.endpoint(), admin.0.server.user);
    if admin.0.server.pooler_detected() {
        return Err(sqlstate::pooler(&what).into());
    }
    if is_behind_pgpool(admin).await? {
        return Err(sqlstate::named_pooler(&what, "Pgpool-II").into());
    }
    Ok(())
}

/// Pgpool-II accepts a replication connection, but then passes nothing on and keeps the slot occupied. It shows
/// itself only by answering a command that PostgreSQL logs as an error. That command is therefore sent once per
/// process, and only if the server has another address than the one that was dialed.
async fn is_behind_pgpool(admin: &Admin) -> Result<bool, Error> {
    const WHAT: &str = "look for Pgpool-II";
    let (known, client) = (&admin.0.server.is_pgpool, &admin.0.client);
    if known.get().is_some() || client.is_in_transaction() {
        return Ok(known.get() == Some(&true));
    }
    let (address, port) = match &admin.0.endpoint {
        Endpoint::Tcp { address, .. } => (address.ip().to_string(), address.port()),
        Endpoint::Unix { port, .. } => (String::new(), *port),
    };
    let is_direct =
        "select where coalesce(host(inet_server_addr()), '') = $1 and current_setting('port') = $2";
    let is_pgpool = !admin.exists(WHAT, Operation::Relay, is_direct, &[&address, &port.to_string()]).await?
        && {
            let show = client.raw.batch_execute("show pool_version /* Postrider looks for Pgpool-II */");
            admin.with_timeout(WHAT, Operation::Relay, QUERY_TIMEOUT, show).await.is_ok()
        };
    Ok(*known.get_or_init(|| is_pgpool))
}

/// The acknowledged position, or `None` if the slot does not exist.
pub async fn confirmed(admin: &Admin, target: &RelayTarget) -> Result<Option<Lsn>, Error> {
    position(admin, &source(admin, target.slot()).await?.confirmed_sql(target.slot())).await
}

/// A position that the relay reaches once it has delivered or quarantined all events committed so far.
pub async fn source_end(admin: &Admin, slot: &str) -> Result<Lsn, Error> {
    end_of(admin, source_for(admin, Operation::Operate, slot).await?, slot).await
}

/// A text that is equal for two connections only if their positions in `source` mean the same. A copy of the server has
/// another start time.
pub async fn source_identity(admin: &Admin, source: Source) -> Result<String, Error> {
    let statement = "select concat_ws('/', (select system_identifier from pg_control_system()), oid,
        extract(epoch from pg_postmaster_start_time())) from pg_database where datname = current_database()";
    let rows = admin.query("identify the database", Operation::Relay, statement, &[]).await?;
    Ok(format!("{}/{source:?}", rows[0].get::<_, &str>(0)))
}

/// The current WAL insert position.
pub async fn wal_end(admin: &Admin) -> Result<Lsn, Error> {
    end_of(admin, Source::Wal, "").await
}

/// The last position that `source` has for the relay `slot`.
pub async fn end_of(admin: &Admin, source: Source, slot: &str) -> Result<Lsn, Error> {
    let end = position(admin, &source.end_sql(slot)).await?;
    end.ok_or_else(|| Error::Outage("read the last position: no result".into()))
}

/// Evaluates an SQL expression of type `pg_lsn`.
pub async fn position(admin: &Admin, expression: &str) -> Result<Option<Lsn>, Error> {
    let rows = admin
        .query("read a position", Operation::Operate, &format!("select {expression}::text"), &[])
        .await?;
    Ok(rows.first().and_then(|row| row.get::<_, Option<&str>>(0)?.parse().ok()))
}

//! Switches a relay between the WAL and polling.
//!
//! In a switch, one transaction locks the tables, waits until the old source has delivered everything, and then changes the
//! triggers, the publication and the record together. No event is in flight at that moment, so none can be lost or
//! overtaken. Positions keep rising in both directions, because an event takes one number but many bytes of WAL.

use std::time::{Duration, Instant};

use postrider_relay::Lsn;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::apply::{install_schema, run_step};
use super::component::Component;
use super::guard;
use super::locks::pausing_writers;
use super::own_poller::has_run;
use super::polling::{init_command, lock_relay_row, start_polling};
use super::slot::slot_drop;
use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::checks::{INIT_WAL, add_table};
use crate::preflight::coverage::Mode;
use crate::preflight::identity::Identity;
use crate::preflight::inspect::Inspection;
use crate::preflight::lost_discards::execute_lost_discards;
use crate::preflight::source_kind::Source;
use crate::source::backfill::Backfill;
use crate::source::backfill::selection::DeliveredBefore;
use crate::source::wal::create_slot::SlotOptions;
use crate::source::wal::progress::Progress;
use crate::sql::quote::{comma_list, double_quoted, literal, quoted};
use crate::sql::target::RelayTarget;
use crate::{preflight, source};

const SWITCH: &str = "switch the source";
/// How long writers are paused while the relay catches up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a running relay may take to notice the switch and leave its slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// Autovacuum yields one table or partition per `deadlock_timeout`. Each wait ends at `lock_timeout`.
const TABLE_LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);

/// Returns a row if slot $1 has no insert for publication $2. It consumes nothing.
const NOTHING_TO_DECODE: &str = "
select from pg_logical_slot_peek_binary_changes($1, null, 100000, 'proto_version', '1', 'publication_names', $2)
having count(*) < 100000 and bool_or(get_byte(data, 0) = ascii('I')) is not true";

/// Switches a relay that reads the WAL to polling. With `is_slot_lost`, the rows that the slot has missed are copied.
pub async fn switch_to_polling(
    admin: &Admin,
    target: &RelayTarget,
    is_slot_lost: bool,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    let inspection = &install_schema(
        admin,
        Component::Relay(target, Source::Polling),
        target,
        init_command(None),
        on_progress,
    )
    .await?;
    inspection.check_backfill_done(target)?;
    check_all_tables_are_configured(admin, target, inspection).await?;
    check_no_generated_column(admin, target, inspection).await?;
    // The slot may have been replaced since the caller looked.
    let missed = &if is_slot_lost && inspection.check_slot(target).is_err() {
        let delivered = Some(DeliveredBefore::of(inspection, Duration::MAX));
        Some(Backfill { columns: target.mapping.clone(), delivered })
    } else {
        inspection.check(target).and_then(|()| inspection.check_no_gap(target))?;
        // A slot that skips its pending events would look as if it had none.
        source::require_no_repair(admin, target).await?;
        let proof = Box::pin(source::prove_slot(admin, target, inspection, None)).await?;
        if Box::pin(source::record_skipped_events(admin, target, inspection, &proof)).await?.is_some() {
            preflight::inspect(admin, target).await?.check_no_gap(target)?;
        }
        None
    };
    let observer = &admin.second_connection().await?;
    pausing_writers(admin, || async move {
        lock_tables(admin, target, "exclusive").await?;
        require_source_unchanged(admin, target, Source::Wal).await?;
        let end = if admin.0.logical { preflight::wal_end(admin).await? } else { Lsn(0) };
        if missed.is_none() {
            wait_until_delivered(observer, target, Source::Wal, end).await?;
        }
        lock_relay_row(admin, target).await?;
        let mut selection = None;
        match missed {
            Some(backfill) => {
                execute_lost_discards(admin, target.slot()).await?;
                selection = Some(source::select_rows(admin, target, backfill).await?);
            }
            None => preflight::inspect(admin, target).await?.check_no_gap(target)?,
        }
        unpublish(admin, target).await?;
        let history = SavedHistory::read(admin, target.slot(), Source::Wal).await?;
        let forget = include_str!("switch/delete_record.sql");
        admin.execute(SWITCH, Operation::Relay, forget, target.slot()).await?;
        run_step(admin, &start_polling(target, end)).await?;
        history.write(admin, target.slot()).await?;
        if let Some(selection) = selection {
            source::capture_rows(admin, target, &selection).await?;
        }
        Ok(())
    })
    .await?;
    on_progress(start_polling(target, Lsn(0)).progress());
    drop_unused_slot(admin, target).await?;
    preflight::check_polling(admin, target, false).await.map(drop)
}

/// Switches a polling relay to the WAL. If that fails, the relay continues to poll and the new slot is dropped.
pub async fn switch_to_wal(
    admin: &Admin,
    target: &RelayTarget,
    options: SlotOptions,
    on_progress: &mut (dyn FnMut(Progress) + Send),
) -> Result<(), Error> {
    preflight::require_direct_connection(admin).await?;
    // A concurrent switch would take this one's new slot for a leftover. The lock ends with the connection.
    let observer = admin.second_connection().await?;
    source::lock_recovery(&observer, target.slot()).await?;
    preflight::require_source(admin, target.slot(), Source::Polling).await?;
    let inspection =
        install_schema(admin, Component::Relay(target, Source::Polling), target, INIT_WAL, &mut |_| {})
            .await?;
    inspection.check_wal_level()?;
    check_all_tables_are_configured(admin, target, &inspection).await?;
    check_running_relay_can_stream(admin, target, &inspection).await?;
    inspection.check(target).and_then(|()| inspection.check_no_gap(target))?;

    drop_unused_slot(admin, target).await?;
    let catalog = preflight::inspect_catalog(admin, target).await?;
    if catalog.slot.is_some() {
        catalog.check_slot(target)?;
    }
    if catalog.publication.is_none() {
        let name = quoted(target.publication());
        let create =
            format!("create publication {name} with (publish = 'insert', publish_via_partition_root = true)");
        admin.batch(SWITCH, Operation::Create, &create).await?;
    }
    source::create_slot(admin, target, options, on_progress).await?;
    let result = pausing_writers(admin, || switch_to_slot(admin, target, &observer)).await;
    if result.is_err() {
        // Use the same connection: if a commit of unknown outcome is still running, this must wait for it.
        drop_unused_slot(admin, target).await?;
    }
    result
}

async fn switch_to_slot(admin: &Admin, target: &RelayTarget, observer: &Admin) -> Result<(), Error> {
    let slot = target.slot();
    lock_tables(admin, target, "access exclusive").await?;
    require_source_unchanged(admin, target, Source::Polling).await?;
    let end = preflight::end_of(admin, Source::Polling, slot).await?;
    wait_until_delivered(observer, target, Source::Polling, end).await?;
    lock_relay_row(admin, target).await?;

    preflight::inspect(admin, target).await?.check_no_gap(target)?;
    // If the publication already had the tables, the slot holds events that polling has delivered.
    let advance = "select pg_replication_slot_advance($1, pg_current_wal_lsn())";
    observer.execute(SWITCH, Operation::Replicate, advance, slot).await?;
    let history = SavedHistory::read(admin, slot, Source::Polling).await?;
    let guards = guard::working(admin, target).await?;
    admin.execute(SWITCH, Operation::Create, "select postrider.stop_polling($1)", slot).await?;
    // That has dropped the guards too, which the application must not notice.
    for step in &guards {
        run_step(admin, step).await?;
    }
    let all = target.with_tables(target.tables_with_command());
    for (table, facts) in all.tables().iter().zip(preflight::inspect_catalog(admin, &all).await?.tables) {
        if !facts.covered {
            admin.batch(SWITCH, Operation::Create, &add_table(target, table)).await?;
        }
    }
    preflight::record_slot(admin, Operation::Relay, target).await?;
    history.write(admin, slot).await?;
    preflight::coverage(admin, target, Mode::Record).await?;
    source::note_creation(admin, slot).await?;
    Ok(preflight::inspect(admin, target).await?.check(target)?)
}

/// The values that a switch copies from the relay's old record to its new one.
struct SavedHistory {
    /// The ranges of rows that were not sent, as JSON. `postrider find` reads them.
    skipped: Option<String>,
    /// Whether the relay has run. If it has not, `init --existing publish` may discard its pending events.
    has_run: bool,
    identity: Identity,
}

impl SavedHistory {
    async fn read(admin: &Admin, slot: &str, source: Source) -> Result<Self, Error> {
        let rows =
            admin.query(SWITCH, Operation::Relay, include_str!("switch/read_skipped.sql"), &[slot]).await?;
        let skipped = rows.first().and_then(|row| row.get("skipped"));
        let identity = Identity::read(admin, slot).await?;
        Ok(Self { skipped, identity, has_run: has_run(admin, slot, source).await? })
    }

    async fn write(&self, admin: &Admin, slot: &str) -> Result<(), Error> {
        self.identity.restore(admin, slot).await?;
        let statement = include_str!("switch/write_history.sql");
        let parameters: [Parameter<'_>; 3] =
            [(&slot, Type::TEXT), (&self.skipped, Type::TEXT), (&self.has_run, Type::BOOL)];
        admin.query_within(SWITCH, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await.map(drop)
    }
}

async fn lock_tables(admin: &Admin, target: &RelayTarget, mode: &str) -> Result<(), Error> {
    let tables = comma_list(target.tables_with_command());
    let lock = format!(
        "select postrider.displace_autovacuum(array[{}, 'postrider.captured', 'postrider.staged']::regclass[]);
         lock table {tables} in {mode} mode",
        comma_list(target.tables_with_command().iter().map(|table| literal(&table.to_string())))
    );
    admin
        .with_timeout(
            "lock the outbox",
            Operation::Create,
            TABLE_LOCK_TIMEOUT,
            admin.0.client.batch_execute(&lock),
        )
        .await
}

/// Fails if a concurrent command has already switched the relay.
async fn require_source_unchanged(
    admin: &Admin,
    target: &RelayTarget,
    expected: Source,
) -> Result<(), Error> {
    let found = preflight::source(admin, target.slot()).await?;
    if found == expected { Ok(()) } else { Err(found.unexpected(target.slot())) }
}

/// Waits until no event below `end` is pending. Call it outside the transaction that holds the locks.
async fn wait_until_delivered(
    admin: &Admin,
    target: &RelayTarget,
    source: Source,
    end: Lsn,
) -> Result<(), Error> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    // A commit record makes the server flush the WAL up to `end`.
    admin.query(SWITCH, Operation::Relay, "select pg_current_xact_id()", &[]).await?;
    while Instant::now() < deadline {
        if preflight::position(admin, &source.confirmed_sql(target.slot())).await? >= Some(end)
            || (source == Source::Wal && is_idle_slot_empty(admin, target, end).await?)
        {
            return Ok(());
        }
        sleep(POLL).await;
    }
    let what = format!(
        "the relay {} did not deliver all events within {} s",
        target.slot(),
        CATCH_UP_TIMEOUT.as_secs()
    );
    let why = "the source was not switched, because new events could overtake the pending ones; start the relay, \
        wait until it has caught up, and try again";
    Err(FatalProblem::new(Reason::ExistingRows, what, why).fix("postrider status").into())
}

/// Whether no relay reads the slot and it has no event below `end`.
async fn is_idle_slot_empty(admin: &Admin, target: &RelayTarget, end: Lsn) -> Result<bool, Error> {
    let idle = "select from pg_replication_slots where slot_name = $1 and not active and pg_current_wal_flush_lsn() >= $2::pg_lsn";
    if !admin.exists(SWITCH, Operation::Relay, idle, &[target.slot(), &end.to_string()]).await? {
        return Ok(false);
    }
    let publication = double_quoted(target.publication());
    match admin.exists(SWITCH, Operation::Replicate, NOTHING_TO_DECODE, &[target.slot(), &publication]).await
    {
        Err(Error::Standby { .. }) => Ok(false),
        result => result,
    }
}

/// Removes the tables from the publication, so that the slot does not repeat the first polled events. A
/// publication that is shared is not changed.
async fn unpublish(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let statement = include_str!("switch/unshared_tables.sql");
    let rows =
        admin.query(SWITCH, Operation::Relay, statement, &[target.slot(), target.publication()]).await?;
    let tables: Vec<&str> = rows.iter().map(|row| row.get("name")).collect();
    let ours = target.tables_with_command();
    if tables.is_empty() || !tables.iter().all(|name| name.parse().is_ok_and(|name| ours.contains(&name))) {
        return Ok(());
    }
    let drop = format!(
        "alter publication {} drop table only {}",
        quoted(target.publication()),
        tables.join(", only ")
    );
    admin.batch(SWITCH, Operation::Create, &drop).await
}

/// Drops the slot of a polling relay, if this database has one.
async fn drop_unused_slot(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let inspection = preflight::inspect(admin, target).await?;
        let Some(Err(mut problem)) = inspection.poller().map(|poller| poller.check_no_slot(target)) else {
            return Ok(());
        };
        match slot_drop(admin, target.slot()).await {
            Ok(_) => return Ok(()),
            Err(Error::Standby { .. }) if Instant::now() < deadline => sleep(5 * POLL).await,
            Err(error) => {
                problem.why = format!("it retains WAL until you drop it; failed to {error}");
                return Err(problem.into());
            }
        }
    }
}

/// Fails if the relay reads a table that `target` omits, because the new source would not include it. The new record would
/// not have a table's growing gap either.
async fn check_all_tables_are_configured(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    preflight::tables::check_all_are_read(inspection, target)?;
    let statement = include_str!("switch/unlisted_tables.sql");
    let tables: Vec<String> = target.tables().iter().map(ToString::to_string).collect();
    let parameters: [Parameter<'_>; 2] = [(&target.slot(), Type::TEXT), (&tables, Type::TEXT_ARRAY)];
    let rows = admin.query_within(SWITCH, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?;
    let Some(table) = rows.first().map(|row| row.get::<_, &str>("name")) else { return Ok(()) };
    let what =
        format!("the relay {} reads the table {table}, which outbox.table does not list", target.slot());
    let why = "the source was not switched; run this command with the relay's configuration";
    Err(FatalProblem::new(Reason::NoTable, what, why).into())
}

/// Fails if the active relay would have to stop after the switch.
async fn check_running_relay_can_stream(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    let statement = include_str!("switch/cannot_stream.sql");
    let rows = admin.query(SWITCH, Operation::Poll, statement, &[target.slot()]).await?;
    let why = "it could not read the WAL, so the source was not switched";
    match rows.first().map(|row| row.get::<_, Option<&str>>("role")) {
        Some(None) => {
            let fix = "restart the relay with the server itself in postgres.url";
            let what = "the running relay connects through a pooler";
            Err(FatalProblem::new(Reason::Pooler, what, why).fix(fix).into())
        }
        // Managed servers grant replication in ways that the catalog does not show.
        Some(Some(role)) if inspection.provider.is_none() => {
            let what = format!("the running relay's role {role} may not replicate");
            let fix = format!("alter role {} replication", quoted(role));
            Err(FatalProblem::new(Reason::Rights, what, why).fix(fix).into())
        }
        _ => Ok(()),
    }
}

/// A PostgreSQL 18 publication can send generated columns, but polling does not.
async fn check_no_generated_column(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
) -> Result<(), Error> {
    for (outbox, table) in
        source::outboxes(admin, target, &target.mapping).await?.iter().zip(&inspection.tables)
    {
        let mut required = target.columns.iter().filter(|name| table.columns.contains(name));
        if let Some(name) = required.find(|name| outbox.find_column(name).is_none()) {
            let what = format!("the column {name:?} of the table {} is generated", outbox.name);
            let why = "polling does not send generated columns; make it an ordinary column first";
            return Err(FatalProblem::new(Reason::MissingColumn, what, why).into());
        }
    }
    Ok(())
}

//! The check of the slot neither stops a healthy slot nor leaves anything behind, and `doctor` agrees with the relay.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Result, ensure};
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;
use super::missing_snapshot::{
    DECODER_WAITS, DENY_PEEK, advance_during_a_transaction, promote_during_a_transaction,
};

/// Takes all replication slots that are free.
const FILL_SLOTS: &str = "select pg_create_physical_replication_slot('filler' || n)
    from generate_series(1, current_setting('max_replication_slots')::int - (select count(*) from pg_replication_slots)) n";

/// Makes the decoder read `pg_enum` for an event, so that a lock on that catalog stops it there.
const ADD_ENUM: &str =
    "create type mood as enum ('ok'); alter table postrider.outbox add mood mood default 'ok'";

/// Makes every peek that reads up to a position stall at `stall_at` for longer than its time limit, as a batch job's WAL would.
async fn slow_down_peeks(cluster: &Cluster, stall_at: &str) -> Result<()> {
    let statements = format!(
        "alter function pg_logical_slot_peek_binary_changes rename to original_peek;
         create function pg_catalog.pg_logical_slot_peek_binary_changes(slot name, upto pg_lsn, changes int, variadic options text[])
         returns setof bytea language plpgsql as $$ begin
           if upto between '{stall_at}' and pg_current_wal_insert_lsn() + 1 then
             perform original_peek(slot, '{stall_at}', changes, variadic options);
             perform pg_sleep(3.2);
           end if;
           return query select data from original_peek(slot, upto, changes, variadic options);
         end $$"
    );
    cluster.execute(&statements).await
}

fn delete_snapshots(cluster: &Cluster) -> Result<()> {
    for file in fs::read_dir(cluster.nodes[0].data_folder().join("pg_logical/snapshots"))? {
        fs::remove_file(file?.path())?;
    }
    Ok(())
}

async fn expect_doctor_to_fail(cluster: &Cluster, text: &str) -> Result<()> {
    let output = cluster.program().output(&["doctor"]).await?;
    let is_reported = |line: &str| line.starts_with("error") && line.contains("PR-035");
    ensure!(output.code == Some(1) && output.stdout.lines().any(is_reported), "{output}");
    cluster.expect_finding("PR-035", text).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_check_is_completed_and_a_new_slot_needs_none() -> Result<()> {
    const SLOW: &str = "checking the snapshot of the slot";
    let cluster = Cluster::single("slow_check", PostgresOptions::default()).await?;
    let (admin, first, second) = (cluster.admin(), cluster.sql(0).await?, cluster.sql(0).await?);
    admin.expect(&["slot", "drop", "--yes"]).await?;
    admin.expect(&["slot", "forget", "--yes"]).await?;

    // The table's lock is the slot's first WAL record, so a peek at that record gets no notice about the snapshot.
    first.batch_execute("begin; create temporary table scratch ()").await?;
    let overlap = async {
        cluster.wait_until(0, DECODER_WAITS).await?;
        second.batch_execute("begin; select pg_current_xact_id()").await?;
        let stall_at: String =
            second.query_one("select pg_current_wal_insert_lsn()::text", &[]).await?.get(0);
        first.batch_execute("commit").await?;
        cluster.wait_until(0, DECODER_WAITS).await?;
        second.batch_execute("commit").await?;
        Ok(stall_at)
    };
    let (_, stall_at) = tokio::try_join!(admin.expect(&["init"]), overlap)?;
    slow_down_peeks(&cluster, &stall_at).await?;

    // A slot that was created by hand or by an earlier release has no note about its creation.
    let note = cluster.env.text("select (coverage -> 'created')::text from postrider.relay").await?;
    cluster.execute("update postrider.relay set coverage = coverage - 'created'").await?;
    let checked = admin.output(&["recover", "--dry-run"]).await?;
    ensure!(checked.stdout.contains("is healthy") && checked.stderr.contains(SLOW), "{checked}");

    cluster.execute(&format!("update postrider.relay set coverage['created'] = '{note}'")).await?;
    let relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    let log = relay.log_text();
    ensure!(!log.contains(SLOW) && !log.contains("without proof"), "{log}");
    cluster.verify(0.into()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_only_look_leave_no_spill_files() -> Result<()> {
    let cluster = Cluster::single("spill_files", PostgresOptions::default()).await?;
    cluster.set(0, "logical_decoding_work_mem", "64kB")?;
    cluster.execute(ADD_ENUM).await?;
    let (batch, migration) = (cluster.sql(0).await?, cluster.sql(0).await?);
    batch.batch_execute("begin; create table bulk as select generate_series(1, 5000)").await?;
    cluster.write().await?;
    // The decoder's wait at the first event ends with an error, as a peek that takes too long does.
    migration.batch_execute("begin; lock table pg_enum").await?;

    let folder = cluster.nodes[0].data_folder().join("pg_replslot").join(cluster.env.name());
    for command in ["recover", "doctor"] {
        cluster.execute("select pg_stat_reset_replication_slot(null)").await?;
        cluster.admin().expect(&[command]).await?;
        cluster.wait_until(0, "select spill_count > 0 from pg_stat_replication_slots").await?;
        let files = fs::read_dir(&folder)?.map(|file| Ok(file?.file_name()));
        assert_eq!(files.collect::<Result<Vec<_>>>()?, ["state"], "{command}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_fails_while_a_relay_would_wait_for_the_snapshot() -> Result<()> {
    let cluster = promote_during_a_transaction("doctor_waits").await?;
    expect_doctor_to_fail(&cluster, "open transactions").await?;

    cluster.execute("commit prepared 'open'").await?;
    cluster.execute(DENY_PEEK).await?;
    cluster.execute(FILL_SLOTS).await?;
    expect_doctor_to_fail(&cluster, "free replication slot").await?;

    cluster.execute("select pg_drop_replication_slot('filler1')").await?;
    cluster.program().expect(&["doctor"]).await?;
    cluster.start_relay().await?.wait_log("recorded a gap", LIMIT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_internal_error_that_passes_loses_no_event() -> Result<()> {
    let mut cluster = Cluster::single("passing_error", PostgresOptions::default()).await?;
    cluster.env.set("postgres.streaming", "false");
    cluster.set(0, "logical_decoding_work_mem", "64kB")?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    relay.terminate(LIMIT).await?;
    cluster.execute(ADD_ENUM).await?;
    cluster.execute("create table bulk as select generate_series(1, 5000)").await?;
    cluster.write().await?;
    cluster.execute("delete from postrider.outbox").await?;

    // A loop of links keeps the server from writing a spill file. It reports that as XX000, like a full quota.
    let data = cluster.nodes[0].data_folder();
    let (folder, aside) = (data.join("pg_replslot").join(cluster.env.name()), data.join("aside"));
    fs::rename(&folder, &aside)?;
    symlink(&folder, &folder)?;
    let mut relay = cluster.program().run()?;
    let warning = relay.wait_log("as a last resort", LIMIT).await?;
    relay.wait_log_after(relay.log().len(), "as a last resort", LIMIT).await?;
    ensure!(warning.contains("pg_replslot") && warning.contains("rows were deleted"), "{warning}");
    // The relay is not ready even while it has a session, here with a walsender that has yet to reach the fault.
    let migration = cluster.sql(0).await?;
    migration.batch_execute("begin; lock table pg_enum").await?;
    fs::remove_file(&folder)?;
    fs::rename(&aside, &folder)?;
    cluster.wait_until(0, "select bool_or(not granted) from pg_locks").await?;
    let readiness = relay.get("/readyz").await?;
    ensure!(readiness.status == 503 && readiness.body.contains("postgres"), "{}", readiness.body);
    migration.batch_execute("commit").await?;
    relay.wait_ready(LIMIT).await?;
    cluster.deliver(&relay).await?;
    cluster.verify(0.into()).await.map(drop)
}

/// Returns a cluster whose slot has no record and lacks its snapshot.
async fn with_unrecorded_slot(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::single(name, PostgresOptions::default()).await?;
    let mut relay = advance_during_a_transaction(&mut cluster).await?;
    cluster.kill_relay(&mut relay).await?;
    delete_snapshots(&cluster)?;
    cluster.write().await?;
    cluster.execute("commit prepared 'open'").await?;
    cluster.execute("delete from postrider.acknowledgement; delete from postrider.relay").await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_init_takes_over_is_checked() -> Result<()> {
    let cluster = with_unrecorded_slot("taken_over").await?;
    cluster.admin().expect(&["init", "--existing", "skip"]).await?;
    cluster.program().run()?.wait_log("lacks its snapshot: recorded a gap", LIMIT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_the_printed_sql_records_is_checked() -> Result<()> {
    let cluster = with_unrecorded_slot("printed_record").await?;
    let printed = cluster.admin().output(&["init", "--existing", "skip", "--dry-run"]).await?;
    cluster.execute(&printed.stdout).await?;
    cluster.program().run()?.wait_log("lacks its snapshot: recorded a gap", LIMIT).await.map(drop)
}

mod extended {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_check_does_not_wait_for_a_paused_standby() -> Result<()> {
        let mut cluster = Cluster::with_standby("paused_standby", PostgresOptions::version(18)?).await?;
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        let mut relay = advance_during_a_transaction(&mut cluster).await?;
        cluster.kill_relay(&mut relay).await?;
        delete_snapshots(&cluster)?;
        let receiver = cluster.sql(1).await?.query_one("select pid from pg_stat_wal_receiver", &[]).await?;
        let receiver = Pid::from_raw(receiver.get(0));
        kill(receiver, Signal::SIGSTOP)?;
        cluster.write().await?;
        let found = cluster.expect_finding("PR-035", "open transactions").await;
        kill(receiver, Signal::SIGCONT)?;
        found
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_check_does_not_wait_for_a_paused_standby_without_a_free_slot() -> Result<()> {
        let cluster = Cluster::with_standby("paused_full", PostgresOptions::version(18)?).await?;
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        let (name, open) = (cluster.env.name(), cluster.sql(0).await?);
        let receiver = cluster.sql(1).await?.query_one("select pid from pg_stat_wal_receiver", &[]).await?;
        let receiver = Pid::from_raw(receiver.get(0));
        kill(receiver, Signal::SIGSTOP)?;
        let found = async {
            // A slot that was created during a transaction must be read up to its position, which the standby lacks.
            let forget = "delete from postrider.acknowledgement; delete from postrider.relay";
            cluster.execute(&format!("select pg_drop_replication_slot('{name}'); {forget}")).await?;
            open.batch_execute("begin; select pg_current_xact_id()").await?;
            let create =
                format!("select pg_create_logical_replication_slot('{name}', 'pgoutput', failover => true)");
            let commit = async {
                cluster.wait_until(0, "select bool_or(not granted) from pg_locks").await?;
                Ok(open.batch_execute("commit").await?)
            };
            tokio::try_join!(cluster.execute(&create), commit)?;
            cluster.admin().expect(&["slot", "create"]).await?;
            cluster.execute(FILL_SLOTS).await?;
            expect_doctor_to_fail(&cluster, "does not answer").await
        };
        let found = found.await;
        kill(receiver, Signal::SIGCONT)?;
        found
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_primary_that_is_promoted_again_needs_no_free_slot() -> Result<()> {
        let mut cluster = Cluster::with_standby("no_free_slot", PostgresOptions::version(18)?).await?;
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        cluster.execute(FILL_SLOTS).await?;
        let relay = cluster.start_relay().await?;
        cluster.deliver(&relay).await?;
        // This saves the position of the standby's slot, which the crash would otherwise move back.
        cluster.execute("checkpoint").await?;

        cluster.nodes[1].stop(Stop::Fast).await?;
        cluster.nodes[0].stop(Stop::Immediate).await?;
        cluster.nodes[0].write("data/standby.signal", "")?;
        cluster.nodes[0].start_again().await?;
        cluster.promote(0).await?;
        relay.wait_log("its slot skips no event", LIMIT).await?;
        cluster.nodes[1].start_again().await?;
        cluster.deliver(&relay).await?;
        cluster.verify(0.into()).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_that_has_inherited_the_synced_flag_is_not_proven() -> Result<()> {
        let mut cluster = Cluster::with_standby("inherited_flag", PostgresOptions::version(18)?).await?;
        cluster.execute(DENY_PEEK).await?;
        let relay = cluster.start_relay().await?;
        cluster.synchronize_slot(1, &relay).await?;
        cluster.fail_over(1, Stop::Fast).await?;
        relay.wait_log("its slot skips no event", LIMIT).await?;

        cluster.start_as_standby(0).await?;
        let drop_slot = format!("select pg_drop_replication_slot('{}')", cluster.env.name());
        cluster.sql(0).await?.batch_execute(&drop_slot).await?;
        cluster.deliver(&relay).await?;
        cluster.copy_slot(0).await?;
        cluster.fail_over(0, Stop::Fast).await?;
        cluster.wait_until(0, "select synced from pg_replication_slots where slot_type = 'logical'").await?;
        relay.wait_log("its snapshot could not be checked", LIMIT).await?;
        relay.wait_log("recovering automatically", LIMIT).await?;
        cluster.deliver(&relay).await?;
        cluster.verify_recovered().await.map(drop)
    }
}

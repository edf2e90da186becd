//! Pruning deletes old outbox rows only after they have been delivered.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use testenv::consumer::{Consumer, Delivery};
use testenv::relay::Program;
use testenv::writer::Load;
use testenv::{Postgres, PostgresOptions, Scope, eventually};
use tokio_postgres::error::SqlState;

use crate::support::{LIMIT, MARKER, RelayProcess, TestEnv, expect};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql/outbox_partitioned.sql");
const PRUNE: &str = "prune --older-than 7d --yes";

impl TestEnv {
    /// Writes an event as if at the time `occurred_at`, which is an SQL expression, and returns its id.
    async fn write_at(&self, occurred_at: &str, exchange: &str) -> Result<String> {
        self.text(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at, exchange, insert_order)
             values ('order', gen_random_uuid(), 'placed', '{{\"note\": \"{MARKER}\"}}', {occurred_at}, '{exchange}',
               extract(epoch from ({occurred_at})::timestamptz) * 1000000)
             returning id::text"
        ))
        .await
    }

    /// Writes an event that occurred 30 days ago.
    async fn write_old(&self) -> Result<String> {
        self.write_at("now() - interval '30 days'", self.name()).await
    }

    /// The ids in the outbox.
    async fn outbox(&self) -> Result<Vec<String>> {
        let rows = self.sql.query("select id::text from postrider.outbox", &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Runs checkpoints until the slot's `catalog_xmin` has passed every transaction committed so far.
    async fn wait_catalog_xmin(&self) -> Result<()> {
        self.wait_acknowledged().await?;
        let now = self.text("select pg_current_xact_id()::xid::text").await?;
        let recorded = format!(
            "select (age(catalog_xmin) < age('{now}'::xid))::text from pg_replication_slots where slot_name = '{}'",
            self.name()
        );
        for _ in 0..LIMIT.as_secs() {
            self.execute("checkpoint").await?;
            let advanced = async || Ok((self.text(&recorded).await? == "true").then_some(()));
            if eventually("catalog_xmin to advance", Duration::from_secs(1), advanced).await.is_ok() {
                return Ok(());
            }
        }
        bail!("the slot's catalog_xmin did not advance past {now}");
    }

    /// Prunes until nothing is left in the outbox, as the relay catches up.
    async fn wait_pruned(&self, program: &Program) -> Result<()> {
        eventually("an empty outbox", LIMIT, async || {
            expect(program, PRUNE, 0).await?;
            Ok(self.outbox().await?.is_empty().then_some(()))
        })
        .await
    }
}

#[tokio::test]
async fn only_delivered_rows_are_deleted_during_a_broker_outage() -> Result<()> {
    let env = TestEnv::new("prune away").await?;
    let admin = &env.admin;
    let mut relay = env.start_relay().await?;
    for _ in 0..3 {
        let id = env.write_old().await?;
        env.wait_message(&id).await?;
    }
    env.wait_catalog_xmin().await?;
    relay.expect_drain().await?;

    // Nothing is deleted without `--yes`.
    let (printed, _) = expect(admin, "prune --older-than 7d --dry-run", 0).await?;
    assert_eq!(printed, "postrider.outbox: would delete 3 rows\n");
    let (printed, stderr) = expect(admin, "prune --older-than 7d", 2).await?;
    assert!(
        printed.is_empty() && stderr.contains("would delete 3 rows") && stderr.contains("--yes"),
        "{stderr}"
    );
    let (printed, _) = expect(admin, "prune --older-than 31d --yes", 0).await?;
    assert_eq!(printed, "postrider.outbox: deleted 0 rows\n");
    assert_eq!(env.outbox().await?.len(), 3);

    let nowhere = env.program.clone().set("rabbitmq.url", "amqp://guest:guest@127.0.0.1:1/%2f");
    let mut disconnected = RelayProcess::start(&nowhere)?;
    disconnected.wait_reason("broker", LIMIT).await?;
    let waiting = [env.write_old().await?, env.write_old().await?];
    let (printed, _) = expect(admin, &format!("{PRUNE} --json"), 0).await?;
    let pruned: Value = serde_json::from_str(&printed)?;
    let table = "postrider.outbox";
    assert_eq!(
        pruned,
        json!([{ "table": table, "rows": 3, "partitions": [], "waiting": 2, "quarantined": 0 }])
    );
    let left = env.outbox().await?;
    assert!(left.len() == 2 && waiting.iter().all(|id| left.contains(id)), "{left:?}");
    drop(disconnected);

    let mut relay = env.start_relay().await?;
    env.wait_messages(&waiting).await?;
    env.wait_pruned(admin).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn pruning_under_load_keeps_undelivered_rows() -> Result<()> {
    const AT_ONCE: &str = "prune --older-than 0s --yes";
    let env = TestEnv::new("prune load").await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    let mut writer = env.write(&Load { transactions_per_second: Some(200.0), ..Load::default() });
    for _ in 0..3 {
        writer.wait_events(300, LIMIT).await?;
        expect(&env.admin, AT_ONCE, 0).await?;
    }
    // An open transaction of another test can keep all of those runs from deleting anything.
    eventually("a row to be pruned", LIMIT, async || {
        let committed = env.truth().await?;
        let kept: HashSet<String> = env.outbox().await?.into_iter().collect();
        if committed.events().any(|event| !kept.contains(&event.id)) {
            return Ok(Some(()));
        }
        expect(&env.admin, AT_ONCE, 0).await?;
        Ok(None)
    })
    .await?;
    // With the relay stopped, new rows must be kept, including those written in savepoints.
    relay.expect_drain().await?;
    writer.wait_events(300, LIMIT).await?;
    expect(&env.admin, AT_ONCE, 0).await?;
    let written = writer.stop().await?.events;
    let left: HashSet<String> = env.outbox().await?.into_iter().collect();
    let truth = env.truth().await?;
    let gone: Vec<_> = truth.events().filter(|event| !left.contains(&event.id)).collect();
    assert!(!gone.is_empty() && left.len() >= 300, "{} of {written} rows are left", left.len());
    // No relay is running, so every deleted row must already have been delivered.
    eventually("each event whose row is gone", LIMIT, async || {
        let arrived = consumer.deliveries();
        let arrived: HashSet<&str> = arrived.iter().map(Delivery::message_id).collect();
        Ok(gone.iter().all(|event| arrived.contains(event.id.as_str())).then_some(()))
    })
    .await?;

    let mut relay = env.start_relay().await?;
    env.expect_clean(consumer, LIMIT).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn rows_of_quarantined_events_are_kept() -> Result<()> {
    let mut env = TestEnv::new("prune quarantine").await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    let mut relay = env.start_relay().await?;
    let poison = env.write_at("now() - interval '30 days'", &env.scope.named("missing")).await?;
    env.wait_rows("the event in quarantine", |rows| rows.len() == 1).await?;
    let delivered = env.write_old().await?;
    env.wait_message(&delivered).await?;
    env.wait_catalog_xmin().await?;
    let (printed, _) = expect(&env.admin, PRUNE, 0).await?;
    assert_eq!(printed, "postrider.outbox: deleted 1 row; kept 1 old row whose event is in quarantine\n");
    assert_eq!(env.outbox().await?, [poison]);
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    env.wait_pruned(&env.admin).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn prune_refuses_without_a_slot_or_a_timestamp() -> Result<()> {
    let env = TestEnv::new("prune refused").await?;
    let admin = &env.admin;
    env.write_old().await?;
    let (_, stderr) = expect(&admin.clone().set("outbox.occurred_at", "happened"), PRUNE, 1).await?;
    for part in ["\"happened\"", "outbox.occurred_at", "cure: alter system set track_commit_timestamp = on"] {
        assert!(stderr.contains(part), "expected {part:?} in {stderr}");
    }
    expect(admin, "slot drop --yes", 0).await?;
    for args in [PRUNE, "prune --older-than 7d --dry-run"] {
        let (_, stderr) = expect(admin, args, 1).await?;
        assert!(stderr.contains("nothing was deleted") && stderr.contains("does not exist"), "{stderr}");
    }
    assert_eq!(env.outbox().await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn commit_timestamp_replaces_a_missing_time_column() -> Result<()> {
    let settings = vec![("track_commit_timestamp".to_owned(), "on".to_owned())];
    let server =
        Postgres::start(PostgresOptions { fsync: false, settings, ..PostgresOptions::default() }).await?;
    let env = TestEnv::on_server(&server, "prune commits").await?;
    let admin =
        env.admin.clone().set("outbox.occurred_at", "").argument("--accept-difference=outbox.occurred_at");
    let mut relay = env.start_relay().await?;
    let id = env.write_old().await?;
    env.wait_message(&id).await?;
    env.wait_catalog_xmin().await?;
    expect(&admin, PRUNE, 0).await?;
    assert_eq!(env.outbox().await?, [id], "it was committed just now");
    expect(&admin, "prune --older-than 0s --yes", 0).await?;
    assert!(env.outbox().await?.is_empty());
    relay.expect_drain().await
}

#[tokio::test]
async fn scheduled_pruning_starts_once_privileges_are_granted() -> Result<()> {
    let mut env = TestEnv::new("prune schedule").await?;
    env.program = env.program.clone().set("prune.older_than", "7d").set("prune.every_s", "1");
    let mut relay = env.start_relay().await?;
    let old = env.write_old().await?;
    let young = env.write_event().await?;
    env.wait_messages([&old, &young]).await?;
    // A missing privilege causes only a warning.
    let grant = &env.with_roles("grant select, update, delete on postrider.outbox to RELAY_ROLE");
    relay.wait_log(grant, LIMIT).await?;
    relay.wait_metric("postrider_pruning_stopped", &[], 1.0).await?;
    relay.wait_ready(LIMIT).await?;
    assert_eq!(relay.status().await?["pruning_stopped"], true);
    assert!(relay.get("/").await?.body.contains("pruning has stopped"));
    env.execute(grant).await?;
    let pruned = eventually("the old row to be deleted", LIMIT, async || {
        Ok((env.outbox().await? == [young.as_str()]).then_some(()))
    });
    pruned.await.with_context(|| relay.log_text())?;
    relay.wait_log("deleted rows of the outbox older than prune.older_than", LIMIT).await?;
    relay.wait_metric("postrider_pruning_stopped", &[], 0.0).await?;
    assert_eq!(relay.status().await?["pruning_stopped"], false);
    relay.expect_drain().await
}

/// Creates the outbox from `sql/outbox_partitioned.sql` and runs `init`.
async fn partitioned(test: &str) -> Result<TestEnv> {
    let env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    let script = std::fs::read_to_string(SCRIPT).context("read the script")?;
    for _ in 0..2 {
        env.execute(&script).await?;
    }
    env.admin.expect(&["init"]).await?;
    env.grant().await?;
    Ok(env)
}

impl TestEnv {
    /// Calls a partition function again whenever it gives up its 50 ms wait for a lock, as its callers must.
    async fn call_with_lock(&self, query: &str) -> Result<String> {
        eventually(query, LIMIT, async || match self.sql.query_one(query, &[]).await {
            Ok(row) => Ok(Some(row.get::<_, String>(0))),
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(None),
            Err(error) => Err(anyhow::Error::new(error).context(format!("run {query}"))),
        })
        .await
    }

    /// Creates future partitions as if the time were `clock`, and returns their names.
    async fn create_partitions(&self, days: u32, clock: &str) -> Result<String> {
        self.call_with_lock(&format!(
            "select coalesce(string_agg(p, ' '), '') from postrider.create_outbox_partitions({days}, '{clock}') p"
        ))
        .await
    }

    /// Drops a partition that is a week old at `clock`, and returns its name and row count.
    async fn drop_partition(&self, clock: &str) -> Result<String> {
        self.call_with_lock(&format!(
            "select coalesce(dropped || ' ' || events, 'none')
             from postrider.drop_outbox_partition('7 days', '{}', '{clock}')",
            self.name()
        ))
        .await
    }
}

#[tokio::test]
async fn daily_partitions_are_created_ahead_and_dropped_when_expired() -> Result<()> {
    let mut env = partitioned("prune partitions").await?;
    env.set("quarantine.auto_retry", "false");
    env.set("retry.attempts", "1");
    assert_eq!(env.create_partitions(1, "2020-01-31 23:59:59Z").await?, "outbox_20200131 outbox_20200201");
    assert_eq!(env.create_partitions(1, "2020-02-01 01:00:00+01").await?, "outbox_20200202");
    let mut relay = env.start_relay().await?;
    let name = env.name();
    let before = env.write_at("'2020-01-31 23:59:59.999999Z'", name).await?;
    let after = env.write_at("'2020-02-01 00:00:00Z'", name).await?;
    let stray = env.write_at("'2019-12-01 00:00:00Z'", name).await?;
    let partitions =
        "select string_agg(tableoid::regclass::text, ' ' order by occurred_at) from postrider.outbox";
    assert_eq!(
        env.text(partitions).await?,
        "postrider.outbox_default postrider.outbox_20200131 postrider.outbox_20200201"
    );
    env.wait_messages([&before, &after, &stray]).await?;
    env.wait_catalog_xmin().await?;
    assert_eq!(
        env.create_partitions(0, "2019-12-01 12:00Z").await?,
        "",
        "the default partition has that day"
    );

    assert_eq!(env.drop_partition("2020-02-07 23:59:59.999Z").await?, "none");
    assert_eq!(env.drop_partition("2020-02-08 00:00:00Z").await?, "postrider.outbox_20200131 1");
    assert_eq!(env.drop_partition("2020-02-08 23:59:59Z").await?, "none");

    // An undelivered or quarantined event keeps its partition from being dropped.
    relay.expect_drain().await?;
    let missing = env.write_at("'2020-02-01 10:00Z'", &env.scope.named("missing")).await?;
    assert_eq!(env.drop_partition("2020-02-09 12:00Z").await?, "none");
    let mut relay = env.start_relay().await?;
    env.wait_rows("the event in quarantine", |rows| rows.len() == 1).await?;
    env.wait_catalog_xmin().await?;
    assert_eq!(env.drop_partition("2020-02-09 12:00Z").await?, "none");

    // `prune` deletes the other rows of that partition, drops the empty one and creates future ones.
    let (printed, _) = expect(&env.admin, PRUNE, 0).await?;
    let expected =
        "postrider.outbox: deleted 2 rows, with the partition postrider.outbox_20200202; kept 1 old";
    assert!(printed.starts_with(expected), "{printed}");
    assert_eq!(env.outbox().await?, [missing]);
    assert_eq!(env.create_partitions(7, "now").await?, "", "the partitions already exist");
    expect(&env.admin, "quarantine discard --all --yes", 0).await?;
    env.wait_catalog_xmin().await?;
    let (printed, _) = expect(&env.admin, PRUNE, 0).await?;
    assert_eq!(printed, "postrider.outbox: deleted 1 row, with the partition postrider.outbox_20200201\n");

    // Inserting and deleting in one transaction also works on a partitioned table.
    let brief = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('order', '1', 'brief')";
    env.execute(&format!("begin; {brief}; delete from postrider.outbox; commit")).await?;
    assert_eq!(env.next_message().await?.routing_key, "order.brief");
    relay.expect_drain().await?;
    env.expect_delivery().await
}

mod versioned {
    use super::*;

    const WARNING: &str = "has no partition for tomorrow";

    #[tokio::test]
    async fn a_large_default_partition_is_reported_and_not_scanned_under_a_lock() -> Result<()> {
        let env = TestEnv::uninitialized(Scope::shared("prune default").await?).await?;
        env.execute(&std::fs::read_to_string(SCRIPT)?).await?;
        env.execute(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             select 'order', n, 'placed', to_json(repeat('x', 1000)) from generate_series(1, 2000) n",
        )
        .await?;
        env.admin.expect(&["init", "--existing", "skip"]).await?;
        env.grant().await?;
        let (report, _) = expect(&env.program, "doctor", 0).await?;
        assert!(report.contains("PR-140") && report.contains(WARNING), "{report}");
        let mut relay = env.start_relay().await?;
        relay.wait_log(WARNING, LIMIT).await?;

        let step = "select postrider.advance_outbox_partitions()";
        let refused = env.execute(&format!("set local role WRITER_ROLE; {step}")).await;
        assert!(format!("{refused:?}").contains("permission denied"), "{refused:?}");
        relay.expect_drain().await?;
        // Autovacuum would make a step fail with a lock timeout.
        env.execute("alter table postrider.outbox_default set (autovacuum_enabled = off)").await?;
        let locks_and_scans = "select exists (select from pg_locks where pid = pg_backend_pid()
              and relation = 'postrider.outbox_default'::regclass and mode = 'AccessExclusiveLock'),
            pg_stat_get_xact_numscans('postrider.outbox_default'::regclass) > 0";
        for (number, expected) in [(1, None), (2, Some((false, true))), (3, Some((true, false)))] {
            // A session's counts include earlier transactions. The first step scans before it takes its lock.
            let session = env.scope.connect().await?;
            session
                .batch_execute(&format!("begin; set local max_parallel_workers_per_gather = 0; {step}"))
                .await?;
            let row = session.query_one(locks_and_scans, &[]).await?;
            assert!(expected.is_none_or(|expected| expected == (row.get(0), row.get(1))), "step {number}");
            session.batch_execute("commit").await?;
            env.write_event().await?;
        }
        let is_prepared = "select (to_regclass('postrider.outbox_' || to_char(now() + interval '3 days', 'YYYYMMDD')) is not null
            and not exists (select from pg_constraint where conname = 'postrider_new_days'))::text";
        assert_eq!(env.text(is_prepared).await?, "true");

        // A caller was killed, and its constraint has expired.
        env.execute(
            "drop table postrider.outbox_default;
             create table postrider.outbox_default partition of postrider.outbox default;
             alter table postrider.outbox_default add constraint postrider_new_days
               check (occurred_at < '2020-01-01Z' or occurred_at >= '2020-01-09Z' or postrider.has_expired('2019-12-31Z'))",
        )
        .await?;
        env.write_at("'2020-01-02Z'", env.name()).await?;
        expect(&env.admin, PRUNE, 0).await?;
        assert_eq!(env.text(is_prepared).await?, "true");
        Ok(())
    }
}

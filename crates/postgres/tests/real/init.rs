//! `init` on real servers.

use std::time::Duration;

use anyhow::{Context as _, Result};
use postrider_postgres::{Progress, Reason, RelayTarget, SlotOptions, TableName};
use testenv::{Sql, eventually};

use crate::support::{INIT, LIMIT, TestEnv, expect_fatal, shared, socket_url};

async fn made(env: &TestEnv) -> Result<Vec<(String, bool)>> {
    let mut made = Vec::new();
    env.owner
        .init(&env.target, INIT, &mut |progress| {
            if let Progress::Object { object, created } = progress {
                made.push((object, created));
            }
        })
        .await?;
    Ok(made)
}

#[tokio::test(flavor = "multi_thread")]
async fn init_creates_objects_in_order_and_is_idempotent() -> Result<()> {
    let env = TestEnv::empty("made").await?;
    let in_order = [
        "schema postrider",
        "table postrider.outbox",
        "table postrider.command",
        "table postrider.relay",
        "table postrider.quarantine",
        "table postrider.existing",
        "index postrider.quarantine_undelivered",
        "index postrider.quarantine_released",
        "index postrider.quarantine_message_id",
        "function postrider.emit",
        "publication postrider",
        "slot made",
        "record of the slot made in postrider.relay",
    ];
    let plan = env.owner.init_plan(&env.target, INIT).await?;
    let objects: Vec<&str> = plan.iter().map(|step| step.object.as_str()).collect();
    assert_eq!(
        objects.iter().copied().filter(|object| in_order.contains(object)).collect::<Vec<_>>(),
        in_order
    );
    let all = |created| objects.iter().map(|&object| (object.to_owned(), created)).collect::<Vec<_>>();
    assert!(plan.iter().all(|p| !p.present), "{plan:?}");

    let first = made(&env).await?;
    assert_eq!(first, all(true));
    env.execute("alter table postrider.outbox add column more text").await?;
    let before = env.inspect().await?.record;
    let second = made(&env).await?;
    assert_eq!(second, all(false));
    assert_eq!(env.inspect().await?.record, before);
    // An altered publication is kept too, but it may have hidden events in the meantime.
    env.execute("alter publication postrider set (publish = 'insert, update')").await?;
    assert_eq!(made(&env).await?, all(false));
    assert!(env.inspect().await?.record.is_some_and(|record| record.gap_from.is_some()));
    let plan = env.owner.init_plan(&env.target, INIT).await?;
    assert!(plan.iter().all(|p| p.present), "{plan:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_inbox_needs_no_publication_or_slot() -> Result<()> {
    let env = TestEnv::empty("inbox").await?;
    let inbox = async || -> Result<Vec<(String, bool)>> {
        let mut made = Vec::new();
        let on_progress = &mut |progress| {
            if let Progress::Object { object, created } = progress {
                made.push((object, created));
            }
        };
        env.owner.init_inbox(on_progress).await?;
        Ok(made)
    };
    let plan = env.owner.inbox_plan().await?;
    // Roles are cluster-wide, so another test may have created this one.
    assert!(plan.iter().all(|p| !p.present || p.object == "role postrider_consumer"), "{plan:?}");
    let first = inbox().await?;
    assert_eq!(first[0], ("schema postrider".to_owned(), true));
    assert_eq!(first.len(), plan.len());
    let left = "select (select count(*) from pg_publication) + (select count(*) from pg_replication_slots
        where database = current_database())";
    assert_eq!(env.sql.query_one(left, &[]).await?.get::<_, i64>(0), 0);
    let executable = "select has_function_privilege('postrider_consumer', oid, 'execute')
        and not exists (select from aclexplode(proacl) where grantee = 0)
        from pg_proc where oid = to_regproc('postrider.inbox_claim')";
    assert!(env.sql.query_one(executable, &[]).await?.get::<_, bool>(0));
    let claim = "select postrider.inbox_claim('worker', 'E-42')";
    assert_eq!(env.sql.query_one(claim, &[]).await?.get::<_, &str>(0), "process");

    env.execute("drop function postrider.inbox_prune").await?;
    for (object, created) in inbox().await? {
        assert_eq!(created, object == "function postrider.inbox_prune", "{object}");
    }
    assert!(inbox().await?.iter().all(|(_, created)| !created));
    assert_eq!(env.sql.query_one(claim, &[]).await?.get::<_, &str>(0), "duplicate");
    // A relay's database can have an inbox as well.
    made(&env).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_table_is_created_with_its_indexes() -> Result<()> {
    let env = TestEnv::empty("older").await?;
    made(&env).await?;
    env.execute("drop table postrider.quarantine").await?;
    let again = made(&env).await?;
    let created: Vec<&str> = again.iter().filter(|(_, created)| *created).map(|(what, _)| &**what).collect();
    assert!(created.len() >= 4, "{created:?}");
    assert!(created.iter().all(|what| what.contains("postrider.quarantine")), "{created:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn running_the_printed_plan_installs_everything() -> Result<()> {
    let env = TestEnv::empty("planned").await?;
    for planned in env.owner.init_plan(&env.target, INIT).await? {
        env.execute(&planned.sql.replace("pg_create", "pg_catalog.pg_create")).await?;
    }
    env.grant().await?;
    env.admin().await?.check(&env.target, None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_custom_outbox_table_is_not_created() -> Result<()> {
    let mut env = TestEnv::empty("own_table").await?;
    let table: TableName = "\"Shop\".events".parse()?;
    env.target = RelayTarget::new("own_table", "My Events", vec![table])?;
    let problem = expect_fatal(env.init().await)?;
    assert_eq!(problem.reason, Reason::NoTable, "{problem}");
    env.execute("create schema \"Shop\"").await?;
    env.apply(&problem).await?;
    env.init().await?;
    let (_admin, mut stream) = env.run().await?;
    env.execute(
        "insert into \"Shop\".events (aggregate_type, aggregate_id, event_type) values ('t', 'own', 'e')",
    )
    .await?;
    crate::support::receives(&mut stream, "own").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_transaction_is_named_and_nothing_is_left_behind() -> Result<()> {
    let env = TestEnv::empty("blocked").await?;
    let other = Sql::connect(&socket_url(shared().await?, "postgres", "blocked")).await?;
    let pid: i32 = other.query_one("select pg_backend_pid()", &[]).await?.get(0);
    other.batch_execute("set application_name = 'the blocker'; begin; create table t (id int)").await?;
    // Longer than the timeout of ordinary queries.
    let short_wait = SlotOptions { wait: Duration::from_secs(6), failover: true };
    let problem = expect_fatal(env.owner.init(&env.target, short_wait, &mut |_| {}).await)?;
    assert_eq!(problem.reason, Reason::OpenTransactions, "{problem}");
    assert!(problem.why.contains(&format!("pid {pid} (role postgres, the blocker")), "{problem}");
    assert_eq!(problem.cure[0], format!("select pg_terminate_backend({pid})"));
    let inspection = env.inspect().await?;
    assert!(inspection.slot.is_none() && inspection.record.is_none());
    env.grant().await?;
    env.apply(&problem).await?;
    env.admin().await?.check(&env.target, None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_ends_in_time_is_waited_for() -> Result<()> {
    let env = TestEnv::empty("waited").await?;
    let other = Sql::connect(&socket_url(shared().await?, "postgres", "waited")).await?;
    let pid: i32 = other.query_one("select pg_backend_pid()", &[]).await?.get(0);
    other.batch_execute("begin; create table t (id int)").await?;
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let mut on_progress = |progress| {
        if let Progress::Waiting { blockers, .. } = progress {
            // The receiver stops reading once the transaction has ended.
            let _ = sender.send(blockers);
        }
    };
    let ending = async {
        // The server is shared, so the slot may first wait for another test's transaction.
        let named = async {
            while receiver.recv().await?.iter().all(|blocker| blocker.pid != pid) {}
            Some(())
        };
        tokio::time::timeout(LIMIT, named).await?.context("receive a report that names the transaction")?;
        other.batch_execute("commit").await.context("end the transaction")
    };
    let (made, ended) = tokio::join!(env.owner.init(&env.target, INIT, &mut on_progress), ending);
    ended?;
    made?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_succeeds_while_a_relay_records_the_coverage() -> Result<()> {
    let env = TestEnv::ready("concurrent_record").await?;
    // An upgrade leaves the coverage unrecorded, and a running relay records it at its next check.
    env.execute("update postrider.relay set coverage = null").await?;
    let relay = Sql::connect(&socket_url(shared().await?, "postgres", "concurrent_record")).await?;
    relay
        .batch_execute(
            "begin; select postrider.check_coverage('concurrent_record', '{postrider.outbox}', 'stream')",
        )
        .await?;
    let commit = async {
        let waiting = "select from pg_stat_activity where datname = current_database() and wait_event = 'transactionid'";
        eventually("init to wait for the relay", LIMIT, async || {
            Ok(env.sql.query(waiting, &[]).await?.pop())
        })
        .await?;
        relay.batch_execute("commit").await.context("commit the relay's record")
    };
    tokio::try_join!(made(&env), commit)?;
    assert!(env.inspect().await?.gaps().is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_is_repeated_after_a_deadlock_a_limited_number_of_times() -> Result<()> {
    let env = TestEnv::ready("deadlocked").await?;
    // A sequence is not rolled back, so it can count the attempts. The first seven fail.
    env.execute(
        "alter table postrider.quarantine drop column further;
         create sequence public.attempts;
         create function public.deadlock() returns event_trigger language plpgsql as $$
         begin
             if nextval('public.attempts') <= 7 then raise deadlock_detected; end if;
         end $$;
         create event trigger deadlock on ddl_command_end when tag in ('ALTER TABLE')
             execute function public.deadlock()",
    )
    .await?;
    let error = made(&env).await.expect_err("all five attempts of the first run fail");
    assert!(error.to_string().contains("40P01"), "{error}");
    assert!(made(&env).await?.contains(&("columns of the table postrider.quarantine".to_owned(), true)));
    Ok(())
}

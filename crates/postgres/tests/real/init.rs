//! `init` on real servers. The tests of the binary cover the usual cases.

use anyhow::{Context as _, Result};
use postrider_postgres::{Progress, Reason, RelayTarget, TableName, setup};
use testenv::{Sql, eventually};

use crate::support::{INIT, LIMIT, TestEnv, expect_fatal, shared, socket_url};

async fn made(env: &TestEnv) -> Result<Vec<(String, bool)>> {
    let mut made = Vec::new();
    setup::init_with_backfill(&env.owner, &env.target, INIT, None, &mut |progress| {
        if let Progress::Object { object, created } = progress {
            made.push((object, created));
        }
    })
    .await?;
    Ok(made)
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

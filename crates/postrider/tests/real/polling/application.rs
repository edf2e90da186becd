//! Ordinary use of the database neither delays delivery nor gets other results because of the trigger.

use anyhow::Result;
use testenv::{Sql, eventually};

use super::fixture::event;
use crate::support::{LIMIT, TestEnv};

const HELPERS: &str = "create function emit(t text) returns uuid language sql as $$ select postrider.emit('a', '1', t, '{}') $$";
const DEFERRED: &str = "
    create table account (id int primary key); insert into account values (1);
    create table child (id serial, account int references account initially deferred)";
/// The event types in the order of their positions.
const CAPTURED: &str =
    "select string_agg(split_part(cells, ',', 4), ' ' order by seq) from postrider.captured";

async fn wait_until_blocked(env: &TestEnv) -> Result<()> {
    let waiting = "select count(*)::text from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
    eventually("a lock wait", LIMIT, async || Ok((env.text(waiting).await? != "0").then_some(()))).await
}

/// Checks that events flow, in commit order, while `insert into {write}` makes a commit wait for a locked account.
async fn check_waiting_commit(setup: &str, write: &str) -> Result<()> {
    let env = TestEnv::polling("deferred").await?;
    env.execute(&format!("{DEFERRED}; {setup}")).await?;
    let relay = env.start_relay().await?;
    let (a, b) = (env.sql().await?, env.sql().await?);
    for (name, events) in [("one", 1), ("several", 3)] {
        a.batch_execute("begin; select from account for update").await?;
        let events: Vec<String> = (1..=events).map(|n| event(name, n + 1, "null")).collect();
        b.batch_execute(&format!("begin; {}; insert into {write}", events.join("; "))).await?;
        tokio::try_join!(async { Ok(b.batch_execute("commit").await?) }, async {
            wait_until_blocked(&env).await?;
            env.write_some().await?;
            env.wait_acknowledged().await?;
            anyhow::Ok(a.batch_execute(&format!("{}; commit", event(name, 1, "null"))).await?)
        })?;
    }
    assert_eq!(env.text("select count(*)::text from postrider.staged").await?, "0");
    env.verify_polled(relay).await
}

async fn lastval(sql: &Sql) -> Result<i64> {
    Ok(sql.query_one("select lastval()", &[]).await?.get(0))
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn open_transactions_that_are_not_committing_delay_nothing() -> Result<()> {
        let env = TestEnv::polling("not committing").await?;
        let relay = env.start_relay().await?;
        let (reader, early) = (env.sql().await?, env.sql().await?);
        reader.batch_execute("begin read only; select * from pg_sequences").await?;
        early.batch_execute("begin").await?;
        for statement in [&event("a", 1, "null"), "set constraints all immediate", &event("a", 2, "null")] {
            early.batch_execute(statement).await?;
        }
        early.batch_execute("set constraints all immediate").await?;
        env.write_some().await?;
        env.wait_acknowledged().await?;
        early.batch_execute("commit").await?;
        env.verify_polled(relay).await
    }

    #[tokio::test]
    async fn a_commit_that_waits_for_a_deferred_constraint_is_numbered_afterwards() -> Result<()> {
        check_waiting_commit("", "child (account) values (1)").await
    }

    #[tokio::test]
    async fn a_constraint_that_is_queued_during_the_commit_also_precedes_the_numbering() -> Result<()> {
        let trigger = "create table indirect ();
            create function add_child() returns trigger language plpgsql
                as 'begin insert into child (account) values (1); return null; end';
            create constraint trigger t after insert on indirect initially deferred for each row execute function add_child()";
        check_waiting_commit(trigger, "indirect default values").await
    }

    #[tokio::test]
    async fn lastval_returns_the_value_of_the_application() -> Result<()> {
        let env = TestEnv::polling("lastval").await?;
        env.execute(
            "create table orders (id int generated always as identity (start 5000), events int);
             create function placed() returns trigger language plpgsql as $$ begin
                 perform postrider.emit('order', new.id::text, 'placed', '{}') from generate_series(1, new.events);
                 return null; end $$;
             create trigger t after insert on orders for each row execute function placed()",
        )
        .await?;
        // So many events are staged before they are numbered.
        for (id, events) in (5000..).zip([1, 3, 300]) {
            env.execute(&format!("insert into orders (events) values ({events})")).await?;
            assert_eq!(lastval(&env.sql).await?, id);
        }
        Ok(())
    }

    #[tokio::test]
    async fn nested_statements_are_numbered_in_insert_order() -> Result<()> {
        let env = TestEnv::polling("nested").await?;
        env.execute(HELPERS).await?;
        for rows in [1, 3, 200] {
            env.execute(&format!(
                "delete from postrider.captured;
                 with e as (insert into postrider.outbox (aggregate_type, aggregate_id, event_type)
                     select 'a', '1', 'e' || n from generate_series(1, {rows}) n returning event_type)
                 select emit('after_' || event_type) from e;
                 delete from postrider.outbox"
            ))
            .await?;
            let expected: Vec<String> = (1..=rows).map(|n| format!("e{n} after_e{n}")).collect();
            assert_eq!(env.text(CAPTURED).await?, expected.join(" "));
        }
        assert_eq!(env.text("select count(*)::text from postrider.staged").await?, "0");
        Ok(())
    }

    #[tokio::test]
    async fn staged_events_survive_changed_settings_and_a_disabled_trigger() -> Result<()> {
        let env = TestEnv::polling("staged").await?;
        env.execute(&format!("{HELPERS}; {DEFERRED}")).await?;
        for statements in [
            "begin; set constraints all immediate; select emit('1'); savepoint s; select emit('no'); rollback to s;
             select emit('2'); reset all; select emit('3'); commit",
            "begin; set constraints all immediate; select emit('4');
             select set_config('test.first', current_setting('postrider.last_staged'), true); select emit('5');
             select set_config('postrider.last_staged', current_setting('test.first'), true); commit",
            "alter table postrider.staged disable trigger user",
            "select emit('6'), emit('7')",
        ] {
            env.execute(statements).await?;
        }
        assert_eq!(env.text(CAPTURED).await?, "1 2 3 4 5 6 7");
        Ok(())
    }

    #[tokio::test]
    async fn staging_takes_no_predicate_lock() -> Result<()> {
        let env = TestEnv::polling("serializable").await?;
        env.execute(&format!("{HELPERS}; {DEFERRED}")).await?;
        // Predicate locks outlast a commit while another serializable transaction is open.
        let other = env.sql().await?;
        other.batch_execute("begin isolation level serializable; select 1").await?;
        for events in [1, 3, 300] {
            env.execute(&format!(
                "begin isolation level serializable; select emit('e') from generate_series(1, {events}); commit"
            ))
            .await?;
        }
        let locks = "select count(*)::text from pg_locks l join pg_database d on d.oid = l.database
            where mode = 'SIReadLock' and datname = current_database()";
        assert_eq!(env.text(locks).await?, "0");
        Ok(())
    }
}

//! Which changes open a gap. This depends on how each PostgreSQL version writes its catalogs.

use anyhow::{Context as _, Result};
use testenv::{Postgres, PostgresOptions};

use super::{PARTITIONED, PLAIN, with_outbox};
use crate::support::{TestEnv, expect};

const ALL_TABLES: &str =
    "create table o {columns}; create publication p for all tables with (publish = 'insert')";
const WHOLE_SCHEMA: &str =
    "create table o {columns}; create publication p for tables in schema public with (publish = 'insert')";

/// Runs the transactions of `script`, which are separated by `|`.
async fn run_script(env: &TestEnv, script: &str) -> Result<()> {
    let abbreviations = [
        ("INSERT", "insert into o default values"),
        ("CREATE", "create table n (like o including all)"),
        ("LOAD", "insert into n (aggregate_type) values ('new')"),
        ("ATTACH", "alter table o attach partition n for values in ('new')"),
        ("SWAP", "alter table o rename to old; alter table n rename to o"),
        ("PUBLISH", "alter publication p add table"),
    ];
    let script =
        abbreviations.iter().fold(script.to_owned(), |script, (short, sql)| script.replace(short, sql));
    for transaction in script.split('|') {
        env.execute(transaction).await?;
    }
    Ok(())
}

async fn expect_gaps(cause: &str, cases: &[(&str, &str)]) -> Result<()> {
    for (setup, script) in cases {
        println!("{script}");
        let env = with_outbox("gap", setup).await?;
        run_script(&env, script).await?;
        env.expect_repairable_gap(cause, "o").await.context((*script).to_owned())?;
    }
    Ok(())
}

#[tokio::test]
async fn an_undone_publication_change_is_a_gap() -> Result<()> {
    let mut cases = vec![
        (PLAIN, "alter publication p drop table o | INSERT | PUBLISH o"),
        (
            PLAIN,
            "alter publication p set (publish = '') | INSERT | alter publication p set (publish = 'insert')",
        ),
        (
            PARTITIONED,
            "alter publication p set (publish_via_partition_root = false) | INSERT
             | alter publication p set (publish_via_partition_root = true)",
        ),
    ];
    let version = TestEnv::new("version").await?.postgres_version().await?;
    if version >= 19 {
        cases.push((
            ALL_TABLES,
            "alter publication p set all tables except (table o) | INSERT | alter publication p set all tables
             | select pg_stat_force_next_flush()",
        ));
    }
    if version >= 15 {
        cases.extend([
            (
                PLAIN,
                "alter publication p set table o where (false) | INSERT | alter publication p set table o",
            ),
            (
                WHOLE_SCHEMA,
                "create schema s; alter table o set schema s | insert into s.o default values
                 | alter table s.o set schema public",
            ),
        ]);
    }
    expect_gaps("publication_changed", &cases).await
}

#[tokio::test]
async fn an_unpublished_table_keeps_its_rows_and_the_printed_fix_works() -> Result<()> {
    let mut cases = vec![(PLAIN, "alter publication p drop table o")];
    if TestEnv::new("version").await?.postgres_version().await? >= 19 {
        cases.extend([
            (ALL_TABLES, "alter publication p set all tables except (table o)"),
            (ALL_TABLES, "CREATE; alter publication p set all tables except (table n, o)"),
        ]);
    }
    for (setup, script) in cases {
        let env = with_outbox("unpublished", setup).await?;
        run_script(&env, &format!("{script} | INSERT")).await?;
        let (report, _) = expect(&env.admin, "doctor", 1).await?;
        expect(&env.admin, super::PRUNE, 1).await?;
        let fix = report.lines().find_map(|line| line.strip_prefix("  cure: alter publication"));
        env.execute(&format!("alter publication {}", fix.context(report.clone())?)).await?;
        let other = "select count(*)::text from pg_publication_tables where tablename = 'n'";
        assert_eq!(env.text(other).await?, "0", "other exclusions stay");
        env.expect_repairable_gap("publication_changed", "o").await.context(script)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_replaced_table_with_unstreamed_rows_is_a_gap() -> Result<()> {
    let cases = [
        (PLAIN, "CREATE | SWAP | INSERT | PUBLISH o"),
        (PLAIN, "CREATE; SWAP; INSERT; PUBLISH o"),
        (ALL_TABLES, "CREATE | LOAD | SWAP"),
    ];
    expect_gaps("table_replaced", &cases).await
}

#[tokio::test]
async fn a_partition_attached_with_rows_is_a_gap() -> Result<()> {
    let scripts = [
        "CREATE | LOAD | ATTACH",
        "CREATE; LOAD; ATTACH",
        "begin; CREATE; savepoint s; LOAD; release s; ATTACH; commit",
        "create unlogged table n partition of o default; LOAD; alter table n set logged",
        "alter table o detach partition first | insert into first default values
         | alter table o attach partition first for values in ('order')",
    ];
    expect_gaps("partition_attached", &scripts.map(|script| (PARTITIONED, script))).await
}

#[tokio::test]
async fn a_table_that_was_unlogged_for_a_while_is_a_gap() -> Result<()> {
    let cases = [
        (ALL_TABLES, "alter table o set unlogged | INSERT | alter table o set logged"),
        (PARTITIONED, "alter table first set unlogged | INSERT | alter table first set logged"),
    ];
    expect_gaps("not_logged", &cases).await
}

#[tokio::test]
async fn routine_work_and_safe_migrations_are_no_gap() -> Result<()> {
    let routine = "INSERT | truncate o | INSERT | vacuum full o | create index i on o (id) | reindex table o
        | alter table o add column a text | alter table o add column b float default random() | vacuum freeze";
    let repack = (TestEnv::new("version").await?.postgres_version().await? >= 19).then_some((
        PARTITIONED,
        "alter table first add primary key (id) | INSERT | repack (concurrently) first | INSERT",
    ));
    let cases = [
        (PLAIN, routine),
        (PARTITIONED, routine),
        (PLAIN, "CREATE; PUBLISH n | INSERT"),
        (PLAIN, "CREATE; PUBLISH n; SWAP | INSERT"),
        (PLAIN, "CREATE | PUBLISH n | SWAP | INSERT"),
        (PARTITIONED, "create table n partition of o default; LOAD | drop table first"),
        (PARTITIONED, "CREATE; ATTACH | LOAD | alter table o detach partition first concurrently"),
        (PARTITIONED, "INSERT | begin; CREATE; drop table first; alter publication p drop table o; rollback"),
        (PARTITIONED, "CREATE | ATTACH | LOAD"),
    ];
    for (setup, script) in cases.into_iter().chain(repack) {
        let mut env = with_outbox("no gap", setup).await?;
        env.set("recover.auto", "false");
        run_script(&env, script).await?;
        let mut relay = env.start_relay().await?;
        env.wait_messages(&env.ids_in("o").await?).await.context(script)?;
        relay.expect_drain().await?;
        assert_eq!(env.gap_causes().await?, "", "{script}");
        assert_eq!(relay.count_lines(" WARN "), 0, "{script}\n{}", relay.log_text());
    }
    Ok(())
}

#[tokio::test]
async fn recover_drains_a_readable_slot_whose_rows_are_deleted() -> Result<()> {
    for damage in [
        "drop publication p | INSERT | create publication p for table o with (publish = 'insert')",
        "update postrider.relay set watermark = '0/1' | INSERT",
    ] {
        let env = with_outbox("drain", PLAIN).await?;
        let before = env.write_event_into("o").await?;
        run_script(&env, damage).await?;
        let after = env.write_event_into("o").await?;
        let ids = env.ids_in("o").await?;
        env.execute(&format!("delete from o where id in ('{before}', '{after}')")).await?;
        env.recover_after_deletions().await?;
        env.wait_messages(&ids).await.context(damage)?;
        assert_eq!(
            env.text("select (gap_from is null)::text from postrider.relay").await?,
            "true",
            "{damage}"
        );
    }
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn random_maintenance_under_load_loses_nothing_silently() -> Result<()> {
        // On a private server, no transaction of another test holds back pruning.
        let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
        let env = TestEnv::on_server(&server, "maintenance").await?;
        assert!(testenv::maintenance::run(&env, 1, 2).await? > 100);
        Ok(())
    }
}

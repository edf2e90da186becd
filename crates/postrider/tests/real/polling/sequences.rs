//! The trigger's sequences and its work table survive a promotion, a crash and an upgrade.

use anyhow::Result;
use testenv::writer::Load;
use testenv::{PostgresOptions, Stop, eventually};

use super::fixture::{event, stock_server};
use crate::support::{LIMIT, TestEnv, expect};

/// Restores the table of the releases before 0.10.0.
const MAKE_UNLOGGED: &str = "alter table postrider.scratch set unlogged";

/// The definitions, owners and privileges of the table and its sequences.
const DESCRIBE: &str = "
select string_agg(concat_ws(' ', relname, relpersistence, relowner, to_jsonb(s) - 'seqrelid',
    array(select unnest(relacl)::text order by 1)), ', ' order by relname)
from pg_class c left join pg_sequence s on s.seqrelid = c.oid where starts_with(relname, 'scratch')";

/// Commits ordinary events, and writes one that passes through the TOAST table of `postrider.staged`.
async fn write_on_both_paths(env: &TestEnv) -> Result<()> {
    env.write_some().await?;
    env.execute(
        "begin; set constraints all immediate;
         select postrider.emit('large', '1', 'placed', json_agg(md5(n::text))) from generate_series(1, 1000) n;
         rollback",
    )
    .await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn commits_survive_a_promotion_right_after_init_and_a_crash() -> Result<()> {
        let mut primary = stock_server().await?;
        let mut standby = primary.base_backup().await?;
        standby.configure(&[("primary_conninfo", primary.admin_url("postgres"))])?;
        standby.write("data/standby.signal", "")?;
        standby.start_again().await?;
        let mut env = TestEnv::polling_on(&primary, "early promotion").await?;
        eventually("the standby to connect", LIMIT, async || {
            Ok(env.sql.query_opt("select from pg_stat_replication where state = 'streaming'", &[]).await?)
        })
        .await?;
        write_on_both_paths(&env).await?;
        primary.stop(Stop::Fast).await?;

        standby.connect("postgres").await?.batch_execute("select pg_promote()").await?;
        env.scope = env.scope.on_postgres_port(standby.port());
        env.sql = env.scope.connect().await?;
        write_on_both_paths(&env).await?;

        standby.restart(Stop::Immediate).await?;
        env.sql = env.scope.connect().await?;
        write_on_both_paths(&env).await?;
        env.set("postgres.url", &env.relay_url());
        env.verify_polled(env.start_relay().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn init_converts_unlogged_sequences_while_the_application_commits() -> Result<()> {
        let env = TestEnv::polling("unlogged sequences").await?;
        let logged = env.text(DESCRIBE).await?;
        env.execute(MAKE_UNLOGGED).await?;
        let mut writer =
            env.write(&Load { events: 1..=1, transactions_per_second: Some(200.0), ..Load::default() });
        writer.wait_events(20, LIMIT).await?;
        expect(&env.admin, "init", 0).await?;
        writer.wait_events(20, LIMIT).await?;
        assert_eq!(writer.stop().await?.broken, 0);
        assert_eq!(env.text(DESCRIBE).await?, logged);
        env.verify_polled(env.start_relay().await?).await
    }
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn doctor_reports_damaged_sequences_and_init_replaces_them() -> Result<()> {
        let mut server = testenv::Postgres::start(PostgresOptions::version(17)?).await?;
        let mut env = TestEnv::polling_on(&server, "damaged sequences").await?;
        env.execute("create role backup; grant select on all sequences in schema postrider to backup")
            .await?;
        let healthy = env.text(DESCRIBE).await?;
        env.execute(MAKE_UNLOGGED).await?;
        env.write_some().await?;
        expect(&env.program, "doctor", 0).await?;

        // An early promotion leaves these files with a page of zeros.
        let files =
            "select pg_relation_filepath(oid) from pg_class where relkind = 'S' and relpersistence = 'u'";
        let files = env.sql.query(files, &[]).await?;
        server.stop(Stop::Fast).await?;
        for file in files {
            std::fs::write(server.data_folder().join(file.get::<_, &str>(0)), [0; 8192])?;
        }
        server.start_again().await?;
        env.sql = env.scope.connect().await?;
        let commit = env.execute(&event("a", 1, "null")).await;
        assert!(format!("{commit:?}").contains("bad magic number in sequence"), "{commit:?}");

        let (doctor, _) = expect(&env.program, "doctor", 1).await?;
        assert!(doctor.contains("scratch_lastval_seq is damaged"), "{doctor}");
        expect(&env.admin, "init", 0).await?;
        assert_eq!(env.text(DESCRIBE).await?, healthy);
        expect(&env.program, "doctor", 0).await?;
        env.execute(&event("a", 1, "null")).await?;
        write_on_both_paths(&env).await?;
        assert_eq!(env.gap_causes().await?, "");
        env.verify_polled(env.start_relay().await?).await
    }
}

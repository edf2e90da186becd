//! Postrider shares its database with subscribers, backups, audit triggers, Pgpool-II and test suites.

use anyhow::{Context as _, Result, ensure};
use testenv::{Postgres, PostgresOptions, Scope, Source, Sql, eventually};

use super::fixture::{Doctor, PASSWORD, fixes};
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, expect, with_shared_broker};

/// An audit function that names its table without a schema, which only the application's search path resolves.
const AUDIT: &str = "
    create schema history;
    create table history.audit_log (operation text);
    grant usage on schema history to public;
    grant insert on history.audit_log to public;
    create function public.audit() returns trigger language plpgsql as $$
      begin insert into audit_log values (tg_op); return null; end $$;
    create function public.audit_ddl() returns event_trigger language plpgsql as $$
      begin insert into audit_log values (tg_tag); end $$";

fn printed_fixes(output: &str) -> Vec<&str> {
    output.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect()
}

async fn server(source: Source) -> Result<Postgres> {
    Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(source) }).await
}

async fn wait_for_row(sql: &Sql, rows: &str) -> Result<()> {
    let query = format!("select from {rows} limit 1");
    eventually(rows, LIMIT, async || Ok(sql.query_opt(&query, &[]).await?.map(drop))).await
}

/// Runs a command that the audit function must fail, and returns the fix.
async fn expect_audit_failure(env: &TestEnv, command: &str, function: &str) -> Result<String> {
    let (_, error) = expect(&env.admin, command, 1).await?;
    ensure!(error.contains(function) && error.contains("pin search_path to pg_catalog"), "{error}");
    let fix = format!("alter function {function} set search_path = history, public, pg_temp");
    ensure!(printed_fixes(&error) == [&fix], "{error}");
    Ok(fix)
}

#[tokio::test]
async fn an_audit_trigger_is_named_and_its_fix_works() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("audit trigger").await?).await?;
    env.execute(AUDIT).await?;
    env.execute("create event trigger audit on ddl_command_end execute function audit_ddl()").await?;
    env.execute("set search_path = history, public").await?;
    env.execute(&expect_audit_failure(&env, "init", "public.audit_ddl()").await?).await?;
    env.admin.expect(Source::selected().init_arguments()).await?;
    env.grant().await?;
    env.backdate_writes().await?;
    env.execute(
        "alter table postrider.outbox add sent_at timestamptz;
         grant update, delete on postrider.outbox to RELAY_ROLE;
         create trigger audit after update or delete on postrider.outbox for each row execute function audit()",
    )
    .await?;
    env.set("outbox.published_at", "sent_at");
    env.program = env.program.clone().set("prune.older_than", "1d");
    let doctor = Doctor::new(env);

    // The trigger is found both with and without a row that fires it.
    let mut fix = Vec::new();
    for has_row in [false, true] {
        if has_row {
            let emit =
                "select postrider.emit('order', '1', 'placed', '{}', occurred_at => '2020-01-01')::text";
            let (id, mut relay) = (doctor.env.text(emit).await?, doctor.env.start_relay().await?);
            doctor.env.wait_message(&id).await?;
            relay.expect_drain().await?;
        }
        let mut found = doctor.findings().await?;
        found.retain(|finding| finding["number"] == "PR-057" && finding["level"] == "error");
        ensure!(found.len() == 2 && fixes(&found[0]) == fixes(&found[1]), "{found:#?}");
        fix = fixes(&found[0]);
    }
    let env = &doctor.env;
    let mut relay = env.start_relay().await?;
    relay.wait_log("in the function public.audit()", LIMIT).await?;
    for command in ["prune --older-than 1d --yes", "erase --aggregate order/1 --yes"] {
        assert_eq!(fix, [expect_audit_failure(env, command, "public.audit()").await?]);
    }

    env.execute(&fix[0]).await?;
    expect(&env.program, "doctor", 0).await?;
    wait_for_row(&env.sql, "postrider.outbox where sent_at is not null").await?;
    // An open transaction of another test can delay the deletion.
    eventually("the row to be pruned", LIMIT, async || {
        expect(&env.program, "prune --older-than 1d --yes", 0).await?;
        let is_deleted = "select exists (select from history.audit_log where operation = 'DELETE')::text";
        Ok((env.text(is_deleted).await? == "true").then_some(()))
    })
    .await?;
    let audited =
        "select string_agg(operation, ' ') from history.audit_log where operation in ('UPDATE', 'DELETE')";
    assert_eq!(env.text(audited).await?, "UPDATE DELETE", "doctor's own changes were rolled back");
    relay.expect_drain().await
}

#[tokio::test]
async fn the_fix_for_an_audit_trigger_includes_the_usage_of_its_schema() -> Result<()> {
    let mut env = TestEnv::new("audit usage").await?;
    env.execute(AUDIT).await?;
    // The unqualified name is in a declaration, so the error occurs while the function is compiled.
    env.execute(
        "revoke usage on schema history from public;
         set check_function_bodies = off;
         create or replace function public.audit() returns trigger language plpgsql as $$
           declare entry audit_log; begin insert into audit_log values (tg_op); return null; end $$;
         grant update, delete on postrider.outbox to RELAY_ROLE;
         create trigger audit after delete on postrider.outbox for each row execute function audit()",
    )
    .await?;
    env.write_event().await?;
    env.set("prune.older_than", "1d");
    let doctor = Doctor::new(env);
    let found = doctor.findings().await?;
    let error = found.iter().find(|finding| finding["level"] == "error").context("find an error")?;
    doctor.env.execute(&fixes(error).join(";")).await?;
    expect(&doctor.program, "doctor", 0).await.map(drop)
}

#[tokio::test]
async fn daily_partitions_work_with_event_triggers_and_backups() -> Result<()> {
    let mut env = TestEnv::uninitialized(Scope::shared("daily partitions").await?).await?;
    env.execute(&expect(&env.admin, "sql outbox_partitioned", 0).await?.0).await?;
    env.admin.expect(Source::selected().init_arguments()).await?;
    env.grant().await?;
    let backup = env.scope.named("backup");
    env.execute(&format!(
        "{AUDIT}; create role {backup}; grant select on all tables in schema postrider to {backup};
         grant update, delete on postrider.outbox to RELAY_ROLE;
         grant execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition to RELAY_ROLE;
         create event trigger audit on ddl_command_end execute function audit_ddl()"
    ))
    .await?;
    env.set("prune.older_than", "7d");
    let (report, _) = expect(&env.program, "doctor", 1).await?;
    assert!(report.contains("next partitions") && report.contains("public.audit_ddl()"), "{report}");
    env.execute("drop event trigger audit").await?;

    // Attaching a partition blocks inserts into the default partition, so `doctor` must not attempt it.
    env.execute(
        "create sequence attached;
         create function count_attach() returns event_trigger language plpgsql security definer as $$
           begin perform nextval('public.attached'); end $$;
         create event trigger count_attach on ddl_command_start when tag in ('ALTER TABLE') execute function count_attach()",
    )
    .await?;
    expect(&env.program, "doctor", 0).await?;
    assert_eq!(env.text("select is_called::text from attached").await?, "false");
    let readable = format!(
        "select count(*) || ' ' || bool_and(has_table_privilege('{backup}', relid, 'select'))
         from pg_partition_tree('postrider.outbox') where isleaf"
    );
    assert_eq!(env.text(&readable).await?, "1 true", "doctor has created no partition");
    expect(&env.program, "prune --older-than 7d --yes", 0).await?;
    assert_eq!(env.text(&readable).await?, "9 true");
    Ok(())
}

#[tokio::test]
async fn a_missing_operator_is_blamed_on_the_search_path_only_for_a_type_outside_it() -> Result<()> {
    let mut env = TestEnv::new("operator").await?;
    env.execute("create type mood as enum ('good'); grant update, delete on postrider.outbox to RELAY_ROLE")
        .await?;
    env.write_event().await?;
    env.set("prune.older_than", "1d");
    for (operand, is_blamed) in [("'good'::public.mood", true), ("'good'::text", false)] {
        env.execute(&format!(
            "create or replace function audit() returns trigger language plpgsql as $$
               begin perform {operand} - 1; return null; end $$;
             create or replace trigger audit after delete on postrider.outbox for each row execute function audit()"
        ))
        .await?;
        let (report, _) = expect(&env.program, "doctor", 1).await?;
        assert_eq!(report.contains("search_path"), is_blamed, "{report}");
    }
    Ok(())
}

#[tokio::test]
async fn the_fix_for_a_missing_archive_also_creates_its_schema() -> Result<()> {
    let mut env = TestEnv::new("archive schema").await?;
    env.execute("grant update, delete on postrider.outbox to RELAY_ROLE").await?;
    env.set("prune.older_than", "1d");
    env.set("prune.archive_table", "archive.outbox");
    let doctor = Doctor::new(env);
    let found = doctor.findings().await?;
    let error = found.iter().find(|finding| finding["level"] == "error").context("find an error")?;
    doctor.env.execute(&fixes(error).join(";")).await?;
    assert_eq!(doctor.env.text("select count(*)::text from archive.outbox").await?, "0");
    Ok(())
}

#[tokio::test]
async fn the_owner_can_take_a_backup_after_the_printed_grants() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("owner backup").await?).await?;
    let owner = env.scope.named("owner");
    env.execute(&format!(
        "create role {owner} login password '{PASSWORD}'; alter database {} owner to {owner}",
        env.name()
    ))
    .await?;
    let pg_dump = async || {
        let mut command =
            tokio::process::Command::new(testenv::Versions::selected()?.postgres_bin()?.join("pg_dump"));
        anyhow::Ok(command.arg(env.scope.postgres_url(&owner, PASSWORD)).output().await?)
    };
    // Each command creates tables that the earlier grants do not cover.
    for command in ["init --source polling", "init --inbox"] {
        let (_, notices) = expect(&env.admin, command, 0).await?;
        ensure!(!pg_dump().await?.status.success() && notices.contains("pg_dump fails for"), "{notices}");
        env.execute(&printed_fixes(&notices).join(";")).await?;
        let dump = pg_dump().await?;
        ensure!(dump.status.success(), "{}", String::from_utf8_lossy(&dump.stderr));
        assert!(!expect(&env.admin, command, 0).await?.1.contains("pg_dump"));
    }
    Ok(())
}

mod extended {
    use testenv::tools::pgpool::Pgpool;

    use super::*;

    #[tokio::test]
    async fn init_stops_before_it_would_break_a_subscriber() -> Result<()> {
        let (publisher, subscriber) = tokio::try_join!(server(Source::Wal), server(Source::Polling))?;
        let env = TestEnv::uninitialized_on(&publisher, "subscriber").await?;
        subscriber.create_database(env.name()).await?;
        let copy = subscriber.connect(env.name()).await?;
        let orders = "create table orders (id int primary key)";
        env.execute(&format!("{orders}; create publication everything for all tables")).await?;
        copy.batch_execute(orders).await?;
        let (_, notices) = expect(&env.admin, "init --dry-run", 0).await?;
        assert!(notices.contains("publication everything") && notices.contains("no other slot"), "{notices}");
        let url = env.scope.admin_url();
        copy.batch_execute(&format!("create subscription reports connection '{url}' publication everything"))
            .await?;

        for command in ["init", "init --source polling", "init --inbox"] {
            let (_, error) = expect(&env.admin, command, 1).await?;
            assert!(error.contains("publication everything") && error.contains("reports"), "{error}");
            assert_eq!(env.text("select (to_regnamespace('postrider') is null)::text").await?, "true");
        }

        copy.batch_execute(&expect(&env.admin, "sql schema", 0).await?.0).await?;
        expect(&env.admin, "init --subscribers-ready", 0).await?;
        env.grant().await?;
        // Nothing is left to create, so the flag is not needed again.
        expect(&env.admin, "init", 0).await?;
        expect(&env.program, "doctor", 0).await?;
        env.expect_delivery().await?;
        env.execute("insert into orders values (1)").await?;
        wait_for_row(&copy, "orders").await.with_context(|| subscriber.log())
    }

    #[tokio::test]
    async fn polling_works_through_pgpool_and_the_wal_source_names_it() -> Result<()> {
        let primary = server(Source::Wal).await?;
        let mut env = TestEnv::on_server(&primary, "pgpool").await?;
        expect(&env.admin, "init --source wal", 0).await?;
        // This standby follows no primary, so every read that reaches it is wrong.
        let mut standby = primary.base_backup().await?;
        standby.write("data/standby.signal", "")?;
        standby.start_again().await?;
        let pgpool = Pgpool::start(&primary, &standby).await?;
        let url = env.relay_url().replace(&format!(":{}/", primary.port()), &format!(":{}/", pgpool.port()));
        env.program = env.program.clone().set("postgres.url", url);

        let log = RelayProcess::start(&env.program)?.expect_exit(1).await?;
        let (report, _) = expect(&env.program, "doctor", 1).await?;
        assert!(
            log.contains("Pgpool-II") && report.contains("Pgpool-II") && report.contains("PR-003"),
            "{log}{report}"
        );
        assert_eq!(env.text("select count(active_pid)::text from pg_replication_slots").await?, "0");

        expect(&env.admin, "init --source polling", 0).await?;
        env.grant().await?;
        env.execute("grant update, delete on postrider.outbox to RELAY_ROLE").await?;
        env.program = env.program.clone().set("prune.older_than", "1s").set("prune.every_s", "1");
        expect(&env.program, "doctor", 0).await?;
        let mut relay = env.start_relay().await?;
        // A scheduled event is stored in the quarantine table and read back.
        let scheduled =
            "select postrider.emit('order', '1', 'due', '{}', due_at => now() + interval '1 s')::text";
        env.wait_messages([&env.text(scheduled).await?, &env.write_event().await?])
            .await
            .with_context(|| relay.log_text())?;
        expect(&env.program, "doctor", 0).await?;
        wait_for_row(&env.sql, "(select) one where not exists (select from postrider.outbox)").await?;
        relay.expect_drain().await?;
        assert_eq!(relay.count_lines("WARN"), 0, "{}", relay.log_text());
        Ok(())
    }

    #[tokio::test]
    async fn a_polling_relay_asks_for_init_after_all_tables_were_truncated() -> Result<()> {
        let server = server(Source::Polling).await?;
        let scope = Scope::create(with_shared_broker(&server).await?, "truncated").await?;
        let env =
            TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Polling).await?).await?;
        let mut relay = env.start_relay().await?;
        let tables = "select string_agg(format('%I.%I', schemaname, tablename), ', ') from pg_tables
            where schemaname in ('postrider', 'shop')";
        let truncate = format!("truncate {} restart identity cascade", env.text(tables).await?);
        // The statement can deadlock with the relay, which locks the tables in another order.
        eventually("the tables to be truncated", LIMIT, async || Ok(env.execute(&truncate).await.ok()))
            .await?;

        let log = relay.expect_exit(1).await?;
        let (report, _) = expect(&env.program, "doctor", 1).await?;
        let (_, error) = expect(&env.admin, "prune --older-than 1d --yes", 1).await?;
        for output in [log, report, error] {
            assert!(output.contains("postrider init") && !output.contains("wal_level"), "{output}");
        }
        expect(&env.admin, "init", 0).await?;
        expect(&env.program, "doctor", 0).await?;
        env.expect_delivery().await
    }
}

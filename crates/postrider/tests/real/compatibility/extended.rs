//! Upgrades the recorded databases with the current binary.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use testenv::{Postgres, PostgresOptions, eventually};

use super::releases::Releases;
use super::scenario::{self, wait_states};
use super::{RELEASES, configuration, deferred, dumps, expect_entries, is_supported, waiting};
use crate::support::{LIMIT, TestEnv, command, expect, expect_fatal_error};

/// Relations, columns, indexes, function definitions, comments and privileges of the schema.
const DEFINITIONS: &str = "
select concat_ws(' ', table_name, column_name, udt_name, is_nullable, column_default)
    from information_schema.columns where table_schema = 'postrider'
union select concat_ws(' ', relname, relpersistence) from pg_class where relnamespace = 'postrider'::regnamespace
union select indexdef from pg_indexes where schemaname = 'postrider'
union select pg_get_functiondef(oid) from pg_proc where pronamespace = 'postrider'::regnamespace
union select concat_ws(' ', identity, description)
    from pg_description, pg_identify_object(classoid, objoid, objsubid) where schema = 'postrider'
union select concat_ws(' ', grantee, privilege_type, table_name)
    from information_schema.table_privileges where table_schema = 'postrider'
union select concat_ws(' ', grantee, privilege_type, table_name, column_name)
    from information_schema.column_privileges where table_schema = 'postrider'
union select concat_ws(' ', grantee, routine_name)
    from information_schema.routine_privileges where routine_schema = 'postrider'";

async fn definitions(env: &TestEnv) -> Result<BTreeSet<String>> {
    Ok(env.sql.query(DEFINITIONS, &[]).await?.iter().map(|row| row.get(0)).collect())
}

/// `init` does not alter an existing outbox, so the manual has statements that add its newer columns.
const ALTER_OUTBOX: &str = "
alter table postrider.outbox add column if not exists due_at timestamptz;
alter table postrider.outbox add column if not exists insert_order bigint;
alter table postrider.outbox alter column insert_order set default extract(epoch from clock_timestamp()) * 1000000";

async fn expect_same_definitions(left: &TestEnv, right: &TestEnv) -> Result<()> {
    let differences = &definitions(left).await? ^ &definitions(right).await?;
    ensure!(differences.is_empty(), "the schemas differ: {differences:#?}");
    Ok(())
}

async fn empty_database(server: &Postgres) -> Result<TestEnv> {
    // The recorded dumps name the standard roles, and one server takes all of them.
    TestEnv::sharing_roles_on(server, "upgrade").await
}

/// Starts a server without any roles, and installs everything with the binary alone.
async fn fresh_installation() -> Result<(Postgres, TestEnv)> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = empty_database(&server).await?;
    expect(&env.admin, "init --roles", 0).await?;
    expect(&env.admin, "init --inbox", 0).await?;
    env.execute("alter role RELAY_ROLE password 'relay-secret'").await?;
    Ok((server, env))
}

/// Loads a release's configuration and one of its dumps.
async fn load(server: &Postgres, release: &Path, dump: &str) -> Result<TestEnv> {
    let mut env = empty_database(server).await?;
    env.execute("set check_function_bodies = off").await?;
    env.execute(&dumps::read(&release.join(dump), env.name())?).await?;
    // The dump was recorded with another broker.
    env.execute("do $$ begin update postrider.relay set brokers = null; exception when undefined_column then null; end $$").await?;
    for program in [&mut env.base.admin, &mut env.base.program] {
        // The rows have the dates of their recording, so the default retention would delete the finished ones a week later.
        *program = program
            .clone()
            .env("POSTRIDER_CONFIG", configuration(release, "postrider.toml")?)
            .set("quarantine.retention_days", "36500");
    }
    waiting::declare_queue(&env, &[]).await?;
    Ok(env)
}

/// Loads a release's WAL database. A dump contains no slot, so this creates one after the recorded positions and
/// points the relay's row and its erasures at this cluster.
async fn restore(server: &Postgres, release: &Path) -> Result<TestEnv> {
    let mut env = load(server, release, "database.dump").await?;
    // The recorded events stay parked until a test retries them.
    env.set("quarantine.auto_retry", "false");
    let name = env.name();
    let is_behind = "select (pg_current_wal_lsn() <= greatest(
        (select max(greatest(commit_lsn, command_lsn)) from postrider.quarantine),
        (select max((argument #>> '{erasure,before}')::pg_lsn) from postrider.command)))::text";
    while env.text(is_behind).await? == "true" {
        env.execute("select pg_current_xact_id(), pg_switch_wal()").await?;
    }
    env.execute(&format!("select pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    env.execute(
        "update postrider.relay set publication_oid = p.oid, system_identifier = c.system_identifier,
             watermark = s.confirmed_flush_lsn
         from pg_publication p, pg_control_system() c, pg_replication_slots s where s.slot_name = slot;
         update postrider.command set argument = jsonb_set(argument, '{erasure,cluster}', to_jsonb(c.system_identifier::text))
         from pg_control_system() c where argument ? 'erasure';
         do $$ begin update postrider.relay set confirmed_xid = pg_current_xact_id();
         exception when undefined_column then null; end $$",
    )
    .await?;
    env.queue.bind(&env.scope.named("unbound"), "#").await?;
    Ok(env)
}

/// Delivers the stored quarantine rows, quarantines a new event, and completes the stored inbox rows.
async fn complete_stored_work(env: &TestEnv) -> Result<()> {
    wait_states(env, "parked parked delivered delivered discarded").await?;
    for command in ["quarantine show --all", "quarantine retry --all", "inbox list", "slot list"] {
        expect(&env.admin, command, 0).await?;
    }
    for n in [3, 1, 2] {
        let message = env.next_message().await?;
        // Since 0.14.0, the recorded outbox no longer has these rows.
        let stored = "select message_id from postrider.quarantine where aggregate_type = 'order' order by commit_lsn, index";
        let id = env.text(&format!("{stored} offset {n} - 1 limit 1")).await?;
        assert_eq!((message.message_id(), &*message.body), (&*id, format!("{{\"n\" : {n}}}").as_bytes()));
    }
    env.expect_empty_queue().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, headers)
         values ('order', 'new', 'placed', '{\"nested\": []}')",
    )
    .await?;
    wait_states(env, "delivered delivered delivered delivered discarded parked").await?;
    env.execute("set role CONSUMER_ROLE; select postrider.inbox_complete('worker', 'processing', 1)").await?;
    for (id, content, verdict) in [
        ("completed", "body", "duplicate"),
        ("completed", "changed", "mismatch"),
        ("failed", "body", "process"),
        ("received", "body", "process"),
        ("processing", "body", "duplicate"),
    ] {
        assert_eq!(
            env.text(&format!("select postrider.inbox_claim('worker', '{id}', content => '{content}')"))
                .await?,
            verdict,
            "{id}"
        );
    }
    env.execute("reset role").await
}

async fn upgrade(env: &TestEnv) -> Result<()> {
    for command in ["init", "init --inbox"] {
        expect(&env.admin, command, 0).await?;
        let (second_run, _) = expect(&env.admin, command, 0).await?;
        ensure!(!second_run.contains("created"), "{second_run}");
    }
    Ok(())
}

/// Whether `init` runs before the relay starts, for each order that the release allows.
fn upgrade_orders(release: &Path) -> &'static [bool] {
    if is_supported(release) { &[false, true] } else { &[true] }
}

/// Checks that the relay and the commands refuse the schema, and that each of them says what to do.
async fn expect_refusal(env: &TestEnv) -> Result<()> {
    const PROBLEM: &str = "older than that of release 0.11.0";
    assert_eq!(expect_fatal_error(&env.admin, &[PROBLEM]).await?.fixes, ["postrider init"]);
    for line in ["quarantine retry --all", "recover", "doctor"] {
        let (stdout, stderr) = expect(&env.admin, line, 1).await?;
        let printed = stdout + &stderr;
        ensure!(printed.contains(PROBLEM) && printed.contains("postrider init\n"), "{line}: {printed}");
    }
    expect(&env.admin, "init --dry-run", 0).await.map(drop)
}

async fn has_gaps(env: &TestEnv) -> Result<bool> {
    let status: serde_json::Value = serde_json::from_str(&expect(&env.program, "status --json", 0).await?.0)?;
    Ok(!status["gaps"].as_array().context("read the gaps")?.is_empty())
}

/// The upgrade itself is not a gap, and a later change of the publication is one.
async fn expect_gap_detection(env: &TestEnv) -> Result<()> {
    assert!(!has_gaps(env).await?);
    env.execute(&format!("alter publication {} drop table postrider.outbox", env.name())).await?;
    env.write_event().await?;
    env.execute(&format!("alter publication {} add table postrider.outbox", env.name())).await?;
    assert!(has_gaps(env).await?);
    Ok(())
}

/// The tests that begin with `more_` also complete the stored work of these releases.
#[tokio::test]
async fn the_dumps_of_all_other_releases_are_upgraded() -> Result<()> {
    let (server, fresh) = fresh_installation().await?;
    for release in Releases::Between.with("database.dump")? {
        println!("{}", release.display());
        let env = restore(&server, &release).await?;
        for command in ["init", "init --inbox"] {
            expect(&env.admin, command, 0).await?;
        }
        env.execute(ALTER_OUTBOX).await?;
        expect_same_definitions(&env, &fresh).await?;
    }
    for release in Releases::Between.with("polling.dump")? {
        println!("{}, polling", release.display());
        let env = load(&server, &release, "polling.dump").await?;
        expect(&env.admin, "init", 0).await?;
        assert!(has_gaps(&env).await?);
    }
    Ok(())
}

#[tokio::test]
async fn stored_data_is_completed_before_and_after_init() -> Result<()> {
    complete_stored_data(Releases::Outermost).await
}

#[tokio::test]
async fn more_stored_data_is_completed_before_and_after_init() -> Result<()> {
    complete_stored_data(Releases::Between).await
}

async fn complete_stored_data(releases: Releases) -> Result<()> {
    let (server, fresh) = fresh_installation().await?;
    let mut with_deferred = 0;
    for release in releases.with("database.dump")? {
        for upgrade_first in upgrade_orders(&release).iter().copied() {
            println!("{}, upgraded first: {upgrade_first}", release.display());
            let env = restore(&server, &release).await?;
            if !is_supported(&release) {
                expect_refusal(&env).await?;
            }
            let has_deferred = deferred::is_supported(&env).await?;
            if upgrade_first {
                upgrade(&env).await?;
            }
            if has_deferred {
                deferred::expect_completion(&env).await?;
                with_deferred += 1;
            }
            let mut relay = env.start_relay().await?;
            complete_stored_work(&env).await.with_context(|| relay.log_text())?;
            upgrade(&env).await?;
            env.wait_message(&env.write_event().await?).await.with_context(|| relay.log_text())?;
            relay.expect_drain().await?;
            env.execute(ALTER_OUTBOX).await?;
            expect_same_definitions(&env, &fresh).await?;
            expect_gap_detection(&env).await?;
        }
    }
    ensure!(with_deferred >= 2, "no release was recorded with deferred messages");
    Ok(())
}

#[tokio::test]
async fn pending_polled_events_and_an_open_gap_survive_an_upgrade() -> Result<()> {
    complete_polled_events(Releases::Outermost).await
}

#[tokio::test]
async fn more_pending_polled_events_and_an_open_gap_survive_an_upgrade() -> Result<()> {
    complete_polled_events(Releases::Between).await
}

async fn complete_polled_events(releases: Releases) -> Result<()> {
    let (server, _) = fresh_installation().await?;
    let fresh = empty_database(&server).await?;
    expect(&fresh.admin, "init --roles --source polling", 0).await?;
    let interface = scenario::run_polling(&fresh, true).await?;
    expect_entries("polling-interface.txt", &interface)?;
    for release in releases.with("polling.dump")? {
        for upgrade_first in upgrade_orders(&release).iter().copied() {
            println!("{}, upgraded first: {upgrade_first}", release.display());
            let mut env = load(&server, &release, "polling.dump").await?;
            env.set("recover.auto", "false");
            if !is_supported(&release) {
                expect_refusal(&env).await?;
            }
            if upgrade_first {
                expect(&env.admin, "init", 0).await?;
            }
            let mut relay = env.start_relay().await?;
            for pending in [b"2", b"3"] {
                assert_eq!(*env.next_message().await.with_context(|| relay.log_text())?.body, *pending);
            }
            relay.expect_drain().await?;
            expect(&env.admin, "init", 0).await?;
            env.execute(ALTER_OUTBOX).await?;
            expect_same_definitions(&env, &fresh).await?;
            assert!(has_gaps(&env).await?);

            expect(&env.admin, "recover", 0).await?;
            let mut relay = env.start_relay().await?;
            let missed =
                env.text("select id::text from postrider.outbox where event_type = 'missed'").await?;
            env.wait_message(&missed).await.with_context(|| relay.log_text())?;
            relay.expect_drain().await?;
            assert!(!has_gaps(&env).await?);
        }
    }
    Ok(())
}

#[tokio::test]
async fn timers_and_spilled_scheduled_and_cancelled_events_survive_an_upgrade() -> Result<()> {
    complete_waiting_events(Releases::Outermost).await
}

#[tokio::test]
async fn more_timers_and_spilled_scheduled_and_cancelled_events_survive_an_upgrade() -> Result<()> {
    complete_waiting_events(Releases::Between).await
}

async fn complete_waiting_events(releases: Releases) -> Result<()> {
    let (server, _) = fresh_installation().await?;
    let (mut with_timers, mut with_erasure) = (0, 0);
    // Every release that can schedule events can also poll.
    for release in releases.with("polling.dump")? {
        let orders = upgrade_orders(&release).iter();
        for (polling, upgrade_first) in orders.flat_map(|first| [(false, *first), (true, *first)]) {
            println!("{}, polling: {polling}, upgraded first: {upgrade_first}", release.display());
            let env = if polling {
                load(&server, &release, "polling.dump").await?
            } else {
                restore(&server, &release).await?
            };
            if !waiting::is_recorded(&env, "waiting").await? {
                break;
            }
            if upgrade_first {
                expect(&env.admin, "init", 0).await?;
            }
            with_timers += u32::from(waiting::is_recorded(&env, "timer").await?);
            with_erasure += u32::from(waiting::erasure::is_recorded(&env).await?);
            waiting::expect_completion(&env).await?;
        }
    }
    ensure!(with_timers >= 4, "no release was recorded with timers");
    ensure!(with_erasure >= 4, "no release was recorded with an erasure");
    Ok(())
}

/// The first releases recorded a cause and an erasure only in the text, and later ones kept such rows as they were.
#[tokio::test]
async fn init_takes_the_causes_of_old_rows_from_their_texts() -> Result<()> {
    let (server, _) = fresh_installation().await?;
    let env = restore(&server, &Path::new(RELEASES).join("0.14.0")).await?;
    env.execute(&format!(
        "insert into postrider.quarantine (slot, commit_lsn, index, state, scope, reason, detail, attempts, committed_at)
         select '{}', '0/1', row_number() over (), state, 'event', reason, detail, 1, now()
         from (values ('parked', 'unrouted', ''), ('parked', 'channel_closed', 'closed: 404 NOT_FOUND'),
           ('parked', 'channel_closed', 'closed: 406 PRECONDITION_FAILED'), ('released', 'follower', ''),
           ('discarded', 'unrouted', 'erased')) old (state, reason, detail)",
        env.name()
    ))
    .await?;
    expect(&env.admin, "init", 0).await?;
    let causes =
        "select string_agg(cause, ' ' order by index) from postrider.quarantine where commit_lsn = '0/1'";
    assert_eq!(env.text(causes).await?, "route route message follower erased");
    Ok(())
}

/// Up to 0.13.0, a command could leave it to the relay to change the rows.
#[tokio::test]
async fn an_unapplied_request_takes_effect_after_an_upgrade() -> Result<()> {
    const DISCARD: &str = "
        insert into postrider.command (verb, argument)
        select distinct 'discard', jsonb_build_object('slot', slot, 'before', pg_current_wal_lsn(),
            'aggregates', jsonb_build_array(encode(aggregate_key, 'hex')), 'positions', jsonb_build_array())
        from postrider.quarantine where aggregate_id = 'parked'";
    let (server, _) = fresh_installation().await?;
    for (version, loses_slot) in [("0.3.0", false), ("0.3.0", true), ("0.13.0", false), ("0.13.0", true)] {
        println!("{version}, the slot is lost: {loses_slot}");
        let env = restore(&server, &Path::new(RELEASES).join(version)).await?;
        env.execute(DISCARD).await?;
        if loses_slot {
            env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
        }
        expect(&env.admin, "init", 0).await?;
        let mut relay = env.start_relay().await?;
        wait_states(&env, "discarded discarded delivered delivered discarded").await?;
        relay.expect_drain().await?;
    }
    Ok(())
}

/// The `decide` of version 14 leaves the rows to a relay that has not recorded its session.
#[tokio::test]
async fn on_the_schema_of_0_13_a_decision_waits_for_a_starting_relay() -> Result<()> {
    let (server, _) = fresh_installation().await?;
    let env = load(&server, &Path::new(RELEASES).join("0.13.0"), "polling.dump").await?;
    env.execute(&format!(
        "update postrider.quarantine set state = 'parked' where state = 'waiting';
         select postrider.acquire_lease('{}', '1/1', '1 hour', false)",
        env.name()
    ))
    .await?;
    let last_id = "select last_value::text from postrider.command_id_seq";
    let before = env.text(last_id).await?;
    let release = async {
        eventually("an attempt", LIMIT, async || Ok((env.text(last_id).await? != before).then_some(())))
            .await?;
        env.execute("update postrider.poller set holder = null, lease_until = '-infinity'").await
    };
    tokio::try_join!(expect(&env.admin, "quarantine retry --all --no-wait", 0), release)?;
    let applied =
        format!("select bool_and(argument ? 'applied')::text from postrider.command where id > {before}");
    assert_eq!(env.text(&applied).await?, "true");
    assert_eq!(
        env.text("select count(*)::text from postrider.quarantine where state = 'parked'").await?,
        "0"
    );
    Ok(())
}

#[tokio::test]
async fn doctor_and_the_inbox_commands_tell_old_schemas_from_supported_ones() -> Result<()> {
    let (server, _) = fresh_installation().await?;
    let previous = Path::new(RELEASES).join("0.13.0");
    for env in [restore(&server, &previous).await?, load(&server, &previous, "polling.dump").await?] {
        let doctor = command(&env.program, "doctor").await?.stdout;
        ensure!(doctor.contains("are in place") && !doctor.contains("PR-015"), "{doctor}");
        // A migration tool may apply schema.sql alone.
        env.execute("drop function postrider.delivered_below").await?;
        expect_refusal(&env).await?;
        expect(&env.admin, "init", 0).await?;
        expect(&env.admin, "quarantine list", 0).await?;
    }
    let env = restore(&server, &Path::new(RELEASES).join("0.6.0")).await?;
    let (_, error) = expect(&env.admin, "inbox list", 1).await?;
    ensure!(error.contains("cure: postrider init --inbox\n"), "{error}");
    Ok(())
}

#[tokio::test]
async fn the_printed_sql_files_install_the_same_as_init() -> Result<()> {
    let (server, fresh) = fresh_installation().await?;
    fresh.expect_delivery().await?;
    let manual = empty_database(&server).await?;
    let names = manual.admin.expect(&["sql"]).await?;
    for name in names.lines().filter(|name| !matches!(*name, "outbox_partitioned" | "polling")) {
        manual.execute(&manual.admin.expect(&["sql", name]).await?).await?;
    }
    expect_same_definitions(&manual, &fresh).await?;

    let without_roles = empty_database(&server).await?;
    expect(&without_roles.admin, "init", 0).await?;
    let granted = definitions(&without_roles).await?.into_iter().find(|line| line.starts_with("postrider_"));
    assert_eq!(granted, None, "roles of another database get no privileges");
    Ok(())
}

#[tokio::test]
async fn functions_are_replaced_unless_the_schema_is_newer() -> Result<()> {
    let partitioned = include_str!("../../../../../sql/outbox_partitioned.sql");
    let modified = partitioned.replace("\nbegin\n", "\nbegin -- modified\n");
    let env = TestEnv::with_tables("functions", &modified, &[]).await?;
    let any_modified = "select exists (select from pg_proc where prosrc like '%-- modified%')::text";
    assert_eq!(env.text(any_modified).await?, "false");

    env.execute(&modified).await?;
    env.execute(
        "create or replace function postrider.schema_version() returns integer language sql as 'select 999'",
    )
    .await?;
    expect(&env.admin, "init", 0).await?;
    assert_eq!(env.text(any_modified).await?, "true");
    assert_eq!(env.text("select postrider.schema_version()::text").await?, "999");
    Ok(())
}

#[tokio::test]
async fn a_grant_without_effect_is_reported() -> Result<()> {
    let env = TestEnv::new("grants").await?;
    env.execute("revoke delete on postrider.command from RELAY_ROLE").await?;
    let (_, error) = expect(&env.program, "init", 1).await?;
    ensure!(
        error.contains("privileges on postrider.command") && error.contains("run it as postgres"),
        "{error}"
    );
    Ok(())
}

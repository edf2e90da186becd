//! A copy of a database sends none of the original's events, and the original is not taken for a copy.

use anyhow::{Result, ensure};
use testenv::consumer::{Queue, QueueKind, drain};
use testenv::{Link, Postgres, PostgresOptions, Protocol, Scope, Source, eventually};

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, command, expect, with_shared_broker};

const COMMANDS: [&str; 2] = ["postrider identity new --yes", "postrider identity keep --yes"];

async fn start_server() -> Result<Postgres> {
    Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) }).await
}

async fn identity(env: &TestEnv) -> Result<String> {
    env.text(&format!("select identity::text from postrider.relay where slot = '{}'", env.name())).await
}

async fn wait_until(env: &TestEnv, condition: &str) -> Result<()> {
    let query = format!("select (({condition}) is true)::text");
    eventually(condition, LIMIT, async || Ok((env.text(&query).await? == "true").then_some(()))).await
}

async fn wait_recorded(env: &TestEnv) -> Result<()> {
    wait_until(env, "select brokers #>> '{0,names,0}' like '%@%' from postrider.relay").await
}

/// Pretends that the relay has published to another broker with the same virtual host.
async fn record_other_broker(env: &TestEnv) -> Result<()> {
    env.execute(
        r#"update postrider.relay set brokers = '[{"vhost": "/", "addresses": ["old.invalid:5672"], "names": ["rabbit@old"]}]'"#,
    )
    .await
}

async fn expect_refusal(env: &TestEnv, line: &str, values: &[&str]) -> Result<()> {
    let (stdout, stderr) = expect(if line == "run" { &env.program } else { &env.admin }, line, 1).await?;
    let printed = stdout + &stderr;
    ensure!(COMMANDS.iter().chain(values).all(|part| printed.contains(part)), "{line}: {printed}");
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Dump,
    BaseBackup,
    Subscriber,
    Template,
}

/// A stopped relay that has a delivered event, a pending one, a discarded one, a stored timer and a consumer.
async fn production(server: &Postgres, source: Source) -> Result<TestEnv> {
    let scope = Scope::create(with_shared_broker(server).await?, "original").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let mut relay = env.start_relay().await?;
    env.execute("select postrider.emit('order', '1', 'reminded', '{}', due_at => now() + interval '1 day')")
        .await?;
    env.wait_message(&env.write_event().await?).await?;
    env.wait_rows("the timer", |rows| rows.len() == 1).await?;
    wait_recorded(&env).await?;
    relay.expect_drain().await?;
    env.wait_slot_free().await?;
    env.write_event().await?;
    env.execute(
        "update postrider.quarantine set due_at = now();
         insert into postrider.consumer (slot, name, queue, bindings, has_inbox)
         select slot, 'billing', 'billing', '{#}', true from postrider.relay;
         insert into postrider.quarantine (slot, commit_lsn, index, state, scope, reason, detail, attempts, committed_at, outbox_id)
         select slot, '0/1', 0, 'discarded', 'event', 'unroutable', '', 1, now(), gen_random_uuid() from postrider.relay",
    )
    .await?;
    Ok(env)
}

/// Copies the database. Returns the copy's server if it has its own, and a fixture that still has the original's broker.
async fn copy(original: &mut TestEnv, server: &Postgres, kind: Kind) -> Result<(Option<Postgres>, TestEnv)> {
    let name = original.name().to_owned();
    let other = match kind {
        Kind::Template => {
            let scope = Scope::create(original.scope.addresses().clone(), "template").await?;
            original.sql = server.connect("postgres").await?;
            original.execute(&format!("drop database {}", scope.name())).await?;
            original.execute(&format!("create database {} template {name}", scope.name())).await?;
            original.sql = original.scope.connect().await?;
            let mut base = original.base.clone();
            base.admin = base.admin.set("postgres.url", scope.admin_url());
            base.program = base
                .program
                .set("postgres.url", scope.postgres_url(original.scope.roles().relay(), "relay-secret"));
            return Ok((None, TestEnv { base, sql: scope.connect().await? }));
        }
        Kind::BaseBackup => {
            let mut other = server.base_backup().await?;
            other.start_again().await?;
            other
        }
        Kind::Dump | Kind::Subscriber => {
            let other = start_server().await?;
            other.create_database(&name).await?;
            original.dump_into(&other, if kind == Kind::Dump { &[] } else { &["--schema-only"] }).await?;
            other
        }
    };
    let copy =
        TestEnv::with_queue(original.scope.restored_on(other.port()).await?, original.queue.clone()).await?;
    copy.grant().await?;
    if kind == Kind::Subscriber {
        original.execute("create publication everything for all tables").await?;
        copy.execute("alter table postrider.outbox disable trigger user").await?;
        let url = original.scope.admin_url();
        copy.execute(&format!("create subscription staging connection '{url}' publication everything"))
            .await?;
        wait_until(&copy, "select every(srsubstate in ('s', 'r')) from pg_subscription_rel").await?;
        copy.execute("drop subscription staging").await?;
        original.execute("drop publication everything").await?;
    }
    Ok((Some(other), copy))
}

/// Gives each kind of copy a virtual host of its own, and follows the printed advice.
async fn copies_send_nothing_old(source: Source, kinds: &[Kind]) -> Result<()> {
    let server = start_server().await?;
    let mut original = production(&server, source).await?;
    let mut staging = original.scope.clone();
    staging.take_vhost().await?;
    let queue = Queue::bound(&staging.amqp_url(), staging.name(), QueueKind::Classic, staging.name()).await?;
    let vhosts = ["virtual host \"/\"", &format!("virtual host {:?}", staging.vhost())].map(str::to_owned);
    for &kind in kinds {
        println!("{source}: {kind:?}");
        let (_server, mut copy) = copy(&mut original, &server, kind).await?;
        copy.set("rabbitmq.url", &staging.amqp_url());
        copy.queue = queue.clone();

        // A deployment runs `init`, which fails if the slot is the original's.
        let init = command(&copy.admin, "init").await?;
        let needs_name = kind == Kind::Template && source == Source::Wal;
        ensure!(needs_name || (init.code == Some(0) && init.stderr.contains(COMMANDS[0])), "{init}");
        for line in ["run", "recover", "init --existing publish", "doctor"] {
            if !needs_name || !line.starts_with("init") {
                expect_refusal(&copy, line, &[&vhosts[0], &vhosts[1]]).await?;
            }
        }
        let mut line = "identity new".to_owned();
        if needs_name {
            line = format!("{line} --replaces {}", copy.name());
            ensure!(expect(&copy.admin, "identity new --yes", 1).await?.1.contains(&line));
            copy.set("postgres.slot", &copy.scope.named("copy"));
        }
        ensure!(expect(&copy.admin, &line, 2).await?.1.contains("1 stored event"));
        assert_eq!(identity(&copy).await?, identity(&original).await?);
        expect(&copy.admin, &format!("{line} --yes"), 0).await?;

        assert_ne!(
            copy.text("select identity::text from postrider.relay").await?,
            identity(&original).await?
        );
        assert_eq!(copy.text("select source from postrider.relay").await?, source.to_string());
        assert_eq!(copy.text("select count(*)::text from postrider.consumer").await?, "0");
        let stored =
            "select string_agg(state, ' ') from postrider.quarantine join postrider.relay using (slot)";
        assert_eq!(copy.text(stored).await?, "discarded");
        let mut relay = copy.start_relay().await?;
        let id = copy.write_event().await?;
        assert_eq!(copy.next_message().await?.message_id(), id, "{}", relay.log_text());
        relay.expect_drain().await?;
        copy.expect_empty_queue().await?;
    }

    // The original still has its timer and its pending event, and no command discards them while it runs.
    original.execute("delete from postrider.consumer").await?;
    let mut relay = original.start_relay().await?;
    ensure!(expect(&original.admin, "identity new --yes", 1).await?.1.contains("is running"));
    original.next_message().await?;
    original.next_message().await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_dump_and_a_base_backup_send_nothing_old() -> Result<()> {
    tokio::try_join!(
        Box::pin(copies_send_nothing_old(Source::Wal, &[Kind::BaseBackup])),
        Box::pin(copies_send_nothing_old(Source::Polling, &[Kind::Dump])),
    )
    .map(drop)
}

#[tokio::test]
async fn a_move_needs_one_confirmation_and_a_second_site_none() -> Result<()> {
    let mut env = TestEnv::new("moved broker").await?;
    let before = identity(&env).await?;
    expect(&env.admin, "identity allow --yes", 1).await?;
    record_other_broker(&env).await?;
    let pending = env.write_event().await?;

    // A broker that is down cannot be told from the recorded one, so the relay waits for its answer.
    let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    link.refuse().await?;
    let proxied = env.program.clone().set("rabbitmq.url", link.through(&env.scope.amqp_url()));
    let mut relay = RelayProcess::start(&proxied.clone().set("retry.max_ms", "200"))?;
    relay.wait_reason("broker", LIMIT).await?;
    link.accept().await?;
    let log = relay.expect_exit(1).await?;
    ensure!(COMMANDS.iter().all(|command| log.contains(command)), "{log}");
    expect_refusal(&env, "run", &["old.invalid:5672 (cluster rabbit@old)", "127.0.0.1"]).await?;
    expect_refusal(&env, "doctor", &["PR-155"]).await?;
    env.expect_empty_queue().await?;

    expect(&env.admin, "identity allow", 2).await?;
    ensure!(expect(&env.admin, "identity allow --yes", 0).await?.0.contains("old.invalid"));
    env.expect_delivery_of(&pending).await?;

    record_other_broker(&env).await?;
    expect(&env.admin, "identity keep", 2).await?;
    ensure!(!expect(&env.admin, "identity keep --yes", 0).await?.0.contains("old.invalid"));
    // The same broker is recognized behind a proxy, whose address is then recorded too.
    env.program = proxied;
    let mut relay = env.start_relay().await?;
    wait_until(&env, "select jsonb_array_length(brokers #> '{0,addresses}') = 2 from postrider.relay")
        .await?;
    env.wait_message(&env.write_event().await?).await?;
    relay.expect_drain().await?;

    let (shown, _) = expect(&env.admin, "identity show", 0).await?;
    ensure!(shown.contains(&before) && !shown.contains("guest"), "{shown}");
    env.wait_slot_free().await?;
    expect(&env.admin, "init --source polling", 0).await?;
    assert_eq!(expect(&env.admin, "identity show", 0).await?.0, shown);
    Ok(())
}

impl TestEnv {
    async fn expect_delivery_of(&self, id: &str) -> Result<()> {
        let mut relay = self.start_relay().await?;
        self.wait_message(id).await?;
        relay.expect_drain().await
    }
}

#[tokio::test]
async fn a_running_relay_records_its_broker_once_the_schema_is_upgraded() -> Result<()> {
    let env = TestEnv::new("late columns").await?;
    env.execute("alter table postrider.relay drop identity, drop brokers").await?;
    let mut relay = env.start_relay().await?;
    env.wait_message(&env.write_event().await?).await?;
    expect(&env.admin, "init", 0).await?;
    wait_recorded(&env).await?;
    env.wait_message(&env.write_event().await?).await?;
    relay.expect_drain().await
}

/// Restores an outbox with a row that was given up and one that is unsent, and recovers it.
async fn recovery_leaves_out(is_dismissed: bool, is_in_place: bool) -> Result<()> {
    let old = start_server().await?;
    let other = if is_in_place { None } else { Some(start_server().await?) };
    let new = other.as_ref().unwrap_or(&old);
    let env = TestEnv::uninitialized_on(&old, "given up").await?;
    if is_dismissed {
        for line in ["init", "slot drop --yes"] {
            expect(&env.admin, line, 0).await?;
        }
        env.write_event().await?;
        for line in ["slot create", "recover --dismiss --yes"] {
            expect(&env.admin, line, 0).await?;
        }
    } else {
        env.execute(postrider_postgres::SCHEMA_SQL).await?;
        env.write_event().await?;
        expect(&env.admin, "init --existing skip", 0).await?;
    }
    let unsent = env
        .text("select postrider.emit('order', '1', 'placed', '{}', occurred_at => '2001-01-01')::text")
        .await?;
    if is_in_place {
        env.execute("select pg_drop_replication_slot(slot_name) from pg_replication_slots").await?;
        env.dump_into(new, &["--clean", "--if-exists"]).await?;
    } else {
        new.create_database(env.name()).await?;
        env.dump_into(new, &[]).await?;
    }
    let restored = env.admin.clone().set("postgres.url", new.admin_url(env.name()));
    if is_dismissed {
        expect(&restored, "init", 0).await?;
    }
    let output = command(&restored, "recover").await?;
    ensure!(output.code == Some(0) && output.stderr.contains("delivered or given up"), "{output}");
    let sent = drain(&env.queue).await?;
    assert_eq!(
        sent.iter().map(|message| message.message_id().to_owned()).collect::<Vec<_>>(),
        [unsent],
        "{output}"
    );
    Ok(())
}

#[tokio::test]
async fn rows_that_were_given_up_stay_so_after_a_restore() -> Result<()> {
    tokio::try_join!(
        Box::pin(recovery_leaves_out(false, false)),
        Box::pin(recovery_leaves_out(true, false)),
        Box::pin(recovery_leaves_out(false, true))
    )
    .map(drop)
}

/// A dump that is restored on the same server has the lease, whose session still exists.
#[tokio::test]
async fn a_session_in_another_database_holds_no_lease() -> Result<()> {
    let scope = TestEnv::scope_with_schema("copied lease").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, Source::Polling).await?).await?;
    let original = Scope::shared("original lease").await?;
    for (session, expected) in [(env.scope.connect().await?, "true"), (original.connect().await?, "false")] {
        let pid: i32 = session.query_one("select pg_backend_pid()", &[]).await?.get(0);
        env.execute(&format!(
            "update postrider.poller
             set holder = 'a', holder_pid = {pid}, server_start = pg_postmaster_start_time(), lease_until = 'infinity'"
        ))
        .await?;
        assert_eq!(env.text("select postrider.is_leased(p)::text from postrider.poller p").await?, expected);
    }
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn other_copies_of_a_wal_relay_send_nothing_old() -> Result<()> {
        copies_send_nothing_old(Source::Wal, &[Kind::Dump, Kind::Subscriber, Kind::Template]).await
    }

    #[tokio::test]
    async fn other_copies_of_a_polling_relay_send_nothing_old() -> Result<()> {
        copies_send_nothing_old(Source::Polling, &[Kind::BaseBackup, Kind::Subscriber, Kind::Template]).await
    }
}

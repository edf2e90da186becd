//! `doctor` fails at obstacles that no check knows, because it does what the relay does, and leaves no trace.

use anyhow::{Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::{Scope, Source};

use super::fixture::{Doctor, PASSWORD, fixes};
use crate::support::{BINARY, RelayProcess, TestEnv, expect};

const FUNCTIONS: &str = "
    create function refuse() returns trigger language plpgsql as $$ begin raise 'not today'; end $$;
    create function undo() returns trigger language plpgsql as $$ begin return old; end $$;
    create function skip() returns trigger language plpgsql as $$ begin return null; end $$;
    alter table postrider.outbox add sent_at timestamptz;
    create table archive (like postrider.outbox);
    grant insert on archive to RELAY_ROLE;
    grant update, delete on postrider.outbox to RELAY_ROLE";

/// Everything that `doctor` could change.
const STATE: &str = "select concat(
    (select array_agg(t::text) from postrider.relay t), (select array_agg(t::text) from postrider.acknowledgement t),
    (select array_agg(concat(t, t.xmax)) from postrider.outbox t),
    (select array_agg(t::text) from postrider.quarantine t), (select array_agg(t::text) from postrider.existing t),
    (select array_agg(t::text) from archive t), (select array_agg(last_value order by sequencename) from pg_sequences),
    (select array_agg(confirmed_flush_lsn) from pg_replication_slots where database = current_database()))";

/// The step that causes an obstacle, the finding, a part of its text, and the step that removes the obstacle. No fix
/// may be printed, because `doctor` cannot know one.
type Obstacle = [&'static str; 4];

const BOTH_SOURCES: [Obstacle; 10] = [
    [
        "alter table postrider.quarantine add constraint no_bodies check (body is null)",
        "PR-120",
        "no_bodies",
        "alter table postrider.quarantine drop constraint no_bodies",
    ],
    [
        "create trigger t before insert on postrider.quarantine for each row execute function skip()",
        "PR-120",
        "no effect; look for a rule or a trigger on postrider.quarantine",
        "drop trigger t on postrider.quarantine",
    ],
    [
        "create constraint trigger t after update on postrider.relay initially deferred for each row execute function refuse()",
        "PR-120",
        "not today, in the function public.refuse()",
        "drop trigger t on postrider.relay",
    ],
    [
        "create rule r as on update to postrider.relay do instead nothing",
        "PR-120",
        "look for a rule or a trigger on postrider.relay",
        "drop rule r on postrider.relay",
    ],
    [
        "create publication other for table postrider.quarantine; alter table postrider.quarantine replica identity nothing",
        "PR-120",
        "replica identity",
        "drop publication other",
    ],
    [
        "alter table postrider.outbox add constraint unsent check (sent_at is null)",
        "PR-057",
        "outbox.published_at cannot work",
        "alter table postrider.outbox drop constraint unsent",
    ],
    [
        "create trigger t before update on postrider.outbox for each row execute function undo()",
        "PR-057",
        "no effect; look for a rule or a trigger on postrider.outbox",
        "drop trigger t on postrider.outbox",
    ],
    ["set http.token_file = /nonexistent/token", "PR-001", "http.token_file", "restore"],
    [
        "create table refers as select id from postrider.outbox; alter table refers add foreign key (id) references postrider.outbox",
        "PR-057",
        "refers_id_fkey",
        "drop table refers",
    ],
    [
        "alter table archive add reviewer text not null",
        "PR-057",
        "prune.older_than cannot work",
        "alter table archive drop reviewer",
    ],
];

const WAL: [Obstacle; 1] = [[
    "alter table postrider.existing add constraint nothing check (false)",
    "PR-057",
    "recover.auto cannot work",
    "alter table postrider.existing drop constraint nothing",
]];

const POLLING: [Obstacle; 3] = [
    ["revoke select on pg_locks from public", "PR-120", "pg_locks", "grant select on pg_locks to public"],
    [
        "alter table postrider.poller add constraint nobody check (holder is null)",
        "PR-120",
        "take the lease",
        "alter table postrider.poller drop constraint nobody",
    ],
    [
        "create trigger t after delete on postrider.captured for each row execute function refuse()",
        "PR-120",
        "not today",
        "drop trigger t on postrider.captured",
    ],
];

const BROKER: [Obstacle; 7] = [
    [
        r#"rabbitmqctl set_user_limits {user} {"max-channels":0}"#,
        "PR-120",
        "number of channels",
        "rabbitmqctl clear_user_limits {user} all",
    ],
    [
        r#"rabbitmqctl set_vhost_limits -p {vhost} {"max-connections":0}"#,
        "PR-120",
        "connection limit",
        r#"rabbitmqctl set_vhost_limits -p {vhost} {"max-queues":1}"#,
    ],
    ["set canary.every_s = 1", "PR-057", "queue limit", "rabbitmqctl clear_vhost_limits -p {vhost}"],
    ["set rabbitmq.exchange = amq.mine", "PR-120", "reserved prefix", "set rabbitmq.exchange = {n}_new"],
    ["set rabbitmq.exchange_type = x-unknown", "PR-120", "x-unknown", "restore"],
    ["set rabbitmq.routes = postrider.outbox absent", "PR-120", "no exchange 'absent'", "restore"],
    // The test key is allowed, but the key of the event is not.
    [
        "rabbitmqctl set_topic_permissions -p {vhost} {user} {n} ^postrider .*",
        "PR-068",
        "order.placed",
        "rabbitmqctl clear_topic_permissions -p {vhost} {user}",
    ],
];

async fn expect_error(doctor: &mut Doctor, [cause, number, text, remedy]: Obstacle) -> Result<()> {
    doctor.step(cause).await?;
    let mut errors = doctor.findings().await?;
    errors.retain(|finding| finding["level"] == "error");
    let is_found =
        errors.iter().any(|finding| finding["number"] == number && finding.to_string().contains(text));
    let has_fix = errors.iter().flat_map(fixes).any(|fix| !fix.starts_with("rabbitmqctl list_"));
    ensure!(is_found && !has_fix, "{cause}: {errors:#?}");
    doctor.step(remedy).await
}

#[tokio::test]
async fn an_unmarked_row_is_found_behind_many_marked_ones() -> Result<()> {
    let mut env = TestEnv::new("marked rows").await?;
    env.execute(FUNCTIONS).await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, sent_at)
         select 'order', n, 'sent', now() from generate_series(1, 2000) n",
    )
    .await?;
    env.write_event().await?;
    env.set("outbox.published_at", "sent_at");
    let constraint =
        "alter table postrider.outbox add constraint status check (sent_at is null or event_type = 'sent')";
    let obstacle =
        [constraint, "PR-057", "\\\"status\\\"", "alter table postrider.outbox drop constraint status"];
    expect_error(&mut Doctor::new(env), obstacle).await
}

/// An update or a delete stays in the statistics even if it is rolled back. The partition could then have had rows when it
/// was attached.
#[tokio::test]
async fn a_rehearsal_opens_no_gap_in_a_new_partition() -> Result<()> {
    let mut env = TestEnv::new("new partition").await?;
    let name = env.name().to_owned();
    env.execute(&format!(
        "create table events (like postrider.outbox including defaults, sent_at timestamptz) partition by list (event_type);
         alter table events drop due_at, replica identity full;
         grant select, update, delete on events to RELAY_ROLE;
         alter publication {name} set table events;
         alter publication {name} set (publish_via_partition_root = true)"
    ))
    .await?;
    for (key, value) in
        [("outbox.table", "public.events"), ("outbox.published_at", "sent_at"), ("prune.older_than", "1d")]
    {
        env.set(key, value);
    }
    env.admin.expect(&["init"]).await?;
    env.admin.expect(&["recover", "--dismiss", "--yes"]).await?;
    env.start_relay().await?.expect_drain().await?;
    env.execute("create table placed (like events)").await?;
    env.execute("alter table events attach partition placed for values in ('placed')").await?;
    env.execute(
        "insert into events (aggregate_type, aggregate_id, event_type) values ('order', '1', 'placed')",
    )
    .await?;
    expect(&env.program, "doctor", 0).await?;
    assert_eq!(env.text("select xmax::text from events").await?, "0", "the row was locked or changed");
    assert_eq!(env.gap_causes().await?, "");
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn a_migration_that_locks_the_outbox_is_not_an_error() -> Result<()> {
        let mut env = TestEnv::new("locked outbox").await?;
        env.execute(FUNCTIONS).await?;
        env.write_event().await?;
        for (key, value) in [("outbox.published_at", "sent_at"), ("prune.older_than", "1d")] {
            env.set(key, value);
        }
        env.execute("begin; lock table postrider.outbox").await?;
        let (stdout, _) = expect(&env.program, "doctor", 0).await?;
        ensure!(
            stdout.contains("prune.older_than was not fully tried") && !stdout.contains("cannot work"),
            "{stdout}"
        );
        Ok(())
    }

    #[tokio::test]
    async fn a_lock_of_another_application_on_the_relays_row_is_an_error() -> Result<()> {
        let mut doctor = Doctor::new(TestEnv::new("locked row").await?);
        let lock = "begin; select from postrider.relay for update";
        expect_error(&mut doctor, [lock, "PR-120", "lock the row in postrider.relay", "rollback"]).await?;
        expect(&doctor.program, "doctor", 0).await.map(drop)
    }

    #[tokio::test]
    async fn obstacles_in_the_database_are_errors_without_advice() -> Result<()> {
        for (source, own) in [(Source::Wal, &WAL[..]), (Source::Polling, &POLLING[..])] {
            let scope = Scope::shared("obstacles").await?;
            let mut env =
                TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
            env.execute(FUNCTIONS).await?;
            let id = env.write_event().await?;
            for (key, value) in [
                ("outbox.published_at", "sent_at"),
                ("prune.older_than", "1d"),
                ("prune.archive_table", "public.archive"),
            ] {
                env.set(key, value);
            }
            let mut doctor = Doctor::new(env);
            for obstacle in BOTH_SOURCES.iter().chain(own) {
                expect_error(&mut doctor, *obstacle).await?;
            }

            let env = &doctor.env;
            // The relay's own settings override these.
            env.execute(&format!(
                "alter role RELAY_ROLE in database {0} set default_transaction_read_only = on;
                 alter role RELAY_ROLE in database {0} set default_transaction_isolation = serializable",
                env.name()
            ))
            .await?;
            let before = env.text(STATE).await?;
            expect(&env.program, "doctor", 0).await?;
            assert_eq!(env.text(STATE).await?, before);
            let mut relay = env.start_relay().await?;
            env.wait_message(&id).await?;
            expect(&env.program, "doctor", 0).await?;
            env.wait_message(&env.write_event().await?).await?;
            relay.expect_drain().await?;
            assert_eq!(relay.count_lines("WARN"), 0, "{}", relay.log_text());
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_connection_limit_is_an_error_if_the_relay_would_not_fit() -> Result<()> {
        let mut env = TestEnv::new("connection limit").await?;
        let role = env.scope.named("role");
        env.execute(&format!(
            "create role {role} login replication password '{PASSWORD}' in role RELAY_ROLE"
        ))
        .await?;
        env.program = env.program.clone().set("postgres.url", env.scope.postgres_url(&role, PASSWORD));
        let mut doctor = Doctor::new(env);
        for object in [format!("role {role}"), format!("database {}", doctor.env.name())] {
            doctor.step(&format!("alter {object} connection limit 2")).await?;
            let finding = doctor.find("PR-005").await?;
            assert_eq!(finding["level"], "error");
            assert_eq!(fixes(&finding), [format!("alter {object} connection limit -1")]);
            doctor.step(&fixes(&finding)[0]).await?;
        }
        expect(&doctor.program, "doctor", 0).await?;
        doctor.env.expect_delivery().await
    }

    #[tokio::test]
    async fn obstacles_in_the_broker_are_errors() -> Result<()> {
        let mut scope = Scope::shared("broker obstacles").await?;
        scope.take_vhost().await?;
        let (user, vhost, ctl) = (scope.named("user"), scope.vhost().to_owned(), scope.ctl().clone());
        ctl.add_user(&user, "br0ker-secret").await?;
        let url = scope.amqp_url_for(&user, "br0ker-secret");
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Classic, scope.name()).await?;
        let env = TestEnv::with_queue(scope, queue).await?;
        env.admin.expect(Source::selected().init_arguments()).await?;
        env.grant().await?;
        let id = env.write_event().await?;
        let mut doctor = Doctor::new(env);
        doctor.configure("rabbitmq.url", &url);
        doctor.define("{user}", &user);
        doctor.define("{vhost}", &vhost);

        // The exchange is missing, and the user may not create it, or may not use it afterwards.
        doctor.step("set rabbitmq.exchange = {n}_new").await?;
        for (permissions, number) in [(["^$", ".*", ".*"], "PR-064"), ([".*", "^$", ".*"], "PR-067")] {
            ctl.set_permissions(&vhost, &user, permissions).await?;
            let found = doctor.findings().await?;
            let error = found.iter().find(|finding| finding["level"] == "error");
            ensure!(
                error.is_some_and(|error| error["number"] == number && fixes(error).len() == 1),
                "{found:#?}"
            );
        }
        ctl.set_permissions(&vhost, &user, [".*", ".*", ".*"]).await?;
        doctor.step("restore").await?;
        for obstacle in BROKER {
            expect_error(&mut doctor, obstacle).await?;
        }

        for step in ["set canary.every_s = 1", "set rabbitmq.exchange = {n}_new"] {
            doctor.step(step).await?;
        }
        expect(&doctor.program, "doctor", 0).await?;
        for list in ["list_exchanges", "list_queues"] {
            let names = ctl.run(&[list, "-p", &vhost, "name"]).await?;
            assert!(!names.contains("_new") && !names.contains("canary"), "{names}");
        }
        doctor.env.expect_empty_queue().await?;
        doctor.step("restore").await?;
        let mut relay = RelayProcess::start(&doctor.program)?;
        doctor.env.wait_message(&id).await?;
        relay.expect_drain().await
    }
}

//! `postrider.untrusted_code` is compared with what the server really runs.

use anyhow::{Context as _, Result};

use super::installed;
use crate::support::TestEnv;

/// `f` advances a sequence whenever it runs as another role than its owner. That survives a rollback.
const APPLICATION: &str = "
    drop schema if exists app cascade; create schema app authorization table_owner;
    set role table_owner; set search_path = app;
    create sequence calls;
    create function f(integer) returns integer language plpgsql immutable as $$
    begin
        if current_user <> 'table_owner' then perform nextval('app.calls'); end if;
        return $1;
    end $$;
    create function t() returns trigger language plpgsql as $$ begin perform app.f(1); return coalesce(new, old); end $$;";

const TABLE: &str = "create table o (id integer primary key, v integer)";
const PARTS: &str =
    "create table o (id integer, v integer) partition by list (id); create table p partition of o default";

/// Statements like those of Postrider's commands.
const COMMANDS: [(&str, &str); 4] = [
    ("select", "select v::text from app.o where id < 5"),
    ("insert", "insert into app.o (id) values (2)"),
    ("update", "update app.o set v = v"),
    ("delete", "delete from app.o"),
];

const ALL: &str = "select insert update delete";

/// The owner's statements, the commands that are refused, and one of them that really runs the owner's code.
const CASES: &[(&str, &str, &str)] = &[
    ("TABLE; create index on o (abs(v)) where v > 0; alter table o add check (to_timestamp(v) < now())", "", ""),
    ("TABLE; alter table o add n bigserial, add u uuid default gen_random_uuid(), add at date default now()", "", ""),
    ("create type e as enum ('a'); create table o (id integer, v e)", "", ""),
    ("TABLE; create index on o ((v + f(1)))", ALL, "select"),
    ("TABLE; create index on o (v) where v > f(1)", ALL, "select"),
    ("PARTS; create index on p ((v + f(1)))", ALL, "select"),
    ("TABLE; create statistics s on (v + f(1)), id from o", ALL, "select"),
    (
        "create table o (id integer, v integer) partition by list ((id + f(1))); create table p partition of o default",
        ALL,
        "select",
    ),
    (
        "create function g(integer, integer) returns boolean language sql immutable as 'select app.f($1) = $2';
         create operator === (function = g, leftarg = integer, rightarg = integer);
         TABLE; create index on o (v) where v > 0 or 1 === 2",
        ALL,
        "select",
    ),
    (
        "create type e as enum ('a'); create table o (id integer, v e default 'a');
         create function g(e) returns text language sql as 'select app.f(1)::text';
         create cast (e as text) with function g",
        ALL,
        "select",
    ),
    ("TABLE; alter table o add check (f(id) > 0)", "insert update", "update"),
    ("TABLE; alter table o add check (query_to_xml('select app.f(1)', true, true, '') is not null)", "insert update", "update"),
    ("TABLE; alter table o add g integer generated always as (f(v)) stored", "insert update", "update"),
    ("TABLE; alter table o alter v set default f(1)", "insert", "insert"),
    ("create domain d integer check (f(value) > 0); create table o (id integer, v d)", "insert update", "insert"),
    ("create domain d integer default f(1); create table o (id integer, v d)", "insert", "insert"),
    ("create domain d integer check (f(value) > 0); TABLE; alter table o add check (id::d > 0)", "insert update", "update"),
    (
        "create domain inner_d integer check (f(value) > 0); create domain d integer default 1::inner_d;
         create table o (id integer, v d)",
        "insert",
        "insert",
    ),
    ("TABLE; create trigger t after insert on o for each row execute function t()", "insert", "insert"),
    ("TABLE; create trigger t before update on o for each row execute function t()", "update", "update"),
    ("PARTS; create trigger t after delete on p for each row execute function t()", "update delete", "delete"),
    (
        "create table parent (id integer, v integer) partition by list (id); create table o partition of parent default;
         create trigger t after delete on parent for each row execute function t()",
        "delete",
        "delete",
    ),
    (
        "TABLE; create trigger t before update on o for each row when (f(new.id) > 0)
         execute function suppress_redundant_updates_trigger()",
        "update",
        "update",
    ),
    ("TABLE; create rule r as on delete to o do also select f(1)", "delete", "delete"),
    ("TABLE; alter table o rename to base; create view o as select id, f(v) as v from base", ALL, "select"),
    (
        "TABLE; create table child (id integer references o on delete cascade);
         create trigger t after delete on child execute function t()",
        "delete",
        // From PostgreSQL 18 on, this trigger runs as the owner.
        "",
    ),
];

async fn text(env: &TestEnv, query: &str) -> Result<String> {
    Ok(env.sql.query_one(query, &[]).await.with_context(|| query.to_owned())?.get(0))
}

async fn has_run(env: &TestEnv) -> Result<bool> {
    Ok(text(env, "select is_called::text from app.calls").await? == "true")
}

/// Runs `statements` as the owner in a new schema, and returns as the superuser in a new session.
async fn create(env: &mut TestEnv, url: &str, statements: &str) -> Result<()> {
    let statements = statements.replace("TABLE", TABLE).replace("PARTS", PARTS);
    env.execute(&format!("{APPLICATION} {statements}")).await?;
    // A session caches the expressions that it has evaluated.
    env.sql = testenv::Sql::connect(url).await?;
    env.execute("set constraint_exclusion = off").await
}

mod versioned {
    use super::*;
    use crate::support::{shared, socket_url};

    #[tokio::test(flavor = "multi_thread")]
    async fn code_of_a_table_owner_is_found_and_not_run() -> Result<()> {
        let mut env = installed("untrusted_code").await?;
        let url = socket_url(shared().await?, "postgres", "untrusted_code");
        env.execute("create role table_owner").await?;
        let mut wrong = Vec::new();
        for (statements, expected, runs) in CASES {
            create(&mut env, &url, &format!("{statements}; insert into o (id) values (1)")).await?;
            let mut refused = Vec::new();
            for (command, statement) in COMMANDS {
                let guarded = format!(
                    "select postrider.require_trusted_code('app.o'::regclass, '{command}'); {statement}"
                );
                match env.sql.batch_execute(&format!("begin; {guarded}")).await {
                    Err(error) if error.code().is_some_and(|code| code.code() == "42501") => {
                        refused.push(command);
                    }
                    result => result.context(*statements)?,
                }
                env.execute("rollback").await?;
            }
            let ran_guarded = has_run(&env).await?;
            if let Some((_, statement)) = COMMANDS.iter().find(|(command, _)| command == runs) {
                env.execute(statement).await?;
                assert!(has_run(&env).await?, "{runs} does not run the code of: {statements}");
            }
            if ran_guarded || refused.join(" ") != *expected {
                wrong.push(format!("{statements}: refused {refused:?}, ran {ran_guarded}"));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");

        // The scan of a new partition, which is the only query of the coverage check on a user's table.
        let was_empty =
            "select postrider.was_empty(inhrelid, jsonb_build_array('partition', inhrelid, xmin))::text
            from pg_inherits where inhrelid = 'app.n'::regclass";
        for (index, expected) in [("(v)", "true"), ("((v + f(1)))", "false")] {
            create(&mut env, &url, &format!("PARTS; create table n (like o); create index on n {index}"))
                .await?;
            env.execute("set role table_owner").await?;
            env.execute("alter table app.o attach partition app.n for values in (1)").await?;
            env.execute("insert into app.o values (1); reset role").await?;
            env.execute("discard plans; begin").await?;
            assert_eq!(text(&env, was_empty).await?, expected, "{index}");
            let locks = "select count(*)::text from pg_locks
                where relation = 'app.n'::regclass and mode = 'ShareUpdateExclusiveLock' and pid = pg_backend_pid()";
            assert_eq!(text(&env, locks).await?, "0");
            env.execute("commit; begin isolation level repeatable read").await?;
            assert_eq!(text(&env, was_empty).await?, "false", "a snapshot can hide a new index");
            env.execute("commit").await?;
            assert!(!has_run(&env).await?, "{index}");
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_maintenance_does_not_run_code_of_a_partitions_owner() -> Result<()> {
    let env = TestEnv::empty("untrusted_partition").await?;
    env.execute(include_str!("../../../../../sql/outbox_partitioned.sql")).await?;
    env.init().await?;
    env.execute(&format!(
        "create role partition_owner; {} reset role;
         select postrider.create_outbox_partitions(0, '2020-01-01 12:00Z');
         alter table postrider.outbox_20200101 owner to partition_owner;
         create index on postrider.outbox_20200101 ((event_version + app.f(1)));
         alter sequence app.calls restart",
        APPLICATION.replace("table_owner", "partition_owner")
    ))
    .await?;
    for call in ["create_outbox_partitions()", "drop_outbox_partition('1 day', 'untrusted_partition')"] {
        let error = env.execute(&format!("select postrider.{call}")).await.expect_err(call);
        assert!(format!("{error:?}").contains("would run code of another role"), "{error:?}");
        assert!(!has_run(&env).await?, "{call}");
    }
    Ok(())
}

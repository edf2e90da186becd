//! The files of `sql/` beside a running application, and the default ids.

use anyhow::{Context as _, Result};
use postrider_postgres::{SCHEMA_SQL, SQL_FILES, setup};
use testenv::{Sql, eventually};
use tokio_postgres::error::SqlState;

use crate::support::{INIT, LIMIT, TestEnv, shared, socket_url};

fn all_files() -> String {
    let order = ["outbox_partitioned", "schema", "coverage", "polling", "roles", "inbox", "inbox_deferred"];
    assert_eq!(order.len(), SQL_FILES.len());
    order.iter().filter_map(|name| Some(SQL_FILES.iter().find(|(file, _)| file == name)?.1)).collect()
}

async fn connect(env: &TestEnv) -> Result<Sql> {
    Sql::connect(&socket_url(shared().await?, "postgres", env.target.slot())).await
}

async fn text(sql: &Sql, query: &str) -> Result<String> {
    Ok(sql.query_one(query, &[]).await?.get(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_current_schema_is_not_locked() -> Result<()> {
    let (env, files) = (TestEnv::empty("files_current").await?, all_files());
    let (first, second) = (connect(&env).await?, connect(&env).await?);
    tokio::try_join!(first.batch_execute(&files), second.batch_execute(&files))?;
    let tables =
        "select string_agg('postrider.' || tablename, ', ') from pg_tables where schemaname = 'postrider'";
    // From PostgreSQL 18 on, GRANT briefly takes the weakest lock.
    let mode = if env.owner.version() < 18 { "access exclusive" } else { "exclusive" };
    env.execute(&format!("begin; lock table {} in {mode} mode", text(&env.sql, tables).await?)).await?;
    for session in [&first, &second] {
        session.batch_execute(&format!("begin; {files}")).await?;
        let locks = "select from pg_locks where pid = pg_backend_pid()
            and (locktype = 'advisory' or locktype = 'relation' and (relation >= 16384 or mode <> 'AccessShareLock'))";
        assert_eq!(session.query(locks, &[]).await?.len(), 0);
    }
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_repair_each_kind_of_object_and_leave_no_setting() -> Result<()> {
    let (env, files) = (TestEnv::empty("files_repair").await?, all_files());
    env.execute(&files).await?;
    let state = "select concat((select count(*) from pg_indexes where schemaname = 'postrider'),
        (select count(*) from information_schema.columns where table_schema = 'postrider'),
        (select string_agg(tgenabled::text, '') from pg_trigger where tgname = 'stamp'),
        (select proconfig from pg_proc where proname = 'inbox_claim'),
        has_column_privilege('OPERATOR_ROLE', 'postrider.quarantine', 'body', 'update'),
        has_schema_privilege('CONSUMER_ROLE', 'postrider', 'usage'),
        has_function_privilege('public', 'postrider.erase'::regproc, 'execute'),
        current_setting('lock_timeout'), current_setting('check_function_bodies'))";
    let state = &env.roles.fill(state);
    env.execute("begin; set local lock_timeout = '1min'").await?;
    let expected = text(&env.sql, state).await?;
    for damage in [
        "drop index postrider.inbox_open",
        "alter table postrider.relay disable trigger stamp",
        "alter function postrider.inbox_claim reset all",
        "revoke update (body) on postrider.quarantine from OPERATOR_ROLE",
        "revoke usage on schema postrider from CONSUMER_ROLE",
        "grant execute on function postrider.erase to public",
        "alter table postrider.quarantine drop column replay_id",
    ] {
        env.execute(damage).await?;
        assert_ne!(text(&env.sql, state).await?, expected, "{damage}");
        env.execute(&files).await?;
        assert_eq!(text(&env.sql, state).await?, expected, "{damage}");
    }
    Ok(())
}

/// The name and the comment of each function, table and view.
const COMMENTS: &str = "
select 'function ' || proname, obj_description(oid, 'pg_proc') from pg_proc where pronamespace = 'postrider'::regnamespace
union all select 'table ' || relname, obj_description(oid, 'pg_class') from pg_class
where relnamespace = 'postrider'::regnamespace and relkind in ('r', 'p', 'v', 'm') order by 1, 2";

const REMOVE_COMMENTS: &str = "do $$ declare object record; begin
    for object in select o.* from pg_description, pg_identify_object(classoid, objoid, 0) o where schema = 'postrider' loop
        execute format('comment on %s %s is null', object.type, object.identity);
    end loop;
end $$";

async fn comments(env: &TestEnv) -> Result<Vec<(String, Option<String>)>> {
    Ok(env.sql.query(COMMENTS, &[]).await?.iter().map(|row| (row.get(0), row.get(1))).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_function_and_table_has_a_one_line_comment() -> Result<()> {
    let (env, files) = (TestEnv::empty("files_comments").await?, all_files());
    env.execute(&files).await?;
    let (expected, manual) = (comments(&env).await?, include_str!("../../../../docs/sql.md"));
    for (object, comment) in &expected {
        let comment = comment.as_deref().with_context(|| format!("the {object} has no comment"))?;
        assert!(comment.len() <= 120 && comment.ends_with('.') && !comment.contains('\n'), "{comment}");
        if let Some(name) = object.strip_prefix("function ") {
            let is_public = manual.contains(&format!("\npostrider.{name}("));
            assert_eq!(comment.starts_with("Internal: "), !is_public, "docs/sql.md disagrees about {name}");
        }
    }

    // Both ways to upgrade add the comments, even if nothing else has changed.
    env.execute(REMOVE_COMMENTS).await?;
    env.execute(&files).await?;
    assert_eq!(comments(&env).await?, expected);
    env.execute(REMOVE_COMMENTS).await?;
    env.init().await?;
    setup::init_inbox(&env.owner, &mut |_| {}).await?;
    assert_eq!(comments(&env).await?, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn comments_need_no_privilege_and_spare_the_tables_of_others() -> Result<()> {
    let env = TestEnv::ready("foreign_comments").await?;
    env.execute(REMOVE_COMMENTS).await?;
    let plan = setup::init_plan(&env.admin().await?, &env.target, INIT).await?;
    assert!(plan.iter().all(|step| step.present), "{plan:?}");

    env.execute(
        "create role comments_application; alter table postrider.outbox owner to comments_application;
         comment on table postrider.quarantine is 'Ask the payments team'",
    )
    .await?;
    env.init().await?;
    env.execute(SCHEMA_SQL).await?;
    let comments = comments(&env).await?;
    let uncommented: Vec<_> = comments.iter().filter(|(_, comment)| comment.is_none()).collect();
    assert_eq!(uncommented, [&("table outbox".to_owned(), None)]);
    assert!(comments.contains(&("table quarantine".to_owned(), Some("Ask the payments team".to_owned()))));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_database_may_create_a_role_at_the_same_time() -> Result<()> {
    let env = TestEnv::empty("files_roles").await?;
    let other = Sql::connect(&socket_url(shared().await?, "postgres", "postgres")).await?;
    let installer = connect(&env).await?;
    for (number, role) in ["postrider_writer", "postrider_operator", "postrider_consumer"].iter().enumerate()
    {
        let unique = format!("{}_{number}", env.target.slot());
        let files = all_files().replace(role, &unique);
        other.batch_execute(&format!("begin; create role {unique}")).await?;
        let commit = async {
            let waiting =
                "select from pg_locks where not granted and pg_backend_pid() = any (pg_blocking_pids(pid))";
            eventually("the files to wait", LIMIT, async || Ok(other.query(waiting, &[]).await?.pop()))
                .await?;
            other.batch_execute("commit").await.context("commit the role")
        };
        tokio::try_join!(async { installer.batch_execute(&files).await.context("apply the files") }, commit)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_gives_way_to_the_application() -> Result<()> {
    let env = TestEnv::ready("files_upgrade").await?;
    let (application, migration) = (connect(&env).await?, connect(&env).await?);
    let outdate = "alter table postrider.relay drop column skipped; drop index postrider.cancellation_latest";
    for by_init in [false, true] {
        env.execute(outdate).await?;
        // The application takes the locks in the opposite order.
        application
            .batch_execute("begin; set local deadlock_timeout = '1min'; select postrider.cancel(random())")
            .await?;
        let upgrade = async {
            loop {
                let error = if by_init {
                    env.init().await.err().map(|error| error.to_string())
                } else {
                    migration.batch_execute(SCHEMA_SQL).await.err().map(|error| format!("{error:?}"))
                };
                let Some(error) = error else { return anyhow::Ok(()) };
                // On a slow machine, the application can outlast all attempts. The last one waits beyond
                // `deadlock_timeout`, so it may also end as a deadlock.
                let gave_way = [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED];
                anyhow::ensure!(gave_way.iter().any(|state| error.contains(state.code())), "{error}");
            }
        };
        let work = async {
            let waiting =
                "select from pg_locks where not granted and relation = 'postrider.cancellation'::regclass
                and database = (select oid from pg_database where datname = current_database())";
            eventually("the upgrade to wait", LIMIT, async || Ok(env.sql.query(waiting, &[]).await?.pop()))
                .await?;
            application
                .batch_execute("select from postrider.relay; commit")
                .await
                .context("finish the transaction")
        };
        tokio::try_join!(upgrade, work)?;
        env.execute("select skipped, 'postrider.cancellation_latest'::regclass from postrider.relay").await?;
    }
    Ok(())
}

/// The versions of the ids that a writer gets from an insert, from `emit` and from `schedule`.
async fn id_versions(env: &TestEnv) -> Result<String> {
    env.execute("set role WRITER_ROLE").await?;
    let versions = "with inserted as (
            insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('a', 'b', 'c') returning id)
        select concat(substr(id::text, 15, 1), substr(postrider.emit('a', 'b', 'c', '{}')::text, 15, 1),
            substr(postrider.schedule('a', 'b', 'c', '{}', now())::text, 15, 1)) from inserted";
    let versions = text(&env.sql, versions).await?;
    env.execute("reset role").await?;
    Ok(versions)
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_have_version_7_unless_the_owner_has_chosen_another_default() -> Result<()> {
    let env = TestEnv::empty("uuid_7").await?;
    env.execute("alter default privileges revoke execute on functions from public").await?;
    env.init().await?;
    assert_eq!(id_versions(&env).await?, "777");
    let is_valid = "select (id ~ '^.{14}7.{4}[89ab]' and ('x' || left(replace(id, '-', ''), 12))::bit(48)::bigint
        between extract(epoch from now()) * 1000 - 1 and extract(epoch from clock_timestamp()) * 1000 + 1)::text
        from (select postrider.uuidv7()::text) u (id)";
    assert_eq!(text(&env.sql, is_valid).await?, "true");
    env.execute("create role uuid_owner; alter table postrider.outbox owner to uuid_owner").await?;
    let code = "select from postrider.untrusted_code('postrider.outbox'::regclass, 'insert')";
    assert!(env.sql.query(code, &[]).await?.is_empty());

    // The functions of an earlier release differ only in their defaults.
    let earlier =
        "do $$ declare f text; id text := pg_get_function_arg_default('postrider.emit'::regproc, 5); begin
            foreach f in array '{postrider.emit, postrider.schedule}'::text[] loop
                execute replace(pg_get_functiondef(f::regproc), id, 'gen_random_uuid()');
            end loop;
        end $$; drop function postrider.uuidv7;";
    for (before, default, expected) in [
        (earlier, "gen_random_uuid()", "777"),
        (earlier, "gen_random_uuid()::text::uuid", "477"),
        ("", "gen_random_uuid()", "477"),
    ] {
        env.execute(&format!("{before} alter table postrider.outbox alter id set default {default}")).await?;
        env.init().await?;
        assert_eq!(id_versions(&env).await?, expected, "{default}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_outbox_keeps_its_default_id_without_the_schema() -> Result<()> {
    let env = TestEnv::empty("uuid_copy").await?;
    env.execute(SCHEMA_SQL).await?;
    env.execute("create table copy (like postrider.outbox including all); drop schema postrider cascade")
        .await?;
    let insert = "insert into copy (aggregate_type, aggregate_id, event_type) values ('a', 'b', 'c')
        returning substr(id::text, 15, 1)";
    assert_eq!(text(&env.sql, insert).await?, "7");
    Ok(())
}

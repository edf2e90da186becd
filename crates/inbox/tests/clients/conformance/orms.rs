//! Runs the examples of `docs/inbox-orms.md` as printed, and their variants in `more_orms.md`.

use anyhow::Result;
use testenv::{Link, Protocol};

use super::round_trips;
use crate::adapters::Adapter;
use crate::env::{TestEnv, alone, message};
use crate::packages::run_with_database;
use crate::project::{Example, Language, Project, run};

/// Makes the handler fail twice after it has written through the ORM, and then meet a serialization failure.
const FAIL_TWICE: &str = "
    create function fail_twice() returns trigger language plpgsql as $$
    begin
        if nextval('public.flaky_calls') <= 2 then
            raise 'out of stock';
        elsif nextval('public.conflict_calls') = 1 then
            raise 'conflict' using errcode = '40001';
        elsif current_setting('transaction_isolation') <> 'serializable' then
            raise 'the isolation level was not kept';
        end if;
        return new;
    end $$;
    create trigger fail_twice before insert on postrider.outbox for each row execute function fail_twice();
    alter role ROLE set default_transaction_isolation = serializable;
    grant insert on postrider.outbox to ROLE;
    grant execute on all functions in schema postrider to ROLE";

macro_rules! orms {
    ($($name:ident: $requests:literal;)*) => {$(
        #[tokio::test]
        pub(crate) async fn $name() -> Result<()> {
            check(stringify!($name), $requests).await
        }
    )*};
}

// The number is that of the requests for one message. The ORM itself needs BEGIN, COMMIT and the handler's
// statements, of which there are three for SQLAlchemy and JPA, and otherwise two. The inbox adds three requests.
// Proving the commit in a transaction adds two more. Django and pg need none, because they ask in one simple query.
// SQLAlchemy adds two for each savepoint of its session, and the blocking example commits its session once more.
orms! {
    django: 7;
    sqlalchemy: 14;
    sqlalchemy_asyncio: 11;
    prisma: 7;
    drizzle: 7;
    gorm: 9;
    spring: 9;
    database_sql: 9;
    jpa: 10;
}

async fn check(name: &str, requests: usize) -> Result<()> {
    let adapter = Adapter::parse(name)?;
    let project = adapter.project().await?;
    check_example(&project, requests).await?;

    // The tests of the other adapters run with their packages, which can afford to install the ORM.
    let project = project.with_tables()?;
    match name {
        "prisma" => check_typescript_adapter(&project, name).await,
        "drizzle" => {
            check_typescript_adapter(&project, name).await?;
            let tests = Example::read("clients/node/tests/adapters.md", "nested transactions")?;
            let project = project.extend(Language::TypeScript, tests).await?;
            run_with_database(project.shell(&project.example.run)).await.map(drop)
        }
        "gorm" => {
            let tests = project.shell(r#"sh "$CLIENTS/go/internal/adapters/test_gorm.sh""#);
            run_with_database(tests).await.map(drop)
        }
        "jpa" => {
            let tests = Example::read("clients/java/src/test/adapters.md", "jpa tests")?;
            let project = project.extend(Language::Java, tests).await?;
            run_with_database(project.shell(&project.example.run)).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Every tenth handler fails once while it iterates over a server-side cursor, which the garbage collector closes later.
#[tokio::test]
async fn django_loses_nothing_to_the_cursors_of_failed_handlers() -> Result<()> {
    const MESSAGES: usize = 5000;
    let project = Adapter::parse("django")?.project().await?;
    let env = TestEnv::for_examples(&[]).await?;
    let kind = |id: usize| if id.is_multiple_of(10) { "fails_once" } else { "healthy" };
    env.send((0..MESSAGES).map(|id| alone(&id.to_string(), kind(id), ""))).await?;
    let program = project.program(r#".venv/bin/python "$CLIENTS/python/tests/iterating_consumer.py""#);
    let mut consumer = env.start_example(program, &env.database_url())?;
    for count in (250..=MESSAGES).step_by(250) {
        env.wait_handled(count).await?;
    }
    consumer.stop().await?;
    // A position is skipped if a handler that has succeeded is rolled back.
    let totals = env.text("select concat_ws(' ', count(distinct id), max(position)) from handled").await?;
    assert_eq!(totals, format!("{MESSAGES} {MESSAGES}"));
    Ok(())
}

/// The example uses the adapter `sqlalchemy`, and sends the same requests as that adapter's own example.
#[tokio::test]
pub(crate) async fn flask_sqlalchemy() -> Result<()> {
    let example = Example::read("../../docs/inbox-orms.md", "Flask-SQLAlchemy")?;
    check_example(&Project::build(Language::Python, "flask_sqlalchemy", example).await?, 14).await
}

/// The scenarios with traffic use Prisma 7, which borrows from the same kind of pool.
#[tokio::test]
pub(crate) async fn prisma8() -> Result<()> {
    let project = Adapter::PRISMA_8.project().await?.with_tables()?;
    // Prisma 8 also sends its session settings whenever it borrows from the application's pool.
    check_example(&project, 8).await?;
    check_typescript_adapter(&project, "prisma8").await
}

async fn check_typescript_adapter(project: &Project, name: &str) -> Result<()> {
    let script = r#"for name in orms stepped time-limit; do cp "$CLIENTS/node/tests/$name.mjs" .; done
        node orms.mjs"#;
    let mut tests = project.shell(script);
    let env = TestEnv::new().await?;
    env.admin.batch_execute(include_str!("../../../../../sql/schema.sql")).await?;
    env.execute(
        "grant select, insert on postrider.outbox to ROLE;
        grant select on postrider.inbox_deferred to ROLE;
        grant execute on all functions in schema postrider to ROLE",
    )
    .await?;
    tests.env("ORM", name).env("DATABASE_URL", env.database_url());
    run(tests).await
}

/// Takes a built example through failures and a lost connection, and counts its requests for one message.
pub(crate) async fn check_example(project: &Project, requests: usize) -> Result<()> {
    let env = TestEnv::for_examples(&[]).await?;
    env.admin.batch_execute(include_str!("../../../../../sql/schema.sql")).await?;
    env.execute(FAIL_TWICE).await?;
    let database = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    let mut example =
        env.start_example(project.program(&project.example.run), &database.through(&env.database_url()))?;
    env.send([message("E-1"), message("E-1"), message("E\0")]).await?;
    let expect_stopped = async |count: usize| {
        let stopped = "count(*) filter (where state = 'stopped')";
        env.wait_until(&format!(
            "select count(*) = {count} and {stopped} = {count} from postrider.inbox_deferred"
        ))
        .await
    };
    expect_stopped(1).await?;
    env.wait_until("select counter > 0 from report").await?;
    let totals = "select concat_ws(' ', counter, (select count(*) from postrider.outbox),
        (select max(attempts) from postrider.inbox)) from report";
    assert_eq!(env.text(totals).await?, "1 1 1");
    assert_eq!(env.text("select min(causation_id) from postrider.outbox").await?, "E-1");

    // Losing the connection in the handler costs no attempt, and the ORM's errors are understood.
    env.execute("select postrider.inbox_begin('report-worker', 'leased')").await?;
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock postrider.outbox").await?;
    env.send([message("E-2"), message("leased")]).await?;
    env.wait_blocked(1).await?;
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    blocker.batch_execute("commit").await?;
    expect_stopped(2).await?;
    assert_eq!(env.text(totals).await?, "2 2 1");
    env.execute("select postrider.inbox_discard(number) from postrider.inbox_deferred").await?;
    assert_eq!(env.text("select attempts from postrider.inbox where message_id = 'E-2'").await?, "1");

    let counted = round_trips::count(&env, &database, requests).await?;
    assert!(counted <= requests, "{counted} requests");
    example.stop().await
}

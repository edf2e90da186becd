//! Runs the examples of `docs/inbox-orms.md` as printed, and their variants in `more_orms.md`.

use anyhow::Result;

use crate::env::{TestEnv, message};
use crate::project::{Example, Language, Project};

const MANUAL: &str = "../../docs/inbox-orms.md";
const MORE: &str = "tests/clients/conformance/more_orms.md";

/// Makes the handler fail twice, after it has written through the ORM.
const FAIL_TWICE: &str = "
    create function fail_twice() returns trigger language plpgsql as $$
    begin
        if nextval('public.flaky_calls') <= 2 then
            raise 'out of stock';
        end if;
        return new;
    end $$;
    create trigger fail_twice before insert on postrider.outbox for each row execute function fail_twice();
    grant insert on postrider.outbox to ROLE;
    grant execute on all functions in schema postrider to ROLE";

macro_rules! orms {
    ($($name:ident: $language:ident, $page:ident, $heading:literal;)*) => {$(
        #[tokio::test]
        async fn $name() -> Result<()> {
            check(Language::$language, stringify!($name), Example::read($page, $heading)?).await
        }
    )*};
}

orms! {
    django: Python, MANUAL, "Django";
    sqlalchemy: Python, MANUAL, "SQLAlchemy";
    sqlalchemy_asyncio: Python, MANUAL, "SQLAlchemy with asyncio";
    prisma: TypeScript, MANUAL, "Prisma";
    drizzle: TypeScript, MANUAL, "Drizzle";
    gorm: Go, MANUAL, "GORM and database/sql";
    spring: Java, MANUAL, "Spring";
    database_sql: Go, MORE, "database/sql";
    jpa: Java, MORE, "JPA";
}

async fn check(language: Language, name: &str, example: Example) -> Result<()> {
    let project = Project::build(language, name, example).await?;
    let env = TestEnv::for_examples(&[]).await?;
    env.admin.batch_execute(include_str!("../../../../../sql/schema.sql")).await?;
    env.execute(FAIL_TWICE).await?;
    let mut example = env.start_example(project.program(&project.example.run), &env.database_url())?;
    env.send([message("E-1"), message("E-1"), message("E\0")]).await?;
    env.expect_parked("E\0", "poison").await?;
    let totals = "select concat_ws(' ', counter, (select count(*) from postrider.outbox),
        (select max(attempts) from postrider.inbox)) from report";
    assert_eq!(env.text(totals).await?, "1 1 3");

    // Losing the connection in the handler costs no attempt, and the ORM's errors are understood.
    env.execute("select postrider.inbox_begin('report-worker', 'leased')").await?;
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock postrider.outbox").await?;
    env.send([message("E-2"), message("leased")]).await?;
    env.wait_blocked(1).await?;
    env.execute("select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'ROLE'")
        .await?;
    blocker.batch_execute("commit").await?;
    env.expect_parked("leased", "poison").await?;
    assert_eq!(env.text(totals).await?, "2 2 3");
    assert_eq!(env.text("select attempts from postrider.inbox where message_id = 'E-2'").await?, "1");

    example.stop().await
}

//! Runs the examples of `docs/inbox-orms.md` as printed.

use std::process::Command;

use anyhow::Result;

use crate::env::{TestEnv, message};
use crate::project::{Example, Language, Project, run};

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
    ($($name:ident: $language:ident, $heading:literal;)*) => {$(
        #[tokio::test]
        async fn $name() -> Result<()> {
            check(Language::$language, stringify!($name), $heading).await
        }
    )*};
}

orms! {
    django: Python, "Django";
    sqlalchemy: Python, "SQLAlchemy";
    sqlalchemy_asyncio: Python, "SQLAlchemy with asyncio";
    prisma: TypeScript, "Prisma";
    drizzle: TypeScript, "Drizzle";
    gorm: Go, "GORM and database/sql";
    spring: Java, "Spring";
}

async fn check(language: Language, name: &str, heading: &str) -> Result<()> {
    let project = Project::build(language, name, Example::read("inbox-orms.md", heading)?).await?;
    let env = TestEnv::for_examples(&[]).await?;
    env.admin.batch_execute(include_str!("../../../../../sql/schema.sql")).await?;
    env.execute(FAIL_TWICE).await?;
    let example = env.start_example(project.program(&project.example.run), &env.database_url())?;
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

    let mut stop = Command::new("sh");
    stop.args(["-c", &format!("kill -TERM {}", example.0.pid())]);
    run(stop).await?;
    env.wait_until(&format!("select count(*) = 0 from pg_stat_activity where usename = '{}'", env.role)).await
}

//! `postrider init` creates missing objects, keeps existing ones, and cleans up when it times out.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use testenv::{Postgres, PostgresOptions, Scope, Source, Sql, eventually};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::support::{LIMIT, TestEnv, assert_no_secrets, expect};

/// The main objects, in the order of their creation.
const OBJECTS: [&str; 13] = [
    "schema postrider",
    "table postrider.outbox",
    "table postrider.command",
    "table postrider.relay",
    "table postrider.quarantine",
    "table postrider.existing",
    "index postrider.quarantine_undelivered",
    "index postrider.quarantine_released",
    "index postrider.quarantine_message_id",
    "function postrider.emit",
    "publication NAME",
    "slot NAME",
    "record of the slot NAME in postrider.relay",
];

/// Checks that the output lists the main objects in order, and that every object has the expected status.
fn assert_objects(printed: &str, env: &TestEnv, status: impl Fn(&str) -> &'static str) {
    let printed = printed.replace(env.name(), "NAME");
    let lines = printed.strip_suffix("next: postrider run\n").expect("the output ends with the next command");
    let mut objects = Vec::new();
    for line in lines.lines() {
        let (object, found) = line.rsplit_once(": ").expect("each line has an object and a status");
        assert_eq!(found, status(object), "{object} in:\n{printed}");
        objects.push(object);
    }
    objects.retain(|object| OBJECTS.contains(object));
    assert_eq!(objects, OBJECTS);
}

/// Starts a private server, because slot creation waits for every open transaction on the server.
async fn own_server(test: &str) -> Result<(Postgres, TestEnv)> {
    let server = Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::default() }).await?;
    let env = TestEnv::uninitialized_on(&server, test).await?;
    Ok((server, env))
}

#[tokio::test]
async fn init_creates_only_missing_objects() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("init twice").await?).await?;
    let (printed, _) = expect(&env.admin, "init --verbose", 0).await?;
    assert_objects(&printed, &env, |_| "created");
    let identity = "select oid::text || (select created_at::text from postrider.relay) from pg_publication";
    let before = env.text(identity).await?;
    env.execute("alter table postrider.outbox add column more text").await?;
    let (printed, _) = expect(&env.admin, "init --verbose", 0).await?;
    assert_objects(&printed, &env, |_| "present");
    assert_eq!(env.text(identity).await?, before);

    env.execute("drop table postrider.command cascade").await?;
    let (printed, _) = expect(&env.admin, "init --verbose", 0).await?;
    let status = |object: &str| if object.contains("command") { "created" } else { "present" };
    assert_objects(&printed, &env, status);
    env.grant().await?;
    env.expect_delivery().await?;

    // An altered publication is kept too, but it may have hidden events in the meantime.
    env.execute(&format!("alter publication {} set (publish = 'insert, update')", env.name())).await?;
    let (printed, _) = expect(&env.admin, "init", 0).await?;
    ensure!(!printed.contains(": created"), "{printed}");
    ensure!(env.text("select (gap_from is not null)::text from postrider.relay").await? == "true");
    Ok(())
}

#[tokio::test]
async fn init_prints_a_summary_and_earlier_commands_only_ask_for_it() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("init summary").await?).await?;
    for (line, code) in
        [("status", 0), ("run", 1), ("find --all", 1), ("quarantine list", 1), ("replay --all", 1)]
    {
        let (stdout, stderr) = expect(&env.admin, line, code).await?;
        let answer = if line == "status" { stdout } else { stderr };
        // A server that cannot stream says that first.
        if Source::selected() == Source::Wal {
            let last: Vec<_> = answer.lines().rev().take(2).collect();
            ensure!(last[0].ends_with(" postrider init") && last[1].contains("is not set up"), "{answer}");
        }
    }
    let summary =
        async |line: &str| anyhow::Ok(expect(&env.admin, line, 0).await?.0.replace(env.name(), "NAME"));
    let expected = |state: &str| {
        format!(
            "schema postrider: {state}\npolling triggers of NAME: {state}\noutbox: postrider.outbox\nnext: postrider run\n"
        )
    };
    assert_eq!(summary("init --source polling").await?, expected("created"));
    assert_eq!(summary("init").await?, expected("present"));
    assert_eq!(summary("init --inbox").await?.lines().next(), Some("inbox in the schema postrider: created"));
    env.execute("drop function postrider.emit").await?;
    let printed = summary("init --roles").await?;
    ensure!(printed.starts_with("schema postrider: updated\n") && printed.lines().count() == 5, "{printed}");
    Ok(())
}

#[tokio::test]
async fn init_creates_a_working_inbox() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("init inbox").await?).await?;
    let (plan, _) = expect(&env.admin, "init --inbox --dry-run", 0).await?;
    ensure!(
        plan.contains("-- function postrider.inbox_claim: missing, would be created by\ncreate or"),
        "{plan}"
    );
    ensure!(env.text("select count(*)::text from pg_namespace where nspname = 'postrider'").await? == "0");
    let (printed, _) = expect(&env.admin, "init --inbox --verbose", 0).await?;
    ensure!(printed.starts_with("schema postrider: created\ntable postrider.inbox: created\n"), "{printed}");
    ensure!(
        printed.ends_with(
            &env.with_roles("next: grant CONSUMER_ROLE to the role that your consumer logs in as\n")
        )
    );
    ensure!(env.text("select postrider.inbox_claim('worker', 'E-42')").await? == "process");
    let (printed, _) = expect(&env.admin, "init --inbox", 0).await?;
    ensure!(!printed.contains("created"), "{printed}");
    let replication = "select ((select count(*) from pg_publication)
        + (select count(*) from pg_replication_slots where database = current_database()))::text";
    ensure!(env.text(replication).await? == "0");
    let only_consumers = "select (has_function_privilege('CONSUMER_ROLE', oid, 'execute')
        and not exists (select from aclexplode(proacl) where grantee = 0))::text
        from pg_proc where oid = to_regproc('postrider.inbox_claim')";
    ensure!(env.text(only_consumers).await? == "true");

    env.execute("drop function postrider.inbox_prune").await?;
    let (printed, _) = expect(&env.admin, "init --inbox --verbose", 0).await?;
    let created: Vec<&str> = printed.lines().filter_map(|line| line.strip_suffix(": created")).collect();
    assert_eq!(created, ["function postrider.inbox_prune"]);
    ensure!(env.text("select postrider.inbox_claim('worker', 'E-42')").await? == "duplicate");
    // The same database can also have a relay.
    expect(&env.admin, "init", 0).await?;
    let (_, stderr) = expect(&env.admin, "init --inbox --wait 5", 2).await?;
    ensure!(stderr.contains("--inbox"), "{stderr}");
    Ok(())
}

#[tokio::test]
async fn dry_run_prints_equivalent_sql() -> Result<()> {
    let (server, env) = own_server("init dry run").await?;
    let (printed, _) = expect(&env.admin, "init --dry-run", 0).await?;
    ensure!(env.text("select count(*)::text from pg_namespace where nspname = 'postrider'").await? == "0");
    let mut psql = tokio::process::Command::new(server.bin().join("psql"))
        .args(["--no-psqlrc", "--set", "ON_ERROR_STOP=1", "--quiet", "--dbname", &env.scope.admin_url()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("start psql")?;
    let mut input = psql.stdin.take().context("write to psql")?;
    input.write_all(printed.as_bytes()).await?;
    drop(input);
    let done = tokio::time::timeout(LIMIT, psql.wait_with_output()).await.context("wait for psql")??;
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    ensure!(done.status.success(), "psql: {stderr}; it was fed:\n{printed}");
    let (printed, _) = expect(&env.admin, "init --verbose", 0).await?;
    assert_objects(&printed, &env, |_| "present");
    env.grant().await?;
    env.expect_delivery().await
}

#[tokio::test]
async fn init_reports_blocking_transactions_and_times_out_cleanly() -> Result<()> {
    let (_server, env) = own_server("init waits").await?;
    let writer = Sql::connect(&format!("{}?application_name=month_end", env.scope.admin_url())).await?;
    writer.batch_execute("create table mine (a integer); begin; insert into mine values (1)").await?;
    let pid: i32 = writer.query_one("select pg_backend_pid()", &[]).await?.get(0);

    // This is longer than the timeout of ordinary queries.
    let (printed, stderr) = expect(&env.admin, "init --wait 6", 1).await?;
    assert!(stderr.contains("waiting for 1 s so far, blocked by: pid "), "{stderr}");
    let named = format!("pid {pid} (role postgres, month_end, open for ");
    assert!(stderr.matches(&named).count() >= 2, "{stderr}");
    assert!(
        stderr.contains("was not created") && stderr.contains("the attempt left nothing behind"),
        "{stderr}"
    );
    let fixes: Vec<&str> = stderr.lines().filter_map(|line| line.strip_prefix("  cure: ")).collect();
    assert_eq!(fixes, [&format!("select pg_terminate_backend({pid})"), "postrider slot create"]);
    assert!(printed.ends_with(&format!("publication {}: created\n", env.name())), "{printed}");
    let left = "select (select count(*) from pg_replication_slots) + (select count(*) from postrider.relay)
                + (select count(*) from pg_stat_activity where query like '%pg_create_logical%'
                     and pid <> pg_backend_pid() and state <> 'idle')";
    eventually("nothing to be left", LIMIT, async || {
        Ok((env.text(&format!("select ({left})::text")).await? == "0").then_some(()))
    })
    .await?;

    // On the second attempt, the blocking transaction commits while `init` waits.
    let mut command = tokio::process::Command::from(env.admin.command(&["init", "--verbose"]));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut init = command.spawn().context("start init")?;
    let mut reports = BufReader::new(init.stderr.take().context("read its stderr")?).lines();
    while let Some(line) = tokio::time::timeout(LIMIT, reports.next_line()).await?? {
        assert_no_secrets(&line);
        if line.contains(&named) {
            writer.batch_execute("commit").await.context("commit")?;
        }
    }
    // `init` can succeed only if it has named the transaction.
    let output = tokio::time::timeout(LIMIT, init.wait_with_output()).await??;
    ensure!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout)?;
    let late = |object: &str| {
        if object.contains("slot") || object.contains("guard") { "created" } else { "present" }
    };
    assert_objects(&printed, &env, late);
    env.grant().await?;
    env.expect_delivery().await
}

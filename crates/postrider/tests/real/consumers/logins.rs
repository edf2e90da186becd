//! The logins, privileges and permissions that `consumers apply` provides or prints.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Queue;
use testenv::relay::Program;
use testenv::{Postgres, PostgresOptions, Scope, Source, Sql};

use super::configured;
use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, command, expect};

const PASSWORD: &str = "relay-secret";

/// The commands that `consumers apply` has left to someone else, each with its heading.
fn left_over(output: &str) -> Vec<(&str, &str)> {
    let (mut heading, mut commands) = ("", Vec::new());
    for line in output.lines() {
        match line.strip_prefix("  ") {
            Some(command) if heading.contains("to be run by") => commands.push((heading, command)),
            Some(_) => {}
            None => heading = line,
        }
    }
    commands
}

async fn create_owners(env: &TestEnv) -> Result<()> {
    for role in ["owner", "billing", "billing_app", "ops", "courier"] {
        env.execute(&format!("create role {role} login password '{PASSWORD}'")).await?;
    }
    env.execute(&format!(
        "alter role owner replication; grant create on database {} to owner;
         create role postrider_relay login replication; create role postrider_writer; create role postrider_operator;
         create role postrider_consumer; grant postrider_operator to ops",
        env.name()
    ))
    .await?;
    env.execute("create database billing owner billing").await?;
    Ok(())
}

async fn expect_no_access_to_payloads(courier: &Sql) -> Result<()> {
    for statement in [
        "select body from postrider.inbox_deferred",
        "select properties from postrider.inbox_deferred",
        "select last_error from postrider.inbox_deferred",
        "select last_error from postrider.inbox",
        "delete from postrider.inbox",
    ] {
        let error = courier.batch_execute(statement).await.expect_err(statement);
        ensure!(format!("{error:?}").contains("permission denied"), "{statement}: {error:?}");
    }
    Ok(())
}

/// `apply` logs in as the owner of `billing`, but not as that of `orders`.
async fn expect_connect_to_be_granted(
    server: &Postgres,
    orders: &str,
    relay: &Program,
    apply: &str,
) -> Result<()> {
    let superuser = server.connect("billing").await?;
    superuser.batch_execute("revoke connect on database billing from public").await?;
    let report = command(relay, "doctor").await?.stdout;
    ensure!(report.contains("grant connect on database billing to courier"), "{report}");
    ensure!(!report.contains(r"\n"), "{report}");
    superuser.batch_execute(&format!("grant connect on database {orders} to owner")).await?;
    superuser.batch_execute(&format!("revoke connect on database {orders} from public")).await?;
    let (printed, _) = expect(&relay.clone().env("PGPASSWORD", PASSWORD), apply, 1).await?;
    let left = left_over(&printed);
    let left: Vec<_> = left.iter().map(|(_, line)| *line).filter(|line| line.starts_with("grant ")).collect();
    assert_eq!(
        left,
        ["ops", "courier"].map(|login| format!("grant connect on database {orders} to {login};"))
    );
    superuser.batch_execute(&left.concat()).await?;
    for (login, database) in [
        ("courier", orders),
        ("ops", orders),
        ("courier", "billing"),
        ("ops", "billing"),
        ("billing_app", "billing"),
    ] {
        Sql::connect(&server.url(login, PASSWORD, database))
            .await
            .with_context(|| format!("{login} in {database}"))?;
    }
    Ok(())
}

/// Nobody but the first session is a superuser. `owner` has the outbox, and the service `billing` has its inbox.
#[tokio::test]
async fn each_owner_grants_its_part_and_the_relay_reads_no_payload() -> Result<()> {
    let server =
        Postgres::start(PostgresOptions { fsync: false, ..PostgresOptions::for_source(Source::Wal) }).await?;
    let env = TestEnv::uninitialized_on(&server, "logins").await?;
    let (orders, queue) = (env.name(), env.scope.named("billing"));
    create_owners(&env).await?;
    let url = |user: &str, database: &str| server.url(user, PASSWORD, database);
    expect(&env.admin.clone().set("postgres.url", url("owner", orders)), "init --roles --source wal", 0)
        .await?;
    expect(&Program::new(BINARY).set("postgres.url", url("billing", "billing")), "init --inbox", 0).await?;
    let sections = format!(
        "[prune]\nolder_than = '7d'\n[[consumer]]\nname = 'billing'\nqueue = '{queue}'\nbind = 'order.*'\n\
         inbox = 'billing'\npostgres_user = 'billing_app'"
    );
    let (relay, _file) =
        configured(&env.program.clone().set("postgres.url", url("courier", orders)), &sections)?;
    let job = relay.clone().env("PGPASSWORD", PASSWORD);
    let (_, refusal) = expect(&job, &format!("consumers apply --admin {}", url("owner", orders)), 1).await?;
    ensure!(refusal.contains("name of a role") && !refusal.contains(PASSWORD), "{refusal}");

    // The outbox's owner can grant nothing in the inbox, and is not asked for the membership that exists.
    let (plan, _) = expect(&job, "consumers apply --admin owner --operator ops --dry-run", 0).await?;
    ensure!(plan.contains("to be run by billing:") && !plan.contains("grant postrider_operator"), "{plan}");
    let (json, _) = expect(&job, "consumers apply --admin owner --operator ops --dry-run --json", 0).await?;
    let report: serde_json::Value = serde_json::from_str(&json)?;
    let commands = report["commands"].as_array().context("find the commands")?;
    ensure!(commands.iter().any(|step| step["left_to"] == "billing"), "{json}");
    let apply = "consumers apply --admin owner --admin billing=billing --operator ops";
    let (printed, _) = expect(&job, apply, 1).await?;
    ensure!(printed.contains("  grant postrider_relay to courier;"), "{printed}");
    let superuser = server.connect("billing").await?;
    for (heading, statement) in
        left_over(&printed).into_iter().filter(|(heading, _)| !heading.contains("RabbitMQ"))
    {
        ensure!(!statement.ends_with(" to ops;"), "{printed}");
        let role = if heading.ends_with("by billing:") { "billing" } else { "none" };
        superuser
            .batch_execute(&format!("set role {role}; {statement} reset role"))
            .await
            .context(printed.clone())?;
    }
    let (printed, _) = expect(&job, apply, 0).await?;
    ensure!(!printed.contains("  grant ") && !printed.contains(" role "), "{printed}");

    // The relay compares, also with a deferred message and with the rows of both kinds of discard.
    env.backdate_writes().await?;
    let mut first = RelayProcess::start(&relay)?;
    let emit =
        "select postrider.emit('order', '1', 'placed', '{}', occurred_at => now() - interval '9 days')::text";
    let (handled, discarded) = (env.text(emit).await?, env.text(emit).await?);
    env.wait_messages([&handled, &discarded]).await?;
    env.wait_acknowledged().await?;
    first.expect_drain().await?;
    Sql::connect(&url("billing_app", "billing"))
        .await?
        .batch_execute(&format!(
            "select postrider.inbox_claim('billing', '{handled}');
         select postrider.inbox_claim('billing', '{discarded}', content => 'another body');
         select postrider.inbox_defer('billing', 'stuck', '', '{{}}', '1 day', 'poison')"
        ))
        .await?;
    let operator = relay.clone().set("postgres.url", url("ops", orders));
    for id in [&*discarded, "unseen"] {
        expect(&operator, &format!("inbox discard --consumer billing --id {id} --remember --yes"), 0).await?;
    }
    ensure!(expect(&operator, "inbox list", 0).await?.0.contains("stuck"));
    let elsewhere = command(&operator, "inbox list --consumer revenue").await?;
    ensure!(elsewhere.stderr.contains("but not \"revenue\""), "{elsewhere}");
    let mut pruning = RelayProcess::start(&relay.clone().set("prune.every_s", "1"))?;
    testenv::eventually("the outbox to be pruned", LIMIT, async || {
        Ok((env.text("select count(*)::text from postrider.outbox").await? == "0").then_some(()))
    })
    .await
    .with_context(|| pruning.log_text())?;
    pruning.wait_metric("postrider_consumer_inbox_readable", &[("consumer", "billing")], 1.0).await?;
    pruning.expect_drain().await?;
    ensure!(pruning.count_lines("denied") == 0, "{}", pruning.log_text());
    expect_no_access_to_payloads(&Sql::connect(&url("courier", "billing")).await?).await?;

    ensure!(command(&relay, "doctor").await?.stdout.contains("\"billing\" is set up"));
    // An address of its own stands for another server, where the relay has its name but a separate password file.
    let password = tempfile::NamedTempFile::new()?.into_temp_path();
    let far = format!(
        "'postgres://127.0.0.1:{}/billing'\ninbox_password_file = '{}'",
        server.port(),
        password.display()
    );
    let (remote, _file) =
        configured(&relay, &sections.replace("inbox = 'billing'", &format!("inbox = {far}")))?;
    for (text, is_right) in [("wrong", false), (PASSWORD, true)] {
        std::fs::write(&password, text)?;
        let report = command(&remote, "doctor").await?.stdout;
        ensure!(report.contains("\"billing\" is set up") == is_right, "{report}");
    }
    superuser.batch_execute("revoke select on postrider.inbox from postrider_monitor_of_billing").await?;
    let report = command(&relay, "doctor").await?.stdout;
    ensure!(report.contains("PR-160") && !report.contains("\"billing\" is set up"), "{report}");
    ensure!(report.contains("apply with --admin") && !report.contains("grant select on"), "{report}");
    expect_connect_to_be_granted(&server, orders, &relay, apply).await?;
    for suffix in ["", ".parked"] {
        Queue::existing(&env.scope.amqp_url(), &format!("{queue}{suffix}")).delete().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_printed_permissions_suffice_and_take_nothing_away() -> Result<()> {
    let mut scope: Scope = TestEnv::scope_with_schema("printed permissions").await?;
    scope.take_vhost().await?;
    let env =
        TestEnv::connect(testenv::TestEnv::with_source(scope.clone(), BINARY, Source::Wal).await?).await?;
    let user = scope.named("user");
    scope.ctl().add_user(&user, PASSWORD).await?;
    scope.ctl().set_permissions(scope.vhost(), &user, ["^other$", "", r"^other\.queue"]).await?;
    let restricted = env.admin.clone().set("rabbitmq.url", scope.amqp_url_for(&user, PASSWORD));
    let (job, _file) =
        configured(&restricted, "[[consumer]]\nname = 'bill.ing'\nbind = 'order.*'\ninbox = false")?;

    let output = command(&job, "consumers apply").await?;
    ensure!(output.code != Some(0), "{output}");
    let printed = output.stdout + &output.stderr;
    let (_, line) =
        left_over(&printed).into_iter().find(|(_, line)| line.contains(" eval ")).context(printed.clone())?;
    let words = shlex::split(line).context("split the command")?;
    let arguments: Vec<_> = words[1..].iter().map(String::as_str).collect();
    let mut listed = Vec::new();
    for _ in 0..2 {
        scope.ctl().run(&arguments).await?;
        listed.push(scope.ctl().run(&["list_user_permissions", &user]).await?);
    }
    ensure!(listed[0] == listed[1] && listed[0].matches("^other").count() == 2, "{listed:?}");
    expect(&job, "consumers apply", 0).await?;
    ensure!(command(&job, "doctor").await?.stdout.contains("\"bill.ing\" is set up"));
    for queue in ["bill.ing", "bill.ing.parked"] {
        Queue::existing(&scope.amqp_url(), queue).delete().await?;
    }
    Ok(())
}

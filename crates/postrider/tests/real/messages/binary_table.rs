//! Follows the manual's steps for a table with binary payloads, and uses each of its grants.

use anyhow::Result;
use testenv::process::{Account, WorkDir};
use testenv::{Source, Sql, eventually};

use crate::support::{LIMIT, Section, TestEnv, expect};

/// Creates a login that is only a member of `role`, and returns its URL.
async fn member_of(env: &TestEnv, role: &str) -> Result<String> {
    let login = env.scope.named(&role.to_lowercase());
    let password = testenv::postgres::fast_password("relay-secret");
    env.execute(&format!("create role {login} login password '{password}' in role {role}")).await?;
    Ok(env.scope.postgres_url(&login, "relay-secret"))
}

#[tokio::test]
async fn events_of_the_documented_binary_table_are_delivered_erased_and_pruned() -> Result<()> {
    let mut env = TestEnv::new("binary table").await?;
    env.backdate_writes().await?;
    let section = Section::find("writing-events.md", "Protobuf and other binary payloads")?;
    let is_polling = Source::selected() == Source::Polling;
    let lines = section.code_block("sql")?.lines();
    let lines: Vec<_> = lines.filter(|line| !(is_polling && line.ends_with("not with polling"))).collect();
    let setup = lines.join("\n").replace("publication postrider", &format!("publication {}", env.name()));
    env.execute(&env.scope.roles().adapt(&setup)).await?;
    // The reader who prunes on a schedule has already followed "Pruning on a schedule".
    env.execute(
        &env.scope.roles().adapt(Section::find("retention.md", "Pruning on a schedule")?.code_block("sql")?),
    )
    .await?;
    let directory = WorkDir::create("binary-table", Account::current())?;
    let file = directory.write("postrider.toml", section.code_block("toml")?)?;
    env.admin = env.admin.clone().env("POSTRIDER_CONFIG", &file);
    env.program = env.program.clone().env("POSTRIDER_CONFIG", &file);
    expect(&env.admin, "init", 0).await?;
    env.set("prune.older_than", "7d");
    env.set("prune.every_s", "1");
    let mut relay = env.start_relay().await?;

    let application = Sql::connect(&member_of(&env, "WRITER_ROLE").await?).await?;
    let insert = r"insert into public.binary_outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
        values ('order', 'old', 'placed', '\x00ff', now() - interval '8 days'), ('order', 'new', 'placed', '\x00ff', now())";
    application.batch_execute(insert).await?;
    for _ in 0..2 {
        assert_eq!(env.next_message().await?.body[..], [0x00, 0xff]);
    }
    let rows = "select coalesce(string_agg(aggregate_id, ' '), '') from public.binary_outbox";
    eventually(
        "the old row to be pruned",
        LIMIT,
        async || Ok((env.text(rows).await? == "new").then_some(())),
    )
    .await?;

    let operator = env.admin.clone().set("postgres.url", member_of(&env, "OPERATOR_ROLE").await?);
    expect(&operator, "erase --aggregate order/new --yes --wait 3m", 0).await?;
    assert_eq!(env.text(rows).await?, "");
    relay.expect_drain().await
}

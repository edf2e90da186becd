//! A command that is given only the database's URL uses its only relay, whatever that is called.

use anyhow::{Context as _, Result, ensure};
use testenv::Source;
use testenv::relay::Program;

use super::expect_notice;
use crate::support::{BINARY, TestEnv, command, expect};

async fn give_only_the_url(source: Source) -> Result<()> {
    let scope = TestEnv::scope_with_schema("only relay").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let bare = Program::new(BINARY).set("postgres.url", env.scope.admin_url());
    let (id, chosen) = (env.write_event().await?, format!("applies to {}, the only relay", env.name()));
    for line in
        ["status", "quarantine list", "replay --all --dry-run", "prune --older-than 7d --dry-run", "init"]
    {
        let (stdout, stderr) = expect(&bare, line, 0).await?;
        ensure!(
            stderr.contains(&chosen) && !(stdout + &stderr).contains("postrider init"),
            "{line}: {stderr}"
        );
    }
    // Without the relay's filter and archive, these could send or delete the wrong rows.
    for line in ["replay --all", "prune --older-than 7d --yes", "erase --aggregate order/1 --yes"] {
        expect_notice(&bare, line, 2, "Give --config").await?;
    }
    let (_, refusal) = expect(&bare, "prune --older-than 7d --yes", 2).await?;
    let options = refusal.lines().find_map(|line| line.split_once("add: ")).context("find the options")?.1;
    expect(&bare, &format!("prune --older-than 7d --yes {}", options.replace('\'', "")), 0).await?;
    expect_notice(&bare, &format!("find --id {id}"), 0, "pending").await?;
    let with_broker =
        bare.clone().set("rabbitmq.url", env.scope.amqp_url()).set("rabbitmq.exchange", env.name());
    expect_notice(&with_broker, "doctor", 0, &chosen).await?;

    // These could destroy the relay's slot, or be meant for a second relay.
    let named = bare.clone().set("postgres.slot", "postrider");
    for (program, line) in [(&bare, "slot drop"), (&with_broker, "init --dry-run"), (&named, "status")] {
        let output = command(program, line).await?;
        ensure!(!output.stderr.contains(&chosen), "{line}: {output}");
    }
    assert_eq!(env.text("select string_agg(slot, ' ') from postrider.relay").await?, env.name());
    Ok(())
}

#[tokio::test]
async fn commands_without_a_slot_name_use_the_only_relay() -> Result<()> {
    tokio::try_join!(Box::pin(give_only_the_url(Source::Wal)), Box::pin(give_only_the_url(Source::Polling)))
        .map(drop)
}

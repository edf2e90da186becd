//! A command that is given only the database's URL uses its only relay, whatever that is called.

use anyhow::{Result, ensure};
use testenv::Source;
use testenv::relay::Program;

use super::expect_notice;
use crate::support::{BINARY, TestEnv, command, expect};

async fn give_only_the_url(source: Source) -> Result<()> {
    let scope = TestEnv::scope_with_schema("only relay").await?;
    let env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let bare = Program::new(BINARY).set("postgres.url", env.scope.admin_url());
    let (id, chosen) = (env.write_event().await?, format!("applies to {}, the only relay", env.name()));
    for line in [
        "status",
        "identity show",
        "quarantine list",
        "replay --all --dry-run",
        "prune --older-than 7d --dry-run",
        "init",
    ] {
        let (stdout, stderr) = expect(&bare, line, 0).await?;
        ensure!(
            stderr.contains(&chosen) && !(stdout + &stderr).contains("postrider init"),
            "{line}: {stderr}"
        );
    }
    // Of these, only a replay depends on the relay's exchange.
    expect_notice(&bare, "replay --all", 2, "Give --config").await?;
    expect_notice(&bare, "prune --older-than 7d --yes", 0, &chosen).await?;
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

//! A command that sends, rebuilds or deletes events compares its settings with the relay's.

use anyhow::{Result, ensure};
use testenv::Source;
use testenv::relay::Program;

use crate::support::{BINARY, TestEnv, command, expect};

/// Each command, and a setting other than `outbox.only` on which it depends.
const COMMANDS: [(&str, &str); 8] = [
    ("prune --older-than 0s --yes", "prune.archive_table"),
    ("erase --aggregate order/1 --yes", "prune.archive_table"),
    ("replay --all --no-wait", "message.format"),
    ("scheduled remap --all", "message.format"),
    ("quarantine retry --all --remap --no-wait", "message.format"),
    ("verify --repair", "message.format"),
    ("consumers start billing", "message.format"),
    ("recover", "message.format"),
];

const STATE: &str =
    "select concat_ws(' ', (select count(*) from postrider.outbox), (select count(*) from postrider.command),
    (select string_agg(md5(body) || state, ',') from postrider.quarantine))";

async fn expect_refusal(program: &Program, line: &str, texts: &[&str]) -> Result<()> {
    let (_, stderr) = expect(program, line, 2).await?;
    ensure!(texts.iter().all(|text| stderr.contains(text)), "{line} must say {texts:?}: {stderr}");
    Ok(())
}

async fn compare_settings(source: Source) -> Result<()> {
    let scope = TestEnv::scope_with_schema("settings").await?;
    let mut env = TestEnv::connect(testenv::TestEnv::with_source(scope, BINARY, source).await?).await?;
    let missing = Program::new(BINARY).set("postgres.url", env.scope.admin_url());
    env.execute("create table archive (like postrider.outbox)").await?;
    env.set("outbox.only", "event_version=1");
    env.set("message.format", "envelope");
    env.set("prune.archive_table", "archive");
    let mut relay = env.start_relay().await?;
    env.execute("select postrider.emit('order', '1', 'reminder', '{}', due_at => now() + '1 day')").await?;
    env.wait_message(&env.write_event().await?).await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;

    let before = env.text(STATE).await?;
    let differing = env.admin.clone().set("outbox.only", "event_version=2");
    for (line, key) in COMMANDS {
        expect_refusal(
            &missing,
            line,
            &[key, r#"outbox.only: ["event_version=1"] there, but the default here"#],
        )
        .await?;
        expect_refusal(&differing, line, &[r#"["event_version=1"] there, but ["event_version=2"] here"#])
            .await?;
    }
    let (_, stderr) = expect(&missing, "prune --older-than 0s --dry-run", 0).await?;
    ensure!(stderr.contains("prune.archive_table"), "{stderr}");
    let (report, _) = expect(&missing, "recover --json", 2).await?;
    ensure!(report.contains("outbox.only"), "{report}");
    assert_eq!(env.text(STATE).await?, before);

    // A deliberate change names the setting.
    let (raw, remap) = (env.admin.clone().set("message.format", "raw"), "scheduled remap --all");
    expect_refusal(&raw, remap, &["--accept-difference message.format"]).await?;
    expect(&raw, &format!("{remap} --accept-difference message.format"), 0).await?;
    assert_eq!(env.text("select convert_from(body, 'UTF8') from postrider.quarantine").await?, "{}");

    // During a rolling update, init has the new settings and the relay has the old ones.
    let next = env.admin.clone().set("message.format", "json-string");
    expect(&next, &format!("init --source {source}"), 0).await?;
    for program in [&next, &env.admin] {
        expect(program, remap, 0).await?;
    }

    // After a rollback to 0.14.0, which stores a hash, only a configuration that names the relay is trusted.
    env.execute(
        r#"update postrider.relay set coverage = coverage - 'init_settings' || '{"mapping": "00ff"}'"#,
    )
    .await?;
    expect_refusal(&missing, remap, &["an earlier release"]).await?;
    expect(&raw, remap, 0).await?;

    // The URL is enough once the relay has no setting on which the command depends.
    env.program = env.program.clone().unset("outbox.only").unset("prune.archive_table");
    env.start_relay().await?.expect_drain().await?;
    expect(&missing, "prune --older-than 7d --yes", 0).await?;
    let output = command(&missing, remap).await?;
    ensure!(output.code == Some(2) && !output.stderr.contains("outbox.only"), "{output}");
    Ok(())
}

#[tokio::test]
async fn every_command_refuses_a_missing_or_differing_configuration() -> Result<()> {
    tokio::try_join!(Box::pin(compare_settings(Source::Wal)), Box::pin(compare_settings(Source::Polling)))
        .map(drop)
}

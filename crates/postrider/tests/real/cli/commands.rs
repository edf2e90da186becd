//! Text and JSON output of `slot`, `status`, `doctor` and `config`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testenv::Scope;

use crate::support::{BINARY, LIMIT, RelayProcess, TestEnv, assert_no_secrets, expect};

fn parse_json(printed: &str) -> Result<Value> {
    serde_json::from_str(printed).with_context(|| format!("read the document {printed}"))
}

/// Finds a slot in the output of `slot list --json`.
fn find_slot(list: &Value, name: &str) -> Result<Value> {
    let slots = list.as_array().context("a list is an array")?;
    slots.iter().find(|slot| slot["slot"] == name).cloned().with_context(|| format!("find {name} in {list}"))
}

#[tokio::test]
async fn slots_can_be_listed_created_advanced_and_dropped() -> Result<()> {
    let env = TestEnv::new("slot commands").await?;
    let (admin, name) = (&env.admin, env.name());
    env.write_event().await?;
    let (printed, _) = expect(admin, "slot list", 0).await?;
    let mut rows = printed.lines().map(|line| line.split('\t').collect::<Vec<_>>());
    let header = rows.next().context("a header")?;
    assert_eq!(header[..4], ["slot", "plugin", "database", "active"]);
    let row = rows.find(|row| row[0] == name).context("our slot")?;
    assert_eq!(row[..5], [name, "pgoutput", name, "no", "reserved"]);
    assert_eq!(row.len(), header.len());

    let (printed, _) = expect(admin, "slot list --json", 0).await?;
    let slot = find_slot(&parse_json(&printed)?, name)?;
    let keys: Vec<&str> = slot.as_object().context("an object")?.keys().map(String::as_str).collect();
    for key in [
        "slot",
        "plugin",
        "database",
        "active_pid",
        "wal_status",
        "confirmed_flush_lsn",
        "restart_lsn",
        "lag_bytes",
        "retained_bytes",
        "safe_bytes",
        "failover",
        "recorded",
    ] {
        assert!(keys.contains(&key), "{slot}");
    }
    assert_eq!((&slot["recorded"], &slot["active_pid"]), (&json!(true), &Value::Null));
    assert!(slot["lag_bytes"].as_i64().is_some_and(|lag| lag > 0), "{slot}");

    // Without `--yes`, destructive commands only report what would be lost.
    let confirmed_lsn = slot["confirmed_flush_lsn"].as_str().context("a position")?;
    for (args, verb) in [("slot drop", "dropping"), ("slot advance --to end", "advancing")] {
        let (printed, stderr) = expect(admin, args, 2).await?;
        assert_eq!(printed, "", "{args}");
        assert!(
            stderr.contains(verb) && stderr.contains(confirmed_lsn) && stderr.contains("loses every event"),
            "{stderr}"
        );
        assert!(stderr.contains("--yes"), "{stderr}");
    }
    let (printed, _) = expect(admin, "slot drop --json", 2).await?;
    let dropped = parse_json(&printed)?;
    assert_eq!((&dropped["slot"], &dropped["dropped"]), (&json!(name), &json!(false)));
    assert_eq!(
        find_slot(&parse_json(&expect(admin, "slot list --json", 0).await?.0)?, name)?["recorded"],
        true
    );

    // Events that the slot is advanced past are never delivered.
    let middle = env.text("select pg_current_wal_lsn()::text").await?;
    let lost = env.write_event().await?;
    let (printed, _) = expect(admin, &format!("slot advance --to {middle} --yes --json"), 0).await?;
    let moved = parse_json(&printed)?;
    assert_eq!(moved["advanced"], true);
    assert_eq!(moved["from_lsn"].as_str(), Some(confirmed_lsn));
    let (printed, _) = expect(admin, "slot advance --to end --yes", 0).await?;
    assert!(printed.starts_with(&format!("slot {name}: advanced from ")), "{printed}");
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    let first = env.next_message().await?;
    ensure!(first.message_id() == id && id != lost, "the slot was moved past {lost}: {first:?}");

    // An active slot cannot be dropped.
    let (_, stderr) = expect(admin, "slot drop --yes", 1).await?;
    assert!(stderr.contains("active for another session") && stderr.contains("pid"), "{stderr}");
    relay.expect_drain().await?;

    let (printed, _) = expect(admin, "slot drop --yes", 0).await?;
    assert!(printed.starts_with(&format!("slot {name}: dropped, with ")), "{printed}");
    let (_, stderr) = expect(admin, "slot drop --yes", 1).await?;
    assert!(stderr.contains("does not exist"), "{stderr}");
    let (printed, _) = expect(admin, "slot create", 0).await?;
    assert_eq!(
        printed,
        format!("slot {name}: created\nrecord of the slot {name} in postrider.relay: created\n")
    );
    let (printed, _) = expect(admin, "slot create --json", 0).await?;
    assert_eq!(parse_json(&printed)?, json!({ "slot": name, "created": false }));
    let other = env.scope.named("other");
    let (_, stderr) = expect(admin, &format!("slot create {other}"), 1).await?;
    assert!(stderr.contains("already has rows"), "{stderr}");
    env.execute("delete from postrider.outbox").await?;
    let (printed, _) = expect(admin, &format!("slot create {other} --json"), 0).await?;
    assert_eq!(parse_json(&printed)?, json!({ "slot": other, "created": true }));
    let (printed, _) = expect(admin, &format!("slot drop {other} --yes --json"), 0).await?;
    assert_eq!(parse_json(&printed)?["dropped"], true);
    env.expect_delivery().await
}

#[tokio::test]
async fn status_shows_slot_relay_and_errors() -> Result<()> {
    let env = TestEnv::new("status").await?;
    let (admin, name) = (&env.admin, env.name());
    // The slot is shown even when no relay is running.
    let (printed, _) = expect(admin, "status", 0).await?;
    assert!(printed.contains(name) && printed.contains("(inactive;"), "{printed}");
    let mut relay = env.start_relay().await?;
    let listen = relay.http_address().await?;
    let program = admin.clone().set("http.listen", listen);
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    relay.wait_metric("postrider_events_published_total", &[], 1.0).await?;
    let (printed, _) = expect(&program, "status", 0).await?;
    for part in [name, "read by pid", "ready", "no limit", "published", "1 event in"] {
        assert!(printed.contains(part), "expected {part:?} in {printed}");
    }
    let status = parse_json(&expect(&program, "status --json", 0).await?.0)?;
    assert_eq!(status["slot"]["name"], name);
    assert_eq!(status["relay"]["ready"], true);
    assert_eq!(status["relay"]["events"]["published"], 1);
    assert_eq!((&status["trouble"], &status["postgres_error"]), (&Value::Null, &Value::Null));
    relay.expect_drain().await?;

    env.execute(&format!("select pg_drop_replication_slot('{name}')")).await?;
    let (printed, _) = expect(&program, "status", 0).await?;
    assert!(printed.contains("does not exist") && printed.contains("postrider slot create"), "{printed}");
    let (printed, _) =
        expect(&program.set("postgres.url", "postgres://a@127.0.0.1:1/b"), "status", 1).await?;
    assert!(printed.contains("127.0.0.1:1"), "{printed}");
    Ok(())
}

#[tokio::test]
async fn doctor_reports_fatal_problems_with_fixes() -> Result<()> {
    let env = TestEnv::new("doctor").await?;
    let name = env.name();
    let (printed, _) = expect(&env.program, "doctor", 0).await?;
    assert!(printed.contains("a relay can run"), "{printed}");
    let findings = parse_json(&expect(&env.program, "doctor --json", 0).await?.0)?;
    let errors = |findings: &Value| -> Vec<Value> {
        findings
            .as_array()
            .into_iter()
            .flatten()
            .filter(|finding| finding["level"] == "error")
            .cloned()
            .collect()
    };
    assert!(errors(&findings).is_empty() && findings.is_array(), "{findings}");

    env.execute(&format!("alter publication {name} drop table postrider.outbox")).await?;
    let missing = env.scope.named("missing");
    let program = env.program.clone().set("rabbitmq.exchange", &missing).set("rabbitmq.declare", "false");
    let (printed, _) = expect(&program, "doctor", 1).await?;
    assert!(printed.contains("no relay can run safely"), "{printed}");
    let errors = errors(&parse_json(&expect(&program, "doctor --json", 1).await?.0)?);
    let of = |side: &str| errors.iter().find(|finding| finding["side"] == side).cloned().unwrap_or_default();
    let fix = format!("alter publication {name} add table postrider.outbox");
    assert_eq!(of("postgres")["cure"], json!([fix]), "{errors:?}");
    assert!(of("broker").to_string().contains(&missing), "{errors:?}");
    env.apply_fix(&fix).await?;

    env.execute("revoke insert on postrider.quarantine from RELAY_ROLE").await?;
    let (printed, _) = expect(&env.program, "doctor", 1).await?;
    let fix = &env.with_roles("grant insert on postrider.quarantine to RELAY_ROLE");
    assert!(printed.contains(&format!("  cure: {fix}\n")), "{printed}");
    env.apply_fix(fix).await?;
    expect(&env.program, "doctor", 0).await.map(drop)
}

#[tokio::test]
async fn doctor_suggests_init_for_an_empty_database() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("doctor nothing").await?).await?;
    let (printed, _) = expect(&env.admin, "doctor", 1).await?;
    assert!(printed.contains("  cure: postrider init"), "{printed}");
    expect(&env.admin, "init", 0).await?;
    expect(&env.admin, "doctor", 0).await?;
    Ok(())
}

#[tokio::test]
async fn the_configuration_is_shown_without_secrets() -> Result<()> {
    let env = TestEnv::new("config").await?;
    let (printed, _) = expect(&env.program, "config", 0).await?;
    assert_no_secrets(&printed);
    assert!(printed.contains(&env.with_roles("postgres://RELAY_ROLE:***@127.0.0.1")), "{printed}");
    assert!(printed.contains("amqp://guest:***@127.0.0.1") && printed.contains(env.name()), "{printed}");
    // A password file can replace the password in the URL.
    let file = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&file, "relay-secret\n").context("write the password")?;
    let url = env.relay_url().replace(":relay-secret@", "@");
    let program = env.program.clone().set("postgres.url", url).set("postgres.password_file", &file);
    let mut relay = RelayProcess::start(&program)?;
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await?;
    let (printed, _) = expect(&program, "config", 0).await?;
    assert!(printed.contains(Path::new(&file).to_str().context("UTF-8")?), "{printed}");
    Ok(())
}

#[tokio::test]
async fn configuration_errors_exit_before_touching_the_slot() -> Result<()> {
    let env = TestEnv::new("usage").await?;
    let mut relay = env.start_relay().await?;
    let listen = relay.http_address().await?;
    let mut second = RelayProcess::start(&env.program.clone().set("http.listen", &listen))?;
    let log = second.expect_exit(2).await?;
    assert!(log.contains(&listen) && log.contains("choose another port"), "{log}");
    let mut third = RelayProcess::start(&env.program.clone().env("POSTRIDER_RABBITMQ_EXCHNAGE", "x"))?;
    let log = third.expect_exit(2).await?;
    assert!(log.contains("did you mean rabbitmq.exchange?"), "{log}");
    // The first relay's replication session was not interrupted.
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    assert_eq!(relay.count_lines("lost the connection to Postgres"), 0, "{}", relay.log_text());
    relay.expect_drain().await?;
    let built = Command::new(BINARY).arg("--version").output().context("ask for the version")?;
    ensure!(built.status.success() && built.stdout.starts_with(b"postrider "));
    Ok(())
}

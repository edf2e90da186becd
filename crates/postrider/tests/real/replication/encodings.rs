//! Databases with unusual encodings, collations and names.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use testenv::{Scope, Sql};

use crate::support::{Row, TestEnv, expect};

pub(super) const PASSWORD: &str = "relay-secret";

pub(super) fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "%{byte:02X}");
        out
    })
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Creates and initialises a database with these `CREATE DATABASE` options, and a role for the relay.
pub(super) async fn setup(test: &str, [database, role]: [&str; 2], options: &str) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    let [database, role] = [database, role].map(|name| env.scope.named(name));
    env.execute(&format!("create database {} template template0 {options}", quoted(&database))).await?;
    let addresses = env.scope.addresses().clone();
    let admin_url = addresses.admin_url(&database);
    let port = addresses.postgres_port;
    let url = format!(
        "postgres://{}:{PASSWORD}@127.0.0.1:{port}/{}",
        percent_encode(&role),
        percent_encode(&database)
    );
    env.admin = env.admin.clone().set("postgres.url", &admin_url);
    env.program = env.program.clone().set("postgres.url", url);
    env.sql = Sql::connect(&admin_url).await?;
    expect(&env.admin, "init", 0).await?;
    env.execute(postrider_postgres::ROLES_SQL).await?;
    let create = format!("create role {} login replication password '{PASSWORD}'", quoted(&role));
    let relay = "select quote_ident(rolname) from pg_roles
        where rolname ~ '^postrider_relay' and has_schema_privilege(oid, 'postrider', 'usage')";
    env.execute(&format!("{create} in role {}", env.text(relay).await?)).await?;
    Ok(env)
}

/// Writes an event. The arguments are SQL expressions.
pub(super) async fn write(env: &TestEnv, aggregate: &str, payload: &str, headers: &str) -> Result<()> {
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             values ('order', {aggregate}, 'placed', {payload}, {headers})"
    ))
    .await
}

/// Checks that `word` survives both direct delivery and a trip through the quarantine.
async fn expect_round_trip(env: &TestEnv, word: &str) -> Result<()> {
    let mut relay = env.start_relay().await?;
    write(env, &format!("'{word}'"), &format!("'\"{word}\"'"), "null").await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.body, format!("\"{word}\"").as_bytes());
    assert_eq!(delivery.text("aggregate_id"), Some(word));
    write(env, &format!("'{word}'"), &format!("'\"{word}\"'"), "'{\"CC\": 1}'").await?;
    env.wait_states(&[(word, "parked")]).await?;
    let (printed, _) = expect(&env.admin, "quarantine list", 0).await?;
    ensure!(printed.contains(word), "expected {word} in {printed}");
    env.execute("update postrider.quarantine set headers = '{}'").await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    assert_eq!(env.next_message().await?.body, format!("\"{word}\"").as_bytes());
    expect(&env.program, "doctor", 0).await?;
    relay.expect_drain().await
}

/// JSON escapes can express characters that the database encoding lacks.
#[tokio::test]
async fn quarantine_preserves_characters_outside_the_database_encoding() -> Result<()> {
    let mut env = setup("other letters", ["d", "r"], "encoding 'LATIN1' locale 'C'").await?;
    env.program = env.program.clone().set("outbox.message_prefix", "events");
    let mut relay = env.start_relay().await?;
    for (aggregate, event_type, headers) in [
        (r"\u20ac", r"\u20ac", r#"{"CC": 1}"#),
        ("2", "placed", r#"{"CC": 1, "price": "\u20ac 5"}"#),
        ("3", "placed", r#"{"\u20ac": [1]}"#),
    ] {
        env
            .execute(&format!(
                r#"select pg_logical_emit_message(true, 'events', '{{"aggregate_type": "order", "event_type": "{event_type}",
                   "aggregate_id": "{aggregate}", "payload": 1, "headers": {headers}}}')"#
            ))
            .await?;
    }
    write(&env, "'Größe'", "'3'", "'{\"CC\": 1}'").await?;
    let rows =
        env.wait_states(&[("?", "parked"), ("2", "parked"), ("3", "parked"), ("Größe", "parked")]).await?;
    let is_message = |row: &Row| !row["content_type"].is_null();
    assert_eq!(rows.iter().map(is_message).collect::<Vec<_>>(), [true; 4], "{rows:?}");
    let detail = rows[0]["detail"].as_str().unwrap_or_default();
    assert!(
        detail.ends_with("; ? marks characters outside the database's encoding, which are sent unchanged"),
        "{detail}"
    );
    let repair =
        r#"update postrider.quarantine set headers = replace(headers::text, '"CC":["1"]', '"x":1')::json"#;
    env.execute(repair).await?;
    expect(&env.admin, "quarantine retry --aggregate order/2", 0).await?;
    assert_eq!(env.next_message().await?.text("price"), Some("€ 5"));
    expect(&env.admin, "quarantine retry --aggregate order/Größe", 0).await?;
    assert_eq!(env.next_message().await?.text("aggregate_id"), Some("Größe"));
    // The error detail quotes the header name, which LATIN1 cannot represent.
    expect(&env.admin, "quarantine retry --aggregate order/3", 1).await?;
    let rows = env.wait_rows("it parked again", |rows| rows[2]["changed_at"] != rows[2]["parked_at"]).await?;
    assert_eq!(
        (&rows[2]["state"], &rows[2]["detail"]),
        (&"parked".into(), &"the header \"?\" is nested".into())
    );
    // Edited columns take precedence. All others keep their original characters.
    env.execute("update postrider.quarantine set correlation_id = '7' where aggregate_id = '?'").await?;
    expect(&env.admin, "quarantine retry --all", 1).await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.text("aggregate_id"), &*delivery.routing_key), (Some("€"), "order.€"));
    assert_eq!(delivery.properties.message_type.as_deref(), Some("€"));
    assert_eq!(delivery.properties.correlation_id.as_deref(), Some("7"));
    expect(&env.admin, "quarantine list", 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn database_and_role_names_may_contain_special_characters() -> Result<()> {
    let names = ["Größe \"X\" o'k %/?#", "Rölle \"R\" o'k, =@:"];
    expect_round_trip(&setup("names", names, "").await?, "1").await
}

#[tokio::test]
async fn invalid_utf8_is_quarantined() -> Result<()> {
    let env = setup("any bytes", ["d", "r"], "encoding 'SQL_ASCII' locale 'C'").await?;
    let mut relay = env.start_relay().await?;
    let bytes = r"convert_from('\x22ff22', 'SQL_ASCII')";
    write(&env, "'1'", &format!("{bytes}::json"), "null").await?;
    write(&env, bytes, "'1'", "null").await?;
    write(&env, "'2'", "'2'", "null").await?;
    assert_eq!(env.next_message().await?.body, b"2");
    let rows = env.wait_rows("both", |rows| rows.len() == 2).await?;
    let details: Vec<_> = rows.iter().map(|row| row["detail"].as_str().unwrap_or_default()).collect();
    assert_eq!(
        details,
        ["payload", "aggregate_id"].map(|name| format!("the column {name} is not valid UTF-8"))
    );
    assert_eq!(rows[0]["body"], r"\x22ff22", "the original bytes are stored");
    expect(&env.admin, "quarantine list", 0).await?;
    relay.expect_drain().await?;
    // A backfill treats the same rows in the same way.
    expect(&env.admin, "slot drop --yes", 0).await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(env.next_message().await?.body, b"2");
    env.expect_empty_queue().await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn any_encoding_is_delivered_as_utf8() -> Result<()> {
        for (options, word) in [
            ("encoding 'LATIN1' locale 'C'", "Größe"),
            ("encoding 'EUC_JP' locale 'C'", "注文"),
            ("encoding 'SQL_ASCII' locale 'C'", "Größe"),
            ("encoding 'UTF8' locale 'C' locale_provider icu icu_locale 'de-u-kn'", "Größe"),
        ] {
            let env = setup("encoding", ["d", "r"], options).await.with_context(|| options.to_owned())?;
            expect_round_trip(&env, word).await.with_context(|| options.to_owned())?;
        }
        Ok(())
    }
}

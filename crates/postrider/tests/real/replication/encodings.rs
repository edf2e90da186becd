//! Databases as people have them: any encoding, collation and name, and a pooler in the way.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::{Link, Pooler, Protocol, Scope, Sql};

use crate::support::{LIMIT, RelayProcess, Row, TestEnv, Version, expect, observe_for, wait_blocking_error};

const PASSWORD: &str = "relay-secret";

/// Each byte percent-encoded.
fn encoded(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "%{byte:02X}");
        out
    })
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Everything in place in a database of this name, which is created `like` this, for a role of this name.
async fn setup(test: &str, [database, role]: [&str; 2], like: &str) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared(test).await?).await?;
    let [database, role] = [database, role].map(|name| env.rig.scope.named(name));
    env.execute(&format!("create database {} template template0 {like}", quoted(&database))).await?;
    let addresses = env.rig.scope.addresses().clone();
    let admin_url = addresses.admin_url(&database);
    let port = addresses.postgres_port;
    let url = format!("postgres://{}:{PASSWORD}@127.0.0.1:{port}/{}", encoded(&role), encoded(&database));
    env.rig.admin = env.rig.admin.clone().set("postgres.url", &admin_url);
    env.rig.program = env.rig.program.clone().set("postgres.url", url);
    env.sql = Sql::connect(&admin_url).await?;
    expect(&env.rig.admin, "init", 0).await?;
    let turn = Sql::connect(&addresses.admin_url("postgres")).await?;
    turn.batch_execute("select pg_advisory_lock(7205)").await.context("wait to create roles")?;
    env.execute(postrider_postgres::ROLES_SQL).await?;
    let create = format!("create role {} login replication password '{PASSWORD}'", quoted(&role));
    env.execute(&format!("{create} in role postrider_relay")).await?;
    Ok(env)
}

/// Writes an event of this aggregate; each value as SQL writes it.
async fn write(env: &TestEnv, aggregate: &str, payload: &str, headers: &str) -> Result<()> {
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             values ('order', {aggregate}, 'placed', {payload}, {headers})"
    ))
    .await
}

/// An event arrives; another one is put into quarantine, is listed, and arrives when a person has mended it.
async fn expect_carried(env: &TestEnv, word: &str) -> Result<()> {
    let mut relay = env.start_relay().await?;
    write(env, &format!("'{word}'"), &format!("'\"{word}\"'"), "null").await?;
    let delivery = env.next_message().await?;
    assert_eq!(delivery.body, format!("\"{word}\"").as_bytes());
    assert_eq!(delivery.text("aggregate_id"), Some(word));
    write(env, &format!("'{word}'"), &format!("'\"{word}\"'"), "'{\"CC\": 1}'").await?;
    env.wait_states(&[(word, "parked")]).await?;
    let (printed, _) = expect(&env.rig.admin, "quarantine list", 0).await?;
    ensure!(printed.contains(word), "expect {word} in {printed}");
    env.execute("update postrider.quarantine set headers = '{}'").await?;
    expect(&env.rig.admin, "quarantine retry --all", 0).await?;
    assert_eq!(env.next_message().await?.body, format!("\"{word}\"").as_bytes());
    expect(&env.rig.program, "doctor", 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn any_encoding_and_collation_is_carried_in_utf_8() -> Result<()> {
    for (like, word) in [
        ("encoding 'LATIN1' locale 'C'", "Größe"),
        ("encoding 'EUC_JP' locale 'C'", "注文"),
        ("encoding 'SQL_ASCII' locale 'C'", "Größe"),
        ("encoding 'UTF8' locale 'C' locale_provider icu icu_locale 'de-u-kn'", "Größe"),
    ] {
        let env = setup("encoding", ["d", "r"], like).await.with_context(|| like.to_owned())?;
        expect_carried(&env, word).await.with_context(|| like.to_owned())?;
    }
    Ok(())
}

/// JSON can say what the database cannot; nothing of that stops the quarantine.
#[tokio::test]
async fn what_an_encoding_has_not_is_kept_too() -> Result<()> {
    let mut env = setup("other letters", ["d", "r"], "encoding 'LATIN1' locale 'C'").await?;
    env.rig.program = env.rig.program.clone().set("outbox.message_prefix", "events");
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
        detail.ends_with("; ? is what the database's encoding has not, and is sent as it was"),
        "{detail}"
    );
    let mend =
        r#"update postrider.quarantine set headers = replace(headers::text, '"CC":["1"]', '"x":1')::json"#;
    env.execute(mend).await?;
    expect(&env.rig.admin, "quarantine retry --aggregate order/2", 0).await?;
    assert_eq!(env.next_message().await?.text("price"), Some("€ 5"));
    expect(&env.rig.admin, "quarantine retry --aggregate order/Größe", 0).await?;
    assert_eq!(env.next_message().await?.text("aggregate_id"), Some("Größe"));
    // Its name stands in the reason why it is put back.
    expect(&env.rig.admin, "quarantine retry --aggregate order/3", 1).await?;
    let rows = env.wait_rows("it parked again", |rows| rows[2]["changed_at"] != rows[2]["parked_at"]).await?;
    assert_eq!(
        (&rows[2]["state"], &rows[2]["detail"]),
        (&"parked".into(), &"the header \"?\" is nested".into())
    );
    // What an operator has written counts, and else what the event said.
    env.execute("update postrider.quarantine set correlation_id = '7' where aggregate_id = '?'").await?;
    expect(&env.rig.admin, "quarantine retry --all", 1).await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.text("aggregate_id"), &*delivery.routing_key), (Some("€"), "order.€"));
    assert_eq!(delivery.properties.message_type.as_deref(), Some("€"));
    assert_eq!(delivery.properties.correlation_id.as_deref(), Some("7"));
    expect(&env.rig.admin, "quarantine list", 0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn names_of_any_letters_are_carried() -> Result<()> {
    let names = ["Größe \"X\" o'k %/?#", "Rölle \"R\" o'k, =@:"];
    expect_carried(&setup("names", names, "").await?, "1").await
}

#[tokio::test]
async fn bytes_that_are_no_utf_8_are_quarantined_and_others_flow() -> Result<()> {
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
        ["payload", "aggregate_id"].map(|name| format!("the column {name} holds text that is no UTF-8"))
    );
    assert_eq!(rows[0]["body"], r"\x22ff22", "what was written is kept");
    expect(&env.rig.admin, "quarantine list", 0).await?;
    relay.expect_drain().await?;
    // The same rows, as those that were there before a slot.
    expect(&env.rig.admin, "slot drop --yes", 0).await?;
    expect(&env.rig.admin, "init --existing publish", 0).await?;
    assert_eq!(env.next_message().await?.body, b"2");
    env.expect_empty_queue().await
}

/// The next so many messages, sorted: nothing orders two aggregates.
async fn bodies<const N: usize>(env: &TestEnv) -> Result<[String; N]> {
    let mut bodies = [const { String::new() }; N];
    for body in &mut bodies {
        *body = String::from_utf8(env.next_message().await?.body)?;
    }
    bodies.sort();
    Ok(bodies)
}

#[tokio::test]
async fn a_transaction_that_cannot_be_sent_is_waited_before_and_its_good_rows_come_once() -> Result<()> {
    let env = setup("untranslatable", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    write(&env, "'0'", "'0'", "null").await?;
    let mixed = format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         values ('order', '1', 'placed', '1'), ('order', '1', 'placed', {UNTRANSLATABLE})"
    );
    env.execute(&mixed).await?;
    write(&env, "'2'", "'2'", "null").await?;
    let mut relay = RelayProcess::start(&env.rig.program)?;
    let stop =
        wait_blocking_error(&mut relay, &["SQLSTATE 22P05", "has a character that UTF-8 has not"]).await?;
    assert_eq!(bodies::<2>(&env).await?, ["0", "1"]);
    // Longer than a service manager waits before it starts again what has ended.
    observe_for(Duration::from_secs(7)).await;
    env.expect_empty_queue().await?;
    env.apply_fixes(&stop).await?;
    assert_eq!(env.next_message().await?.body, b"2");
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await?;
    // As rows of before a slot all can be sent but that one, which is kept.
    expect(&env.rig.admin, "slot drop --yes", 0).await?;
    expect(&env.rig.admin, "init --existing publish", 0).await?;
    assert_eq!(bodies::<3>(&env).await?, ["0", "1", "2"]);
    let rows = env.wait_states(&[("1", "parked")]).await?;
    assert_eq!(rows[0]["detail"], "the column payload holds text that is no UTF-8");
    env.expect_delivery().await
}

const UNTRANSLATABLE: &str = r"convert_from('\x228ff5a122', 'EUC_JP')::json";

/// No queue takes the events of two aggregates, and behind them is a row that cannot be sent.
async fn unroutable_before_unsendable(test: &str) -> Result<TestEnv> {
    let env = setup(test, ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    env.rig.queue.unbind(env.name(), "#").await?;
    for aggregate in ["'0'", "'1'"] {
        write(&env, aggregate, aggregate, "null").await?;
    }
    write(&env, "'1'", UNTRANSLATABLE, "null").await?;
    Ok(env)
}

/// The printed cure passes over whatever came before: it is not printed until that is settled.
#[tokio::test]
async fn what_came_before_a_row_that_cannot_be_sent_is_settled_first() -> Result<()> {
    let env = unroutable_before_unsendable("settled first").await?;
    let program = env.rig.program.clone().set("retry.attempts", "2").set("retry.first_ms", "1000");
    let mut relay = RelayProcess::start(&program)?;
    let stop =
        wait_blocking_error(&mut relay, &["SQLSTATE 22P05", "all that came before is settled first"]).await?;
    env.wait_states(&[("0", "parked"), ("1", "parked")]).await?;
    env.rig.queue.bind(env.name(), "#").await?;
    env.apply_fixes(&stop).await?;
    relay.wait_ready(LIMIT).await?;
    expect(&env.rig.admin, "quarantine retry --all", 0).await?;
    assert_eq!(bodies::<2>(&env).await?, ["0", "1"]);
    relay.expect_drain().await
}

/// The server is far ahead when it ends the session, and much is still on its way.
#[tokio::test]
async fn a_slow_link_brings_all_that_came_before_a_row_that_cannot_be_sent() -> Result<()> {
    let env = setup("slowly", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let rows = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 'order', n, 'placed', to_json(repeat('x', 1000)) from generate_series(1, 2000) n";
    env.execute(rows).await?;
    write(&env, "'2'", UNTRANSLATABLE, "null").await?;
    let link = Link::start(env.rig.scope.addresses().postgres_port, Protocol::Postgres)?;
    link.rate(Some(400_000));
    let [database, role] = ["d", "r"].map(|name| encoded(&env.rig.scope.named(name)));
    let url = format!("postgres://{role}:{PASSWORD}@127.0.0.1:{}/{database}", link.port());
    let mut relay = RelayProcess::start(&env.rig.program.clone().set("postgres.url", url))?;
    wait_blocking_error(&mut relay, &["SQLSTATE 22P05"]).await?;
    consumer.wait_distinct(2000, LIMIT).await?;
    assert_eq!(consumer.since(0).len(), 2000, "nothing comes twice");
    relay.expect_drain().await
}

/// The slot is free while a relay waits: another could read it again, as far and no further.
#[tokio::test]
async fn others_stand_by_while_a_relay_waits() -> Result<()> {
    let env = setup("stand by", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    write(&env, "'1'", "'1'", "null").await?;
    write(&env, "'1'", UNTRANSLATABLE, "null").await?;
    let mut first = RelayProcess::start(&env.rig.program)?;
    let stop = wait_blocking_error(&mut first, &["SQLSTATE 22P05"]).await?;
    let mut second = RelayProcess::start(&env.rig.program)?;
    second.wait_reason("standby", LIMIT).await?;
    let (found, _) = expect(&env.rig.program, "doctor", 1).await?;
    ensure!(found.contains("PR-082") && found.contains(&stop.fixes[0]), "{found}");
    first.kill().await?;
    wait_blocking_error(&mut second, &["SQLSTATE 22P05"]).await?;
    assert_eq!(env.next_message().await?.body, b"1");
    env.expect_empty_queue().await?;
    env.apply_fixes(&stop).await?;
    write(&env, "'1'", "'2'", "null").await?;
    assert_eq!(env.next_message().await?.body, b"2");
    let (found, _) = expect(&env.rig.program, "doctor", 0).await?;
    ensure!(!found.contains("PR-082"), "{found}");
    second.expect_drain().await
}

/// A relay that ends before it has settled what it has read would not get that again: nobody is told to move the slot, nor
/// may. Who does it all the same takes nothing from a relay that goes on.
#[tokio::test]
async fn the_slot_is_not_moved_before_all_is_settled() -> Result<()> {
    let env = unroutable_before_unsendable("early").await?;
    let mut relay = RelayProcess::start(&env.rig.program.clone().set("retry.first_ms", "5000"))?;
    relay.wait_log("all that came before is settled first", LIMIT).await?;
    let (found, _) = expect(&env.rig.program, "doctor", 1).await?;
    ensure!(found.contains("PR-082") && !found.contains("slot advance"), "{found}");
    let (_, refused) = expect(&env.rig.admin, "slot advance --to end --yes", 1).await?;
    ensure!(refused.contains("wait until its log has the cure"), "{refused}");
    let moved = format!("select pg_replication_slot_advance('{}', pg_current_wal_lsn())", env.name());
    env.execute(&moved).await?;
    write(&env, "'1'", "'2'", "null").await?;
    env.rig.queue.bind(env.name(), "#").await?;
    assert_eq!(bodies::<3>(&env).await?, ["0", "1", "2"]);
    relay.expect_drain().await?;
    env.expect_empty_queue().await
}

/// Rows of before the slot do not come from it, and are sent whatever is in it.
#[tokio::test]
async fn old_rows_are_sent_beside_one_that_cannot_be() -> Result<()> {
    let env = setup("old beside", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    let mut relay = env.start_relay().await?;
    write(&env, "'0'", "'0'", "null").await?;
    consumer.wait_distinct(1, LIMIT).await?;
    relay.expect_drain().await?;
    expect(&env.rig.admin, "slot drop --yes", 0).await?;
    let rows = |rows: u32, each: &str| {
        format!(
            "do $$ begin for n in 1..{rows} loop
               insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
                 values ('order', n, 'placed', '1'); {each}
             end loop; end $$"
        )
    };
    env.execute(&rows(3000, "")).await?;
    expect(&env.rig.admin, "init", 0).await?;
    env.execute(&rows(300, "commit;")).await?;
    write(&env, "'2'", UNTRANSLATABLE, "null").await?;
    let (printed, _) = expect(&env.rig.admin, "recover", 0).await?;
    ensure!(printed.contains("sent"), "{printed}");
    consumer.wait_distinct(3001, LIMIT).await?;
    let mut relay = RelayProcess::start(&env.rig.program)?;
    let stop = wait_blocking_error(&mut relay, &["SQLSTATE 22P05"]).await?;
    consumer.wait_distinct(3301, LIMIT).await?;
    env.apply_fixes(&stop).await?;
    write(&env, "'0'", "'0'", "null").await?;
    consumer.wait_distinct(3302, LIMIT).await?;
    relay.expect_drain().await
}

/// A row that the server can take and not send: as text it has more than 1 GiB.
#[tokio::test]
async fn a_row_that_is_too_large_to_be_sent_is_waited_before() -> Result<()> {
    let env = TestEnv::new("too large").await?;
    env.execute("alter table postrider.outbox alter payload type bytea using null").await?;
    let first = env.write_event().await?;
    write(&env, "'1'", "convert_to(repeat('x', 540000000), 'UTF8')", "null").await?;
    let mut relay = RelayProcess::start(&env.rig.program)?;
    let stop =
        wait_blocking_error(&mut relay, &["invalid memory alloc request size", "is too large"]).await?;
    env.wait_message(&first).await?;
    env.apply_fixes(&stop).await?;
    let next = env.write_event().await?;
    env.wait_message(&next).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn a_pooler_before_the_server_is_a_stop_that_doctor_knows() -> Result<()> {
    let env = TestEnv::new("pooler").await?;
    let port = env.rig.scope.addresses().postgres_port;
    // As it is installed it refuses what a session asks for; told to ignore that, it keeps it to itself.
    for ignored in ["extra_float_digits", "extra_float_digits, options"] {
        let pooler = Pooler::start(port, "postrider_relay", PASSWORD, ignored).await?;
        let url = env.rig.relay_url().replace(&format!(":{port}/"), &format!(":{}/", pooler.port()));
        let program = env.rig.program.clone().set("postgres.url", url);
        let says =
            ["a pooler such as pgbouncer stands before the server", "the host and port of the server itself"];
        let log = RelayProcess::start(&program)?.expect_exit(1).await?;
        let (printed, _) = expect(&program, "doctor", 1).await?;
        for part in says {
            ensure!(log.contains(part) && printed.contains(part), "{ignored}: {part}: {log}\n{printed}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_login_trigger_that_makes_sessions_read_only_does_not_stop_the_relay() -> Result<()> {
    let env = TestEnv::on_version(Version::V18, "login trigger").await?;
    let trigger = "create function read_only() returns event_trigger language plpgsql as
          $$ begin perform set_config('default_transaction_read_only', 'on', false); end $$;
        create event trigger read_only on login execute function read_only();
        alter event trigger read_only enable always";
    env.execute(trigger).await?;
    let sql = env.rig.sql().await?;
    let refused =
        sql.batch_execute("create table refused (id int)").await.expect_err("sessions are read only");
    ensure!(refused.code().map(tokio_postgres::error::SqlState::code) == Some("25006"), "{refused}");
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;
    write(&env, "'1'", "'1'", "'{\"CC\": 1}'").await?;
    env.wait_states(&[("1", "parked")]).await?;
    relay.expect_drain().await
}

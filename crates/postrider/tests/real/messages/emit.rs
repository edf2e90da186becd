//! The SQL function `postrider.emit`, and the documentation's examples of calling it.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use sqlx::PgPool;
use testenv::Sql;
use testenv::consumer::Value;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::support::{Section, TestEnv, languages};

/// Lists differences in name, type or default between the outbox columns and the function's arguments.
/// `insert_order` is never given by the writer, and the function's body makes a missing id.
const DIFFERENCES: &str = "
    with of_table as (
        select a.attname::text, format_type(a.atttypid, null),
               case when a.attname <> 'id' then pg_get_expr(d.adbin, d.adrelid) end
        from pg_attribute a left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
        where a.attrelid = 'postrider.outbox'::regclass and a.attnum > 0 and a.attname <> 'insert_order'
    ), of_function as (
        select name, format_type(type, null),
               nullif(pg_get_function_arg_default(p.oid, at::integer), 'NULL::' || format_type(type, null))
        from pg_proc p, unnest(p.proargnames, p.proargtypes::oid[]) with ordinality as argument (name, type, at)
        where p.oid = 'postrider.emit'::regproc
    )
    select coalesce(string_agg(difference::text, ', '), '') from (
        (table of_table except table of_function) union all (table of_function except table of_table)) difference";

#[tokio::test]
async fn every_outbox_column_is_an_argument_and_reaches_the_message() -> Result<()> {
    let env = TestEnv::new("emit arguments").await?;
    assert_eq!(env.text(DIFFERENCES).await?, "");
    let mut relay = env.start_relay().await?;
    let id = "406c07f3-26f0-4eea-a50c-109940064b8f";
    let emit = format!(
        "select postrider.emit('order', '42', 'placed', ' {{\"total\":  1.10}}', id => '{id}', event_version => 2,
           headers => '{{\"tenant\": \"acme\"}}', occurred_at => '2026-01-01 00:00Z', aggregate_seq => 7,
           correlation_id => 'C-1', causation_id => 'E-1', traceparent => 'trace', routing_key => 'a.b',
           exchange => '{}', content_type => 'application/vnd.shop+json')::text",
        env.name()
    );
    assert_eq!(env.text(&emit).await?, id);
    let delivery = env.next_message().await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (id, "a.b"));
    assert_eq!(delivery.body, b" {\"total\":  1.10}");
    let sent = &delivery.properties;
    let properties = [&sent.message_type, &sent.correlation_id, &sent.content_type].map(Option::as_deref);
    assert_eq!(properties, [Some("placed"), Some("C-1"), Some("application/vnd.shop+json")]);
    let texts = ["aggregate_type", "aggregate_id", "causation_id", "occurred_at", "traceparent", "tenant"];
    let texts = texts.map(|name| delivery.text(name).unwrap_or_default());
    assert_eq!(texts, ["order", "42", "E-1", "2026-01-01T00:00:00.000000Z", "trace", "acme"]);
    assert_eq!(delivery.headers.get("event_version"), Some(&Value::Int(2)));
    assert_eq!(delivery.headers.get("aggregate_seq"), Some(&Value::Long(7)));

    // Omitted arguments get the table's defaults, and a rolled-back call publishes nothing.
    env.execute("begin; select postrider.emit('order', '42', 'gone', null); rollback").await?;
    let id = env.text("select postrider.emit('order', '42', 'placed', null)::text").await?;
    let delivery = env.next_message().await?;
    assert_eq!((delivery.message_id(), &*delivery.routing_key), (&*id, "order.placed"));
    assert_eq!(delivery.headers.get("event_version"), Some(&Value::Int(1)));
    assert!(delivery.text("occurred_at").is_some(), "{:?}", delivery.headers);
    relay.expect_drain().await
}

#[tokio::test]
async fn emit_requires_insert_privilege_and_ignores_search_path() -> Result<()> {
    let env = TestEnv::new("emit rights").await?;
    let [inserter, unprivileged] = ["inserter", "outsider"].map(|role| env.scope.named(role));
    let count = "select count(*)::text from postrider.outbox";
    // These objects would shadow the real ones if the function used the caller's search path.
    let trap = format!(
        "create schema trap; create table trap.outbox (like postrider.outbox);
         create function trap.gen_random_uuid() returns uuid language sql as 'select null::uuid';
         create function trap.now() returns timestamptz language sql as 'select null::timestamptz';
         create role {inserter}; create role {unprivileged};
         grant usage on schema trap, postrider to {inserter}, {unprivileged}; grant all on trap.outbox to public;
         grant insert on postrider.outbox to {inserter};
         set search_path = trap, pg_catalog"
    );
    env.execute(&trap).await?;
    let emit = "select postrider.emit('order', '42', 'placed', '1')";
    for role in ["WRITER_ROLE", &inserter] {
        env.execute(&format!("set role {role}; {emit}; reset role")).await?;
    }
    assert_eq!(env.text(count).await?, "2");
    env.execute(&format!("set role {unprivileged}")).await?;
    let refused = env.sql.batch_execute(emit).await.expect_err("the role lacks the INSERT privilege");
    assert_eq!(refused.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE), "{refused}");
    env.execute(&format!(
        "reset role; drop owned by {inserter}, {unprivileged}; drop role {inserter}, {unprivileged}"
    ))
    .await
}

/// The whitespace and trailing zero reveal whether the payload was parsed and rewritten.
const ORDER: &str = r#"{"total":  1.10}"#;

async fn by_tokio_postgres(client: &mut Sql, id: &str, order: &str) -> Result<()> {
    let transaction = client.transaction().await?;
    let emit = "select postrider.emit('order', $1, 'placed', $2::text::json)";
    transaction.execute(emit, &[&id, &order]).await?;
    transaction.commit().await?;
    Ok(())
}

async fn by_sqlx(pool: &PgPool, id: &str, order: &str) -> Result<()> {
    let mut transaction = pool.begin().await?;
    let emit = sqlx::query("select postrider.emit('order', $1, 'placed', $2::text::json)");
    emit.bind(id).bind(order).execute(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(())
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn documented_examples_write_events() -> Result<()> {
        let env = TestEnv::new("emit languages").await?;
        let url = env.scope.admin_url();
        let mut relay = env.start_relay().await?;
        let manual = Section::find("writing-events.md", "From application code")?;

        for lines in manual.code_blocks("rust")? {
            let code = lines.lines().skip(1).flat_map(str::split_whitespace).collect::<String>();
            let here = include_str!("emit.rs").split_whitespace().collect::<String>();
            ensure!(here.contains(&code), "expected in this file: {lines}");
        }
        let mut client = Sql::connect(&url).await?;
        by_tokio_postgres(&mut client, "tokio-postgres", ORDER).await?;
        by_sqlx(&PgPool::connect(&url).await?, "sqlx", ORDER).await?;

        let python = format!(
            "import json, psycopg\nconnection = psycopg.connect('{url}')\norder_id, order = 'python', {ORDER}\n{}\n\
             connection.commit()",
            manual.code_block("python")?
        );
        languages::output(languages::python(&python).await?).await?;
        let node = format!(
            "import pg from 'pg'; const client = new pg.Client('{url}'); await client.connect();\n\
             const orderId = 'node', order = {ORDER};\n{}\nawait client.end();",
            manual.code_block("js")?
        );
        languages::output(languages::node(&node).await?).await?;

        // For Java and C#, run only the SQL, with the parameter types that JDBC and Npgsql use for strings.
        for (language, text) in [("java", Type::VARCHAR), ("csharp", Type::TEXT)] {
            let mut strings = manual.code_block(language)?.split('"');
            let statement = strings.find(|text| text.starts_with("select ")).context("find a statement")?;
            let statement = statement.replacen('?', "$1", 1).replacen('?', "$2", 1);
            let statement = client.prepare_typed(&statement, &[text.clone(), text]).await?;
            client.execute(&statement, &[&language, &ORDER]).await?;
        }

        let expected: serde_json::Value = serde_json::from_str(ORDER)?;
        let mut found = BTreeSet::new();
        for _ in 0..6 {
            let delivery = env.next_message().await?;
            assert_eq!(
                serde_json::from_slice::<serde_json::Value>(&delivery.body)?,
                expected,
                "{delivery:?}"
            );
            assert_eq!(&*delivery.routing_key, "order.placed");
            found.insert(delivery.text("aggregate_id").unwrap_or_default().to_owned());
        }
        let all = ["csharp", "java", "node", "python", "sqlx", "tokio-postgres"];
        assert!(found.iter().eq(all), "{found:?}");
        relay.expect_drain().await
    }
}

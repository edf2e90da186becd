//! DDL on the outbox table while applications write to it, and generated columns.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::writer::Load;

use crate::support::{LIMIT, TestEnv, expect};

/// `ALTER TABLE` clauses that keep the table usable. Together they restore its original shape.
const ALTERATIONS: [&str; 42] = [
    "add column note text",
    "add column priority integer not null default 7",
    "add column day date generated always as (date '2026-01-01' + event_version) stored",
    "alter column note set default 'none'",
    "alter column note type varchar(99)",
    "alter column note drop default",
    "alter column note type jsonb using to_jsonb(note)",
    "rename column note to remark",
    "alter column priority type bigint",
    "alter column priority drop not null",
    "alter column priority set not null",
    "add constraint priority_positive check (priority > 0) not valid",
    "validate constraint priority_positive",
    "rename constraint priority_positive to positive",
    "drop constraint positive",
    "add constraint by_number unique (id, priority)",
    "replica identity using index by_number",
    "replica identity full",
    "replica identity nothing",
    "replica identity default",
    "drop constraint by_number",
    "drop constraint outbox_pkey",
    "add primary key (id)",
    "alter column day drop expression",
    "drop column day, drop column remark, drop column priority",
    // These change mapped columns.
    "alter column aggregate_id type varchar(99)",
    "alter column aggregate_id type text",
    "alter column event_version type bigint",
    "alter column event_version type integer",
    "alter column payload type jsonb",
    "alter column payload type json",
    "alter column payload set storage external",
    "alter column event_type set default 'placed'",
    "alter column event_type drop default",
    "drop column causation_id",
    "add column causation_id text",
    "set (fillfactor = 70)",
    "reset (fillfactor)",
    "set logged",
    "enable row level security",
    "disable row level security",
    "set without cluster",
];

/// Changes that need more than one `ALTER TABLE` clause. `{}` stands for the table.
const OTHERS: [&str; 5] = [
    "alter table {} rename column correlation_id to aside; alter table {} rename column aside to correlation_id",
    "create index on {} (event_type)",
    "alter table {} rename to aside; alter table postrider.aside rename to outbox",
    "alter table {} set schema public; alter table public.outbox set schema postrider",
    "drop index postrider.outbox_event_type_idx",
];

/// An INSERT of an event that is independent of the writers, and of the ledger row that the oracle expects.
fn event(number: usize, seq: u32) -> String {
    format!(
        "with event as (
           insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
           values ('alteration', '{number}', 'made', '{{\"n\":  {seq}}}', {seq})
           returning id, aggregate_type, aggregate_id, aggregate_seq, payload)
         insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
         select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event"
    )
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn ddl_under_load_loses_no_events() -> Result<()> {
        let env = TestEnv::new("ddl").await?;
        let mut relay = env.start_relay().await?;
        let consumer = Consumer::start(&env.queue).await?;
        let load = Load { transactions_per_second: Some(200.0), ..Load::default() };
        let mut writer = env.write(&load);
        let alterations = ALTERATIONS.iter().map(|clause| format!("alter table postrider.outbox {clause}"));
        let others = OTHERS.iter().map(|statement| statement.replace("{}", "postrider.outbox"));
        let all: Vec<String> = alterations.chain(others).collect();
        for statement in &all {
            // First run each change in its own transaction.
            env.execute(statement).await?;
            writer.wait_events(2, LIMIT).await?;
        }
        for (number, statement) in all.iter().enumerate() {
            // Then run each change between two events of one transaction. PostgreSQL refuses that while
            // the deferred trigger of the polling source is pending.
            let [before, after] = [1, 2].map(|seq| event(number, seq));
            env.execute(&format!(
                "begin; {before}; set constraints all immediate; {statement}; {after}; commit"
            ))
            .await?;
            writer.wait_events(2, LIMIT).await?;
        }
        let written = writer.stop().await?;
        println!("{} alterations during {} transactions", 2 * all.len(), written.transactions);
        let verdict = env.expect_clean(consumer, LIMIT).await;
        verdict.with_context(|| format!("the log:\n{}", relay.log_text()))?;
        env.wait_acknowledged().await?;
        relay.expect_drain().await
    }

    #[tokio::test]
    async fn unpublished_generated_column_is_fatal_until_fixed() -> Result<()> {
        let env = TestEnv::new("generated").await?;
        // PostgreSQL 18 can publish generated columns. Older versions need an ordinary column.
        let (fix, column, value) = if env.postgres_version().await? >= 18 {
            ("alter publication {p} set (publish_generated_columns = stored)", "", "")
        } else {
            (
                "alter table postrider.outbox alter column event_type drop expression",
                ", event_type",
                ", 'placed'",
            )
        };
        env.execute(
            "alter table postrider.outbox drop column event_type,
                       add column event_type text generated always as (payload ->> 'type') stored",
        )
        .await?;
        let (_, stderr) = expect(&env.program, "run", 1).await?;
        let (found, _) = expect(&env.program, "doctor", 1).await?;
        let fix = fix.replace("{p}", env.name());
        ensure!(found.contains("is generated and is not sent") && found.contains(&fix), "{found}");
        ensure!(
            stderr.contains("\"event_type\" of the table postrider.outbox is generated and is not sent"),
            "{stderr}"
        );
        ensure!(stderr.contains(&format!("cure: {fix}\n")), "{stderr}");

        env.execute(&fix).await?;
        let mut relay = env.start_relay().await?;
        env.execute(&format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, payload{column})
                     values ('order', '42', '{{\"type\": \"placed\"}}'{value})"
        ))
        .await?;
        let delivery = env.next_message().await?;
        assert_eq!(delivery.properties.message_type.as_deref(), Some("placed"));
        relay.expect_drain().await
    }
}

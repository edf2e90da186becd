//! The age of a timer's row counts from its due time, unless the timer was withdrawn.

use anyhow::Result;
use testenv::{Scope, Source, eventually};

use crate::support::{LIMIT, TestEnv, expect};

const SOURCES: [Source; 2] = [Source::Wal, Source::Polling];

async fn database(source: Source, tables: &str, settings: &[(&str, &str)]) -> Result<TestEnv> {
    let mut env = TestEnv::uninitialized(Scope::shared("prune timers").await?).await?;
    for (key, value) in settings {
        env.set(key, value);
    }
    env.execute(tables).await?;
    env.admin.expect(source.init_arguments()).await?;
    env.grant().await?;
    env.backdate_writes().await?;
    Ok(env)
}

/// The sources that the shared server supports.
fn sources() -> impl Iterator<Item = Source> {
    SOURCES.into_iter().filter(|source| *source == Source::Polling || Source::selected() == Source::Wal)
}

/// Adds an ordinary old row, and prunes until that is gone. Returns the aggregate ids of the remaining rows.
async fn prune(env: &TestEnv, table: &str) -> Result<String> {
    env.execute(&format!(
        "insert into {table} (aggregate_type, aggregate_id, event_type, payload, occurred_at)
         values ('cart', 'ordinary', 'placed', '{{}}', '2020-01-01Z')"
    ))
    .await?;
    let remaining =
        format!("select coalesce(string_agg(aggregate_id, ' ' order by aggregate_id), '') from {table}");
    eventually("the ordinary row to be pruned", LIMIT, async || {
        env.wait_acknowledged().await?;
        expect(&env.admin, "prune --older-than 7d --yes", 0).await?;
        Ok(Some(env.text(&remaining).await?).filter(|ids| !ids.contains("ordinary")))
    })
    .await
}

#[tokio::test]
async fn a_timer_is_kept_after_its_due_time_unless_it_was_withdrawn() -> Result<()> {
    for source in sources() {
        let env = database(source, "", &[]).await?;
        let mut relay = env.start_relay().await?;
        env.execute(
            "select postrider.schedule('cart', name, 'reminder', '{}', due, occurred_at => now() - interval '30 days')
             from (values ('expired', now() - interval '8 days'), ('fired', now() - interval '6 days'),
               ('late', now() - interval '1 hour'), ('pending', now() + interval '1 year'), ('never', 'infinity'),
               ('replaced', now() + interval '1 day'), ('replaced', now() + interval '2 days'),
               ('cancelled', 'infinity'), ('operator', now() + interval '1 day'), ('sent', 'infinity')) t (name, due);
             select postrider.cancel('cart', 'cancelled', 'reminder'), postrider.cancel('cart', 'late', 'reminder')",
        )
        .await?;
        env.wait_acknowledged().await?;
        expect(&env.admin, "scheduled cancel --aggregate cart/operator --yes", 0).await?;
        expect(&env.admin, "scheduled send --aggregate cart/sent", 0).await?;
        assert_eq!(prune(&env, "postrider.outbox").await?, "fired late never pending replaced", "{source}");
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_due_column_of_an_own_table_counts_whatever_its_type() -> Result<()> {
    let settings = [("outbox.table", "public.events"), ("outbox.due", "due")];
    let types = [
        ("timestamp", "now() - interval '8 days'", "now() - interval '6 days'"),
        ("interval", "'22 days'", "'24 days'"),
        ("text", "'2020-01-02T00:00:00Z'", "'24 days'"),
    ];
    for (source, (name, expired, recent)) in sources().flat_map(|source| types.map(|one| (source, one))) {
        let table = format!(
            "create table events (id uuid primary key default gen_random_uuid(), aggregate_type text default 'cart',
               aggregate_id text, event_type text default 'reminder', payload json default '{{}}',
               occurred_at timestamptz default now() - interval '30 days', due {name})"
        );
        let env = database(source, &table, &settings).await?;
        let mut relay = env.start_relay().await?;
        env.execute(&format!(
            "insert into events (aggregate_id, due) values ('expired', ({expired})::{name}), ('recent', ({recent})::{name})"
        ))
        .await?;
        assert_eq!(prune(&env, "events").await?, "recent", "{source}, {name}");
        relay.expect_drain().await?;
    }
    Ok(())
}

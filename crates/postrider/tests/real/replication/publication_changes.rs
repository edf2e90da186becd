//! When a publication is altered or dropped, the server omits events from the stream. The relay must stop
//! without acknowledging them.

use anyhow::{Context as _, Result, ensure};
use testenv::oracle::{Commits, Slot};

use crate::support::{TestEnv, wait_fatal_error};

/// A change to the publication, whose name replaces `{p}`.
struct Alteration {
    what: &'static str,
    sql: &'static str,
    /// The log must contain one of these.
    phrases: &'static [&'static str],
    fix: &'static [&'static str],
}

const NEW_SLOT: &[&str] = &["postrider recover"];

const ALTERATIONS: [Alteration; 6] = [
    Alteration {
        what: "table dropped",
        sql: "alter publication {p} drop table postrider.outbox",
        phrases: &["does not cover the table postrider.outbox"],
        fix: &["alter publication {p} add table postrider.outbox"],
    },
    Alteration {
        what: "inserts dropped",
        sql: "alter publication {p} set (publish = 'update, delete')",
        phrases: &["does not publish inserts"],
        fix: &["alter publication {p} set (publish = 'insert, update, delete')"],
    },
    Alteration {
        what: "row filter",
        sql: "alter publication {p} set table postrider.outbox where (event_version > 1)",
        phrases: &["has a row filter or a column list on the table postrider.outbox"],
        fix: &[
            "do $$ begin alter publication {p} drop table postrider.outbox; alter publication {p} add table \
                 postrider.outbox; end $$",
        ],
    },
    Alteration {
        what: "column list",
        sql: "alter publication {p} set table postrider.outbox (id, aggregate_type, aggregate_id)",
        phrases: &["has a row filter or a column list on the table postrider.outbox"],
        fix: &[
            "do $$ begin alter publication {p} drop table postrider.outbox; alter publication {p} add table \
                 postrider.outbox; end $$",
        ],
    },
    Alteration {
        what: "dropped",
        sql: "drop publication {p}",
        phrases: &["the publication {p} does not exist"],
        fix: &["postrider recover"],
    },
    Alteration {
        what: "dropped and made again",
        sql: "begin; drop publication {p};
              insert into postrider.outbox (aggregate_type, aggregate_id, event_type)
                values ('order', 'unpublished', 'placed');
              create publication {p} for table postrider.outbox with (publish = 'insert');
              commit",
        // Between two transactions the relay could find no publication, which is the previous case. The
        // message depends on whether the periodic check or the stream notices the change first.
        phrases: &["was dropped and created again", "is younger than the WAL that the slot still reads"],
        fix: NEW_SLOT,
    },
];

async fn check(alteration: &Alteration) -> Result<()> {
    let env = TestEnv::new(alteration.what).await?;
    // Row filters and column lists were added in PostgreSQL 15.
    if ["row filter", "column list"].contains(&alteration.what) && env.postgres_version().await? < 15 {
        return Ok(());
    }
    let name = |text: &str| text.replace("{p}", env.name());
    // A second slot with its own publication records the commit LSNs.
    let observer = env.scope.named("observer");
    env.execute(&format!("create publication {observer} for table postrider.outbox")).await?;
    Commits::watch(&env.sql, &observer).await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event().await?;
    env.wait_message(&id).await?;

    env.execute(&name(alteration.sql)).await?;
    let row = env
        .sql
        .query_one(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             values ('order', 'meanwhile', 'placed', '\"p4yl04d\"')
             returning id::text, (pg_current_xact_id()::text::bigint & 4294967295)::text",
            &[],
        )
        .await?;
    let (meanwhile, xid): (String, String) = (row.get(0), row.get(1));
    let error = wait_fatal_error(&mut relay, &[]).await?;
    ensure!(
        alteration.phrases.iter().any(|phrases| error.text.contains(&name(phrases))),
        "{}: expect one of {:?} in:\n{}",
        alteration.what,
        alteration.phrases,
        error.text
    );
    let fix: Vec<String> = alteration.fix.iter().map(|line| name(line)).collect();
    ensure!(error.fixes == fix, "{}: expect the fix {fix:?} in:\n{}", alteration.what, error.text);

    env.wait_slot_free().await?;
    let commits = Commits::read(&env.sql, &observer, &observer).await?;
    let xid: u32 = xid.parse()?;
    let commit = commits.iter().find(|commit| commit.xid == xid).context("the event has a commit")?;
    let slot = Slot::read(&env.sql, env.name()).await?.context("the slot")?;
    ensure!(
        slot.confirmed_flush_lsn <= commit.commit_lsn,
        "the slot has passed the event: {slot:?}, {commit:?}; the log:\n{}",
        error.text
    );

    env.apply_fixes(&error).await?;
    env.expect_delivery().await.with_context(|| format!("after the fix for:\n{}", error.text))?;
    // The hidden event has to be inserted again.
    env.execute(&format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
             select aggregate_type, aggregate_id, event_type, payload from postrider.outbox
             where id = '{meanwhile}'"
    ))
    .await?;
    env.expect_delivery().await?;
    Ok(())
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn slot_does_not_pass_events_hidden_by_a_publication_change() -> Result<()> {
        for alteration in &ALTERATIONS {
            check(alteration).await.with_context(|| alteration.what)?;
        }
        Ok(())
    }
}

//! An event time without a zone, which the column's default fills with local time.

use anyhow::{Context as _, Result};

use crate::support::{TestEnv, expect};

const TABLE: &str = "create table events (id bigserial primary key, aggregate_type text default 'order',
    aggregate_id text default '1', event_type text default 'placed', payload json, created_at timestamp default now())";

/// The fix that a command prints on stderr, if any.
async fn fix(env: &TestEnv, line: &str) -> Result<Option<String>> {
    let (_, stderr) = expect(&env.admin, line, 0).await?;
    Ok(stderr.lines().find_map(|line| line.strip_prefix("  cure: ")).map(str::to_owned))
}

#[tokio::test]
async fn local_event_times_are_reported_with_a_fix_that_works() -> Result<()> {
    const REPLAY: &str = "replay --since 2h --dry-run";
    let settings = [("outbox.table", "events"), ("outbox.occurred_at", "created_at")];
    let env = TestEnv::with_tables("local times", TABLE, &settings).await?;
    env.scope.connect().await?.require_time_zones().await?;
    let set_zone = |zone: &str| {
        format!("alter database {} set timezone = '{zone}'; set timezone = '{zone}'", env.name())
    };
    env.execute(&set_zone("Etc/UTC")).await?;
    assert_eq!(fix(&env, REPLAY).await?, None);

    env.execute(&format!("{}; insert into events default values", set_zone("America/New_York"))).await?;
    assert!(expect(&env.program, "doctor", 1).await?.0.contains("PR-131"));
    let printed = fix(&env, REPLAY).await?.context("a fix")?;
    for line in ["config --from-table events", "find --since 2h", "prune --older-than 4h --dry-run"] {
        assert_eq!(fix(&env, line).await?.as_ref(), Some(&printed), "{line}");
    }
    env.execute(&format!("{printed}; insert into events default values")).await?;
    assert_eq!(expect(&env.admin, REPLAY, 0).await?.0, "2 events in the outbox\n");
    assert!(expect(&env.admin, "recover --dry-run", 0).await?.0.contains("is healthy"));

    let back = "delete from events; alter table events alter created_at type timestamp";
    for change in [
        ", alter created_at set default timezone('Pacific/Honolulu', now())",
        "; create view v as table events",
    ] {
        env.execute(&format!("{back}{change}")).await?;
        let printed = fix(&env, REPLAY).await?.context("a fix")?;
        env.execute(&format!("{printed}; insert into events default values")).await?;
        assert_eq!(expect(&env.admin, REPLAY, 0).await?.0, "1 event in the outbox\n", "{printed}");
        assert_eq!(fix(&env, REPLAY).await?, None);
    }
    Ok(())
}

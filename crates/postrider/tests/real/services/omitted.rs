//! A command whose configuration lacks one of the relay's tables refuses, unless `init` has removed that table.

use anyhow::Result;
use testenv::{Scope, Source};

use super::expect_notice;
use crate::support::{TestEnv, expect};

const ERASE: &str = "erase --aggregate customer/42 --yes";

async fn omit_a_table(source: Source) -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("omitted table").await?).await?;
    env.execute(
        "create table a (id uuid primary key default gen_random_uuid(), aggregate_type text default 'customer',
           aggregate_id text default '42', event_type text default 'joined', payload json, occurred_at timestamptz default now(),
           due timestamptz);
         create table b (like a including all)",
    )
    .await?;
    let [partial, complete] =
        ["a", "a,b"].map(|tables| env.admin.clone().set("outbox.table", tables).set("outbox.due", "due"));
    complete.expect(source.init_arguments()).await?;
    env.execute("insert into a default values; insert into b (due) values (now() + interval '1 day')")
        .await?;
    let prune = "prune --older-than 0s --yes";
    for line in
        [ERASE, "verify --consumer billing", "find --all", "replay --all", prune, "scheduled remap --all"]
    {
        expect_notice(&partial, line, 1, r#"cure: set outbox.table = "public.a, public.b""#).await?;
    }
    expect(&partial, "quarantine list", 0).await?;
    expect_notice(&partial, "scheduled cancel --all --yes", 1, "has not reached 1 selected event").await?;
    expect_notice(&complete, "replay --all --dry-run", 0, "2 events").await?;
    expect_notice(&complete, "replay --all --dry-run --table b", 0, "1 event").await?;
    expect_notice(&complete, "find --all --table c", 2, "does not list it").await?;

    expect(&partial, "init", 0).await?;
    expect_notice(&partial, "replay --all --dry-run", 0, "1 event").await?;
    expect(&partial, prune, 0).await.map(drop)
}

#[tokio::test]
async fn no_command_overlooks_a_recorded_table() -> Result<()> {
    tokio::try_join!(Box::pin(omit_a_table(Source::Wal)), Box::pin(omit_a_table(Source::Polling))).map(drop)
}

//! Two services have their own outbox tables and relays in one database.

mod changes;
mod fixture;
mod omitted;
mod only_relay;
mod rollbacks;

use anyhow::{Result, ensure};
use testenv::relay::Program;
use testenv::{Scope, Source};

use self::fixture::Service;
use crate::support::{TestEnv, command, expect};

const READING: [&str; 5] =
    ["status", "find --id 2", "quarantine list", "quarantine show --id 3", "scheduled list"];

/// The commands of an operator that change something.
const OPERATING: [&str; 11] = [
    "quarantine retry --all --remap --no-wait",
    "quarantine park --all",
    "quarantine retry --id 3 --no-wait",
    "scheduled remap --all",
    "scheduled send --id 2 --no-wait",
    "scheduled cancel --all --yes",
    "quarantine discard --all --yes",
    "replay --since 1h --no-wait",
    "replay --cancel",
    "erase --aggregate customer/42 --yes",
    "erase --id 3 --id 5 --yes",
];

const ADMINISTERING: [&str; 4] =
    ["init", "recover", "recover --dismiss --yes", "prune --older-than 0s --yes"];

const FOR_SLOTS: [&str; 5] = [
    "slot adopt --yes",
    "slot advance --to end --yes",
    "slot drop --yes",
    "slot forget --yes",
    "slot create",
];

async fn expect_notice(program: &Program, line: &str, code: i32, text: &str) -> Result<()> {
    let (stdout, stderr) = expect(program, line, code).await?;
    ensure!(stderr.contains(text) || stdout.contains(text), "{line} must say {text:?}: {stdout}{stderr}");
    Ok(())
}

async fn run_every_command(source: Source, other_source: Source) -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("services").await?).await?;
    let (ours, theirs) = (Service::new(&env, "ours").await?, Service::new(&env, "theirs").await?);
    theirs.init(source).await?;
    theirs.fill().await?;
    let before = theirs.state().await?;

    let mistaken =
        ours.admin.clone().set("postgres.slot", &theirs.name).set("postgres.publication", &theirs.name);
    let switch = format!("init --source {other_source}");
    for line in [&OPERATING[..], &ADMINISTERING, &FOR_SLOTS, &["run", &switch]].concat() {
        expect_notice(&mistaken, line, 1, "cure: set postgres.slot = ").await?;
    }
    expect_notice(&mistaken, "doctor", 1, "PR-114").await?;
    for line in READING {
        expect_notice(
            &mistaken,
            line,
            i32::from(line.starts_with("find")),
            "which outbox.table does not list",
        )
        .await?;
        expect_notice(&ours.admin, line, 0, "has no relay of that name").await?;
    }
    if source == Source::Wal {
        let renamed = theirs.operator().set("postgres.publication", "other");
        expect_notice(&renamed, "status", 0, "postgres.publication is other").await?;
    }
    assert_eq!(theirs.state().await?, before);

    assert!(ours.init(source).await?.contains("an additional relay"));
    ours.fill().await?;
    expect_notice(
        &ours.operator(),
        "erase --aggregate customer/42",
        2,
        &format!("not affected: {}", theirs.name),
    )
    .await?;
    for line in [&READING[..], &OPERATING].concat() {
        // The quarantined row is still invalid, so its message cannot be rebuilt.
        let (_, stderr) = expect(&ours.operator(), line, i32::from(line.contains("--remap"))).await?;
        assert!(!stderr.contains("postgres.slot"), "{line}: {stderr}");
        assert_eq!(theirs.state().await?, before, "{line}");
    }
    ours.catch_up().await?;
    for line in [&ADMINISTERING[..], &["doctor", &switch]].concat() {
        expect(&ours.admin, line, 0).await?;
        assert_eq!(theirs.state().await?, before, "{line}");
    }
    for line in FOR_SLOTS {
        let output = command(&ours.admin, line).await?;
        assert!(output.code == Some(0) || other_source == Source::Polling, "{line}: {output}");
        assert_eq!(theirs.state().await?, before, "{line}");
    }

    theirs.catch_up().await?;
    assert_eq!(theirs.received().await?, ["theirs 1", "theirs 4"]);
    assert_eq!(ours.received().await?, ["ours 1"]);
    let stored =
        "select string_agg(message_id || ' ' || state, ', ' order by message_id) from postrider.quarantine";
    assert_eq!(
        env.text(&format!("{stored} where slot = '{}'", theirs.name)).await?,
        "2 scheduled, 3 parked, 5 parked"
    );
    Ok(())
}

#[tokio::test]
async fn no_command_touches_another_service_that_reads_the_wal() -> Result<()> {
    Box::pin(run_every_command(Source::Wal, Source::Polling)).await
}

#[tokio::test]
async fn no_command_touches_another_service_that_polls() -> Result<()> {
    Box::pin(run_every_command(Source::Polling, Source::Wal)).await
}

#[tokio::test]
async fn an_outbox_can_move_to_a_new_table() -> Result<()> {
    for source in [Source::Wal, Source::Polling] {
        let env = TestEnv::uninitialized(Scope::shared("moved outbox").await?).await?;
        let mut service = Service::new(&env, "earlier").await?;
        service.init(source).await?;
        service.fill().await?;
        env.execute("create table later (like earlier including all)").await?;
        service.admin = service.admin.set("outbox.table", "later");
        expect_notice(&service.admin, "init", 1, "first list both tables").await?;
        if source == Source::Wal {
            env.execute(&format!("alter publication {} add table later", service.name)).await?;
            expect(&service.admin, "init", 0).await?;
        } else {
            expect(&service.admin.clone().set("outbox.table", "earlier,later"), "init", 0).await?;
            expect(&service.admin, "init", 0).await?;
        }
        env.execute("insert into later (aggregate_id, event_type) values ('42', 'later')").await?;
        // The relay still reads both tables, and would drop the customer's events in each.
        expect_notice(&service.admin, "erase --aggregate customer/42 --yes", 1, "outside outbox.table")
            .await?;
        env.execute(&format!(
            "revoke all on earlier from {0}; grant select, delete on later to {0}",
            service.name
        ))
        .await?;
        expect_notice(&service.operator(), "erase --aggregate customer/42 --yes", 1, "could not be searched")
            .await?;
        expect(&service.admin, "erase --aggregate customer/9 --yes", 0).await?;
        service.catch_up().await?;
        assert_eq!(service.received().await?, ["earlier 1", "earlier 4", "later 6"]);
    }
    Ok(())
}

#[tokio::test]
async fn only_one_of_two_concurrent_services_gets_a_name() -> Result<()> {
    let env = TestEnv::uninitialized(Scope::shared("two inits").await?).await?;
    let (first, second) = (Service::new(&env, "one").await?, Service::new(&env, "two").await?);
    let (second, line) = (second.admin.set("postgres.slot", &first.name), "init --source polling");
    let (one, two) = tokio::try_join!(command(&first.admin, line), command(&second, line))?;
    assert_ne!(one.code == Some(0), two.code == Some(0), "{one}\n{two}");
    Ok(())
}

#[tokio::test]
async fn a_table_is_recognized_as_a_partition_and_after_a_rename() -> Result<()> {
    let tables = "create table events (id bigint, aggregate_type text, aggregate_id text, event_type text, payload json)
          partition by list (event_type);
        create table a partition of events for values in ('a'); create table b partition of events for values in ('b')";
    let env = TestEnv::with_tables("tenant partitions", tables, &[("outbox.table", "events")]).await?;
    env.execute("insert into events values (1, 'customer', '42', 'a'), (2, 'customer', '42', 'b')").await?;
    let (with_table, erase) =
        (|name: &str| env.admin.clone().set("outbox.table", name), "erase --aggregate customer/42 --yes");
    expect_notice(&with_table("a"), erase, 1, "also has public.b,").await?;
    env.execute("alter table events rename to renamed; create view events as table renamed").await?;
    expect_notice(&with_table("renamed"), erase, 0, "erased 2 rows").await
}

//! The faults that a consumer under traffic has to recover from.

use anyhow::{Result, ensure};
use testenv::consumer::Message;

use super::run::{AGGREGATES, Run, WORKERS};
use crate::env::{aggregate, typed};

/// Makes every message depend on the card service. A message of the type `slow` also calls a service that fails after
/// some seconds, unless those are null. `lone_calls` counts the slow calls during which no other handler has started.
pub(super) const SCHEMA: &str = "
    create table slow_service as select null::float8 as seconds;
    create sequence lone_calls minvalue 0;
    grant all on slow_service, lone_calls to public;
    create function call_services() returns trigger language plpgsql as $$
    declare
        pause float8 := (select seconds from slow_service);
    begin
        if new.type = 'slow' and pause is not null then
            perform pg_sleep(pause);
            perform nextval('lone_calls') from handled_position_seq where last_value = new.position;
            raise 'the call has timed out';
        elsif not (select up from card_service) then
            raise 'the card service is down';
        end if;
        return new;
    end $$;
    create trigger call_services before insert on handled for each row execute function call_services()";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The handler fails for every message for some seconds.
    Outage { aggregates: u32 },
    /// More retries than there are workers fail slowly, and the process is killed while it runs them.
    SlowRetries,
    /// The database stops answering on the open connections, and new ones work. This happens while the consumer is idle
    /// or during its handler's statement. The old sessions end, or linger with their locks.
    Silence { in_handler: bool, lingers: bool },
    /// The address leads to a standby for some seconds. The connections to the standby stay open afterwards.
    Standby,
}

impl Fault {
    pub(super) const OUTAGES: [Self; 3] = [
        Self::Outage { aggregates: 1 },
        Self::Outage { aggregates: AGGREGATES },
        // No two messages have the same aggregate.
        Self::Outage { aggregates: 1_000_000 },
    ];
    pub(super) const OTHERS: [Self; 6] = [
        Self::SlowRetries,
        Self::Silence { in_handler: true, lingers: true },
        Self::Silence { in_handler: true, lingers: false },
        Self::Silence { in_handler: false, lingers: true },
        Self::Silence { in_handler: false, lingers: false },
        Self::Standby,
    ];

    pub(super) fn aggregates(self) -> u32 {
        if let Self::Outage { aggregates } = self { aggregates } else { AGGREGATES }
    }

    pub(super) async fn inject_and_recover(self, run: &mut Run, standby_port: u16) -> Result<()> {
        match self {
            // A single aggregate needs about ten times as long to recover as its outage has lasted.
            Self::Outage { aggregates: 1 } => outage(run, 3).await,
            Self::Outage { .. } => outage(run, 8).await,
            Self::SlowRetries => slow_retries(run).await,
            Self::Silence { in_handler, lingers } => silence(run, in_handler, lingers).await,
            Self::Standby => standby(run, standby_port).await,
        }
    }
}

/// The outage lasts for this many samples with deferred messages. The loop works throughout, so it must stay ready.
async fn outage(run: &mut Run, samples: u32) -> Result<()> {
    let earlier = run.consumer.lines("status ").len();
    run.env.execute("update card_service set up = false").await?;
    let mut seen = 0;
    while seen < samples {
        let sample = run.sample().await?;
        if !sample.is_ready {
            break;
        }
        seen += u32::from(sample.deferred > 0);
    }
    run.env.execute("update card_service set up = true").await?;
    run.catch_up().await?;
    let changes = run.consumer.lines("status ").split_off(earlier);
    ensure!(changes.is_empty(), "a failing handler has changed the status: {changes:?}");
    Ok(())
}

async fn slow_retries(run: &mut Run) -> Result<()> {
    const SLOW: &str = "from postrider.inbox_deferred where message_id like 'slow%'";
    const SLEEPING: &str = "from pg_stat_activity where usename = 'ROLE' and wait_event = 'PgSleep'";
    let count = 2 * WORKERS;
    // The first attempts fail at once, because a slow one would occupy a worker of the deliveries.
    run.env.execute("update slow_service set seconds = 0").await?;
    let ids = (0..count).map(|number| format!("slow{number}"));
    run.env.send(ids.map(|id| Message { headers: aggregate(&id), ..typed(&id, "slow") })).await?;
    run.env.wait_until(&format!("select count(*) = {count} {SLOW}")).await?;
    run.env.execute("update slow_service set seconds = 2.5").await?;
    run.env.wait_until(&format!("select count(*) >= {WORKERS} {SLEEPING}")).await?;
    let killed_at = run.env.text("select now()").await?;
    run.kill().await?;

    // Every slow message fails once more, and the interrupted ones must not stop the traffic to run alone.
    run.env.wait_until(&format!("select count(*) = 0 {SLEEPING} and xact_start < '{killed_at}'")).await?;
    run.env
        .execute(&format!(
            "select setval('lone_calls', 0); create temp table earlier as select number, attempts {SLOW}"
        ))
        .await?;
    run.env.wait_until("select count(*) = 0 from postrider.inbox_deferred natural join earlier").await?;
    let lone_calls = run.env.number("select last_value from lone_calls").await?;
    ensure!(lone_calls < WORKERS, "the traffic has stood still during {lone_calls} retries");

    // Deferred messages that would succeed must also get past the slow ones.
    outage(run, 1).await?;

    run.env.execute("update slow_service set seconds = null").await?;
    // This only saves the pauses before the next attempts.
    run.env.wait_until(&format!("select count(postrider.inbox_retry(number)) = 0 {SLOW}")).await?;
    let effects = run.env.number("select count(*) from handled where type = 'slow'").await?;
    ensure!(effects == count, "{count} slow messages have had {effects} effects");
    Ok(())
}

async fn silence(run: &mut Run, in_handler: bool, lingers: bool) -> Result<()> {
    run.had_network_fault = true;
    if lingers {
        run.allow_lingering_sessions();
    }
    if in_handler {
        let blocker = run.env.block_handler().await?;
        run.env.wait_blocked(1).await?;
        run.consumer.database.silence(lingers);
        blocker.batch_execute("commit").await?;
    } else {
        run.traffic.drain(&run.env).await?;
        run.sample().await?;
        run.consumer.database.silence(lingers);
        run.flow(AGGREGATES).await?;
    }
    run.catch_up().await
}

async fn standby(run: &mut Run, port: u16) -> Result<()> {
    const SAMPLES: u32 = 8;
    run.had_network_fault = true;
    run.consumer.database.redirect(port);
    run.consumer.database.cut().await?;
    while run.sample().await?.is_ready {}
    let mut ready = 0;
    for _ in 0..SAMPLES {
        ready += u32::from(run.sample().await?.is_ready);
    }
    let statuses = run.consumer.lines("status ");
    ensure!(ready == 0, "ready on a standby in {ready} of {SAMPLES} samples: {statuses:?}");
    ensure!(statuses.last().is_some_and(|line| line.starts_with("status database")), "{statuses:?}");
    run.consumer.database.redirect(run.delay.port());
    run.catch_up().await
}

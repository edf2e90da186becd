//! No lock outlives a vanished client by more than a minute, whatever its session was doing.

use std::time::Instant;

use anyhow::Result;
use testenv::{LIMIT, PostgresOptions};

use super::site::{Mode, Shared, all, in_network};

const PARTITIONED: &str = concat!(
    include_str!("../../../../../sql/outbox_partitioned.sql"),
    "; create table postrider.outbox_20200101 partition of postrider.outbox for values from ('2020-01-01') to ('2020-01-02')"
);

/// If `statement_ends`, the session is left idle in its transaction. Otherwise it keeps running.
async fn during_a_recovery(shared: &Shared<'_>, statement_ends: bool) -> Result<()> {
    let name = if statement_ends { "PowerLoss in a short copy" } else { "PowerLoss in an endless copy" };
    let case = shared.case(name, Mode::Wal, async |site| {
        let session = site.start_paused_recovery().await?;
        site.start_relay()?.wait_reason("standby", LIMIT).await?;
        site.cut_power().await?;
        let failed = Instant::now();
        if statement_ends {
            site.resume().await?;
        }
        site.expect_locks_released(session).await?;
        site.deliver().await?;
        site.report("delivery resumed", failed);
        site.verify_first_copies().await
    });
    case.await
}

async fn while_dropping_a_partition(shared: &Shared<'_>, mode: Mode) -> Result<()> {
    let case = shared.case_with_schema("PowerLoss in a partition's drop", mode, PARTITIONED, async |site| {
        site.create_pause("event_trigger").await?;
        let statements = "create table public.archive (like postrider.outbox);
            grant insert on public.archive to postrider_relay;
            grant select, update, delete on postrider.outbox to postrider_relay;
            grant execute on function postrider.create_outbox_partitions, postrider.drop_outbox_partition to postrider_relay;
            create event trigger pause on sql_drop when tag in ('drop table') execute function public.pause()";
        site.sql.batch_execute(statements).await?;
        site.set("prune.older_than", "7d");
        site.set("prune.archive_table", "public.archive");
        site.set("prune.every_s", "2");
        site.start_relay()?;
        let session = site.session_waiting_for("PgSleep").await?;
        site.cut_power().await?;
        let failed = Instant::now();
        site.resume().await?;
        site.start_relay()?;
        site.expect_locks_released(session).await?;
        site.report("inserts could continue", failed);
        site.deliver().await?;
        site.report("delivery resumed", failed);
        site.verify().await
    });
    case.await
}

async fn while_receiving_a_result(shared: &Shared<'_>, mode: Mode) -> Result<()> {
    let case = shared.case("PowerLoss in a large result", mode, async |site| {
        site.start_relay()?.wait_ready(LIMIT).await?;
        site.hosts[0].cut_path_after(site.database_port, 2_000_000)?;
        site.sql
            .batch_execute("select postrider.emit('order', '1', 'placed', to_json(repeat('x', 50000000)))")
            .await?;
        let session = site.session_waiting_for("ClientWrite").await?;
        site.cut_power().await?;
        let failed = Instant::now();
        site.expect_locks_released(session).await?;
        site.report("the locks were released", failed);
        Ok(())
    });
    case.await
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn the_server_releases_the_locks_of_a_host_without_power() -> Result<()> {
        in_network(PostgresOptions::default(), async |shared| {
            all(<[_; 6]>::from(tokio::join!(
                during_a_recovery(shared, true),
                during_a_recovery(shared, false),
                while_dropping_a_partition(shared, Mode::Wal),
                while_dropping_a_partition(shared, Mode::Pooled),
                while_receiving_a_result(shared, Mode::Polling),
                while_receiving_a_result(shared, Mode::Pooled),
            )))
        })
        .await
    }
}

//! Restarts PostgreSQL behind a pgbouncer while messages arrive.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::{Addresses, Direction, LIMIT, Pooler, Postgres, PostgresOptions, Stop};
use tokio::time::sleep;

use super::Case;
use crate::env::{PASSWORD, TestEnv, alone, shared_servers};
use crate::modes::Variant;
use crate::neighbour;

/// No application has this time zone, so a driver or an ORM that sets its own does so on each new connection.
const TIME_ZONE: &str = "Pacific/Chatham";

/// Every worker tries several new connections in this time.
const OUTAGE: Duration = Duration::from_secs(3);

/// Messages arrive before, during and after the outage. Each must be handled once.
pub(super) async fn catch_up(case: Case) -> Result<()> {
    let mut postgres = Postgres::start(PostgresOptions::for_sharing()).await?;
    postgres.connect("postgres").await?.require_time_zones().await?;
    postgres.configure(&[("timezone", TIME_ZONE)])?;
    postgres.reload()?;
    let servers = Addresses { postgres_port: postgres.port(), ..shared_servers().await? };
    let mut env = TestEnv::at(servers, &[]).await?;
    env.execute(neighbour::SCHEMA).await?;
    let pooler = Pooler::start(postgres.port(), &env.role, PASSWORD, "extra_float_digits").await?;
    let consumer = case.start(&env, pooler.port()).await?;

    let ids: Vec<_> = (0..30).map(|number| format!("E-{number:02}")).collect();
    let messages = |ids: &[String]| ids.iter().map(|id| alone(id, "placed", "{}")).collect::<Vec<_>>();
    env.send(messages(&ids[..10])).await?;
    env.wait_handled(10).await?;

    postgres.stop(Stop::Fast).await?;
    env.send(messages(&ids[10..20])).await?;
    // Depending on the timing, pgbouncer accepts a login now and ends it at the first statement. This cut always does.
    let cut = consumer.database.cut_inside_frame(Direction::ToServer, |frame| {
        String::from_utf8_lossy(&frame.payload).contains("set_config('TimeZone'")
    });
    consumer.wait_status("database").await?;
    sleep(OUTAGE).await;
    postgres.start_again().await?;

    env.admin = env.scope.connect().await?;
    env.send(messages(&ids[20..])).await?;
    if matches!(case.subject.mode.variant, Variant::Adapter(adapter) if adapter.name == "django") {
        cut.fired(LIMIT).await?;
    }
    env.wait_handled(ids.len()).await?;
    consumer.wait_status("ready").await?;
    let handled = env.text("select string_agg(id, ' ' order by id) from handled").await?;
    ensure!(handled == ids.join(" "), "these messages were handled: {handled}");
    Ok(())
}

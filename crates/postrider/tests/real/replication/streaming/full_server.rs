//! Pausing streaming while the server admits no further connection.

use anyhow::{Context as _, Result};
use testenv::consumer::Consumer;
use testenv::{Postgres, PostgresOptions, eventually};

use super::{TOO_MANY, bulk, events, stream_early, wait_replacements};
use crate::support::{LIMIT, RelayProcess, TestEnv};

/// Once the server has this many connections, it admits only superusers.
const UNRESERVED_CONNECTIONS: usize = 12;
const REMAINS_PAUSED: &str = "remains paused";
const UNROUTABLE_EVENT: &str =
    "select postrider.emit('invoice', 'lost', 'sent', '1', exchange => '', routing_key => 'no such queue')";

struct Site {
    relay: RelayProcess,
    consumer: Consumer,
    env: TestEnv,
    _server: Postgres,
}

impl Site {
    async fn start(test: &str, walsenders: usize) -> Result<Self> {
        let mut options = PostgresOptions::for_sharing();
        let settings = [
            ("max_wal_senders", walsenders),
            ("max_connections", 3 * UNRESERVED_CONNECTIONS),
            ("superuser_reserved_connections", 2 * UNRESERVED_CONNECTIONS),
        ];
        options.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_string())));
        let server = Postgres::start(options).await?;
        let mut env = TestEnv::on_server(&server, test).await?;
        env.set("quarantine.auto_retry", "false");
        stream_early(&mut env).await?;
        env.set("retry.attempts", "1");
        let (relay, consumer) = (env.start_relay().await?, Consumer::start(&env.queue).await?);
        // The relay has opened both of its SQL connections before it delivers an event.
        env.write_event().await?;
        consumer.wait_distinct(1, LIMIT).await?;
        Ok(Self { relay, consumer, env, _server: server })
    }

    async fn pause_streaming(&self) -> Result<()> {
        self.env.execute(&format!("{} {}", events(TOO_MANY, "large"), bulk(1000))).await
    }

    /// Checks that the relay's first session delivers, has quarantined [`UNROUTABLE_EVENT`], and acknowledges.
    async fn expect_same_session(mut self) -> Result<()> {
        wait_replacements(&self.relay, 1).await?;
        self.env.write_event().await?;
        self.consumer.wait_distinct(TOO_MANY + 2, LIMIT).await?;
        self.env.wait_acknowledged().await.with_context(|| self.relay.log_text())?;
        assert_eq!(self.env.text("select state from postrider.quarantine").await?, "parked");
        self.relay.wait_ready(LIMIT).await?;
        let sessions = self.relay.count_lines("the replication slot streams from");
        assert_eq!((sessions, self.consumer.count()), (1, TOO_MANY + 2), "{}", self.relay.log_text());
        self.relay.expect_drain().await
    }
}

#[tokio::test]
async fn streaming_pauses_at_max_connections() -> Result<()> {
    let site = Site::start("full server", 4).await?;
    let mut others = Vec::new();
    for _ in 0..UNRESERVED_CONNECTIONS {
        others.push(site.env.sql().await?);
    }
    site.pause_streaming().await?;
    site.relay.wait_log(REMAINS_PAUSED, LIMIT).await?;
    site.env.execute(UNROUTABLE_EVENT).await?;
    site.expect_same_session().await
}

#[tokio::test]
async fn streaming_pauses_at_the_databases_limit_without_a_spare_walsender() -> Result<()> {
    let site = Site::start("full database", 1).await?;
    site.env.execute(&format!("alter database {} connection limit 2", site.env.name())).await?;
    site.pause_streaming().await?;
    site.relay.wait_log(REMAINS_PAUSED, LIMIT).await?;
    site.env.execute(UNROUTABLE_EVENT).await?;
    site.expect_same_session().await
}

#[tokio::test]
async fn a_quarantine_task_keeps_its_connection_across_a_pause_at_the_roles_limit() -> Result<()> {
    let site = Site::start("full role", 4).await?;
    site.env.execute("alter role postrider_relay connection limit 2").await?;
    // This lock stops a task, but not the replacement.
    let blocker = site.env.sql().await?;
    blocker.batch_execute("begin; select from postrider.relay for key share").await?;
    site.env.execute(UNROUTABLE_EVENT).await?;
    let query = "select from pg_stat_activity where wait_event_type = 'Lock' limit 1";
    let is_blocked = async || Ok(site.env.sql.query_opt(query, &[]).await?.map(drop));
    eventually("the task to wait for the relay's row", LIMIT, is_blocked).await?;
    site.pause_streaming().await?;
    wait_replacements(&site.relay, 1).await?;
    blocker.batch_execute("commit").await?;
    site.expect_same_session().await
}

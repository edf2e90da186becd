//! An application that writes beside a consumer, with the same role and through the same pgbouncer.
//!
//! None of its requests may be ended, every acknowledged write must be stored, and it must get only clean connections.
//!
//! The driver of an adapter has another neighbour, which borrows from the consumer's pool. That one calls `serve_request`
//! again and again, and prints `request stored ID` or `request failed ERROR` each time.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::{LIMIT, Sql};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::SimpleQueryMessage;

use crate::env::TestEnv;
use crate::loops::Consumer;

/// `serve_request` writes a row, takes some time, and returns the row's id. It fails if the session has anything left
/// over from a consumer.
pub(crate) const SCHEMA: &str = "
    create table requests (id serial primary key);
    grant all on requests, requests_id_seq to public;
    create function serve_request(seconds float8) returns int language plpgsql as $$
    declare
        request int;
        leftovers text := concat_ws(', ',
            (select 'an open transaction' where pg_current_xact_id_if_assigned() is not null),
            (select min(name) from pg_cursors where name like 'postrider%'),
            (select min('an advisory lock') from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()),
            (select min(name) from unnest('{statement_timeout, lock_timeout}'::text[]) as name
             where current_setting(name) <> '0'));
    begin
        if leftovers <> '' then
            raise 'the connection is not clean: %', leftovers;
        end if;
        insert into requests default values returning id into request;
        perform pg_sleep(seconds);
        return request;
    end $$";

pub(crate) const SHORT_REQUEST: Duration = Duration::from_millis(300);

pub(crate) struct Neighbour {
    clients: JoinSet<Result<Vec<String>>>,
    /// Dropping this ends each client after its current request.
    running: watch::Sender<()>,
}

impl Neighbour {
    /// Starts clients that connect to this port, and send one request after another. Each sends at least one.
    pub(crate) async fn start(env: &TestEnv, port: u16, clients: usize, request: Duration) -> Result<Self> {
        let mut neighbour = Self { clients: JoinSet::new(), running: watch::Sender::new(()) };
        for _ in 0..clients {
            let connection = Sql::connect(&env.database_url_at(port)).await?;
            neighbour.clients.spawn(send_requests(connection, request, neighbour.running.subscribe()));
        }
        Ok(neighbour)
    }

    /// Waits for the current requests, and checks all of them.
    pub(crate) async fn finish(self, env: &TestEnv) -> Result<()> {
        drop(self.running);
        for client in timeout(LIMIT, self.clients.join_all()).await.context("wait for the neighbour")? {
            expect_stored(env, &client.context("serve a request of the neighbour")?).await?;
        }
        Ok(())
    }
}

/// Returns the ids of the acknowledged requests.
async fn send_requests(
    connection: Sql,
    duration: Duration,
    running: watch::Receiver<()>,
) -> Result<Vec<String>> {
    let request = format!("select serve_request({})", duration.as_secs_f64());
    let mut acknowledged = Vec::new();
    loop {
        for message in connection.simple_query(&request).await? {
            if let SimpleQueryMessage::Row(row) = message {
                acknowledged.extend(row.get(0).map(str::to_owned));
            }
        }
        if running.has_changed().is_err() {
            return Ok(acknowledged);
        }
    }
}

/// Checks the requests that a driver has printed so far.
///
/// A network fault also breaks requests, so after one only the errors that must come from the library count.
pub(crate) async fn check_printed(env: &TestEnv, driver: &Consumer, had_network_fault: bool) -> Result<()> {
    const STORED: &str = "request stored ";
    let is_from_library = |line: &str| line.contains("not clean") || line.contains("administrator command");
    let mut failures = driver.lines("request failed ");
    failures.retain(|line| !had_network_fault || is_from_library(line));
    ensure!(failures.is_empty(), "the neighbour in the pool was harmed: {failures:?}");
    let stored: Vec<_> = driver.lines(STORED).iter().map(|line| line.replace(STORED, "")).collect();
    expect_stored(env, &stored).await
}

pub(crate) async fn expect_stored(env: &TestEnv, acknowledged: &[String]) -> Result<()> {
    ensure!(!acknowledged.is_empty(), "no request of the neighbour was acknowledged");
    let ids = acknowledged.join(",");
    let lost = format!("select array(select unnest('{{{ids}}}'::int[]) except select id from requests)");
    let lost = env.text(&lost).await?;
    ensure!(lost == "{}", "these acknowledged writes of the neighbour were not stored: {lost}");
    Ok(())
}

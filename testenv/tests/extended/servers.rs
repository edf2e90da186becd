//! Checks that private servers start, fail on request, restart on the same ports and clean up.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use amqprs::connection::{Connection, OpenConnectionArguments};
use anyhow::{Context as _, Result};
use testenv::consumer::{Message, Queue, QueueKind, publish};
use testenv::{Pair, Postgres, PostgresOptions, RabbitMqOptions, Scope, Sql, Stop, Tls, eventually, install};
use tokio::time::timeout;

use testenv::LIMIT;

async fn amqp(port: u16) -> Result<Connection> {
    let arguments = OpenConnectionArguments::new("127.0.0.1", port, "guest", "guest");
    timeout(LIMIT, Connection::open(&arguments))
        .await
        .context("connect in time")?
        .context("connect to RabbitMQ")
}

#[tokio::test]
async fn postgres_keeps_its_port_and_what_was_committed() -> Result<()> {
    let started = Instant::now();
    let mut server = Postgres::start(PostgresOptions::default()).await?;
    println!("Postgres: start {:?}", started.elapsed());
    server.create_database("shop").await?;
    let url = server.admin_url("shop");
    Sql::connect(&url).await?.batch_execute("create table t (n int); insert into t values (1)").await?;
    for mode in [Stop::Fast, Stop::Immediate, Stop::Smart] {
        println!("Postgres: stop {mode:?} {:?}", server.stop(mode).await?);
        Sql::connect(&url).await.err().context("a stopped server refuses")?;
        server.start_again().await?;
    }
    server.sigkill().await?;
    server.start_again().await?;
    let rows = Sql::connect(&url).await?.query("select n from t", &[]).await?;
    assert_eq!(rows.len(), 1);
    assert!(server.log().contains("database system was not properly shut down"));
    let folder = server.socket_folder().to_owned();
    drop(server);
    assert!(!folder.exists());
    Ok(())
}

#[tokio::test]
async fn postgres_checks_passwords_and_applies_settings() -> Result<()> {
    let server =
        Postgres::start(PostgresOptions { wal_level: "replica", ..PostgresOptions::default() }).await?;
    let sql = server.connect("postgres").await?;
    sql.batch_execute("create role clerk login password 'p w/:@'").await?;
    Sql::connect(&server.url("clerk", "p w/:@", "postgres")).await?;
    let refused =
        Sql::connect(&server.url("clerk", "wrong", "postgres")).await.err().context("a wrong password")?;
    assert!(format!("{refused:#}").contains("password authentication failed"), "{refused:#}");
    let show = async |name: &str| -> Result<String> {
        Ok(sql.query_one(&format!("show {name}"), &[]).await?.get(0))
    };
    assert_eq!(show("wal_level").await?, "replica");
    assert_eq!(show("fsync").await?, "on");
    server.configure(&[("work_mem", "5MB")])?;
    server.reload()?;
    eventually("the new setting", LIMIT, async || Ok((show("work_mem").await? == "5MB").then_some(()))).await
}

#[tokio::test]
async fn a_private_pair_breaks_and_comes_back() -> Result<()> {
    let started = Instant::now();
    let mut pair = Pair::private(PostgresOptions::default(), RabbitMqOptions::default()).await?;
    println!("pair: start {:?}", started.elapsed());
    let port = pair.rabbitmq.port();
    let folder = pair.rabbitmq.log_path().parent().map(Path::to_owned).context("the log has a folder")?;

    let connection = amqp(port).await?;
    pair.rabbitmq.ctl().close_all_connections("a test asks").await?;
    assert!(timeout(LIMIT, gone(&connection)).await.is_ok(), "the client was not disconnected");

    println!("RabbitMQ: stop {:?}", pair.rabbitmq.stop().await?);
    amqp(port).await.err().context("a stopped broker refuses")?;
    pair.rabbitmq.start_again().await?;
    let connection = amqp(port).await?;
    pair.rabbitmq.sigkill().await?;
    assert!(timeout(LIMIT, gone(&connection)).await.is_ok(), "a killed broker's connections end");
    pair.rabbitmq.start_again().await?;

    pair.rabbitmq.pause()?;
    let arguments = OpenConnectionArguments::new("127.0.0.1", port, "guest", "guest");
    let mut opening = std::pin::pin!(Connection::open(&arguments));
    assert!(timeout(Duration::from_millis(300), &mut opening).await.is_err(), "a frozen broker is silent");
    pair.rabbitmq.resume()?;
    timeout(LIMIT, opening).await.context("connect to a thawed broker")??;

    let alarms = async || pair.rabbitmq.ctl().eval("rabbit_alarm:get_alarms().").await;
    pair.rabbitmq.block().await?;
    eventually("the alarm", LIMIT, async || Ok(alarms().await?.contains("memory").then_some(()))).await?;
    pair.rabbitmq.unblock().await?;
    eventually("no alarm", LIMIT, async || Ok((!alarms().await?.contains("memory")).then_some(()))).await?;

    drop(pair);
    assert!(!folder.exists());
    Ok(())
}

async fn gone(connection: &Connection) {
    while connection.is_open() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn scopes_share_servers_and_nothing_else() -> Result<()> {
    let mut scope = Scope::shared("scopes share servers").await?;
    let other = Scope::shared("scopes share servers").await?;
    assert_ne!(scope.name(), other.name());
    assert_eq!(scope.addresses().postgres_port, other.addresses().postgres_port);
    scope.connect().await?.batch_execute("create table only_here ()").await?;
    other.connect().await?.batch_execute("create table only_here ()").await?;
    scope.take_vhost().await?;
    assert!(scope.amqp_url().ends_with(scope.name()));
    assert!(other.amqp_url().ends_with("/%2F"));
    let mut arguments =
        OpenConnectionArguments::new("127.0.0.1", scope.addresses().rabbitmq_port, "guest", "guest");
    let connection = timeout(LIMIT, Connection::open(arguments.virtual_host(scope.vhost()))).await??;
    timeout(LIMIT, connection.open_channel(None)).await??;
    Ok(())
}

#[tokio::test]
async fn errors_include_the_channel_close_reason() -> Result<()> {
    let scope = Scope::shared("closed channel").await?;
    let queue = Queue::declare(&scope.amqp_url(), scope.name(), QueueKind::Classic, &[]).await?;
    queue.delete().await?;
    let error = queue.depth().await.expect_err("it is deleted");
    assert!(format!("{error:#}").contains("404: NOT_FOUND"), "{error:#}");
    Ok(())
}

#[tokio::test]
async fn a_base_backup_starts_as_a_separate_server() -> Result<()> {
    let primary = Postgres::start(PostgresOptions::default()).await?;
    primary.create_database("copied").await?;
    let mut copy = primary.base_backup().await?;
    copy.start_again().await?;
    assert_ne!(copy.port(), primary.port());
    Sql::connect(&copy.admin_url("copied")).await.map(drop)
}

#[tokio::test]
async fn a_test_can_request_the_current_rabbitmq() -> Result<()> {
    let node = testenv::RabbitMq::start(RabbitMqOptions::current()?).await?;
    let version = node.ctl().run(&["eval", "rabbit_misc:version()."]).await?;
    assert!(version.contains(install::versions::CURRENT_RABBITMQ), "{version}");
    node.remember_queues().await
}

#[tokio::test]
async fn a_quorum_queue_is_declared_although_the_broker_stalls() -> Result<()> {
    let node = testenv::RabbitMq::start(RabbitMqOptions::current()?).await?;
    // No queue can elect a leader while the process that stores the votes is suspended.
    node.ctl().eval("sys:suspend(ra_log_meta).").await?;
    let resume = async {
        let has_failed = async || Ok(node.log().contains("Cannot declare quorum queue").then_some(()));
        eventually("a declaration to fail", LIMIT, has_failed).await?;
        node.ctl().eval("sys:resume(ra_log_meta).").await
    };
    let url = node.guest_url();
    let (queue, _) = tokio::try_join!(Queue::declare(&url, "stalled", QueueKind::Quorum, &[]), resume)?;
    publish(&url, "", queue.name(), vec![Message::default()]).await?;
    queue.wait_take(LIMIT).await.map(drop)
}

#[tokio::test]
async fn a_test_can_request_a_postgres_version() -> Result<()> {
    for (major, version) in [(14, "14."), (17, "17."), (18, "18.")] {
        let server = Postgres::start(PostgresOptions::version(major)?).await?;
        let sql = server.connect("postgres").await?;
        let running: String = sql.query_one("show server_version", &[]).await?.get(0);
        assert!(running.starts_with(version), "{running}");
        sql.batch_execute("select pg_create_logical_replication_slot('a', 'pgoutput')").await?;
    }
    Ok(())
}

#[tokio::test]
async fn tls_is_required_and_trusted_by_its_authority() -> Result<()> {
    let postgres =
        Postgres::start(PostgresOptions { tls: Tls::Required, ..PostgresOptions::default() }).await?;
    let authority =
        postgres.certificates().context("a server with TLS has certificates")?.authority().display();
    let url = postgres.admin_url("postgres").replace("127.0.0.1", "localhost");
    let psql = |mode: &str| {
        let url = format!("{url}?sslmode={mode}&sslrootcert={authority}");
        let answer = Command::new(postgres.bin().join("psql")).args([&url, "-c", "select 1"]).output();
        anyhow::Ok(answer.context("start psql")?.status.success())
    };
    assert!(psql("verify-full")?);
    assert!(!psql("disable")?);
    Ok(())
}

#[tokio::test]
async fn unpacked_packages_of_the_distribution_run() -> Result<()> {
    let unpacked = tokio::task::spawn_blocking(install::distribution::servers).await??;
    let postgres = PostgresOptions { bin: Some(unpacked.postgres.clone()), ..PostgresOptions::default() };
    let rabbitmq = RabbitMqOptions { bin: Some(unpacked.rabbitmq), ..RabbitMqOptions::default() };
    let pair = Pair::private(postgres, rabbitmq).await?;
    let sql = pair.postgres.connect("postgres").await?;
    let bin: String = sql.query_one("select setting from pg_config where name = 'BINDIR'", &[]).await?.get(0);
    assert_eq!(Path::new(&bin), unpacked.postgres.canonicalize()?);
    let erlang = pair.rabbitmq.ctl().eval("code:root_dir().").await?;
    assert!(erlang.contains("postrider-debian"), "{erlang}");
    Ok(())
}

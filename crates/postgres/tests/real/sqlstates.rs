//! Real server errors are classified as fatal or temporary, in any language. See also `fatal_problems`.

use anyhow::{Result, bail};
use postrider_postgres::{Admin, Error, Reason, Server};
use testenv::{Postgres, PostgresOptions, Stop, lack};

use crate::support::{RELAY, RELAY_PASSWORD, TestEnv, expect_fatal, options, receives, shared};

/// Extracts the message of the expected outage.
fn outage<T>(result: Result<T, Error>) -> Result<String> {
    match result {
        Err(Error::Outage(why)) => Ok(why.message),
        Err(e) => bail!("expected an outage, got: {e}"),
        Ok(_) => bail!("expected an outage, but it succeeded"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limits_are_outages() -> Result<()> {
    let env = TestEnv::ready("no_room").await?;
    let server = shared().await?.connect("postgres").await?;
    for (set, reset, code) in [
        ("connection limit 0", "connection limit -1", "53300"),
        ("allow_connections false", "allow_connections true", "55000"),
    ] {
        server.batch_execute(&format!("alter database no_room {set}")).await?;
        let why = outage(env.admin().await)?;
        assert!(why.ends_with(&format!("(SQLSTATE {code})")), "{why}");
        server.batch_execute(&format!("alter database no_room {reset}")).await?;
        env.admin().await?;
    }
    Ok(())
}

/// The harness sets `LANGUAGE`, which takes effect in every locale other than `C`.
async fn switch_to_german(server: &mut Postgres) -> Result<()> {
    let has_locale = server.connect("postgres").await?.accepts("lc_messages", "C.UTF-8").await?;
    lack::require(has_locale, "the locale C.UTF-8")?;
    server.configure(&[("lc_messages", "C.UTF-8")])?;
    server.restart(Stop::Fast).await?;
    let error = server.connect("postgres").await?.batch_execute("select 1 / 0").await.expect_err("an error");
    let is_german = error.as_db_error().is_some_and(|error| error.message() == "Division durch Null");
    lack::require(is_german, "a PostgreSQL server with German messages")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_language_of_the_messages_changes_nothing() -> Result<()> {
    // Use the system's server if there is one, because conda-forge builds PostgreSQL without translations.
    let bin = Some(testenv::Versions::default().postgres_bin()?);
    let mut server = Postgres::start(PostgresOptions { bin, ..options() }).await?;
    switch_to_german(&mut server).await?;
    let env = TestEnv::ready_on(&server, "german").await?;
    let login = async |url: &str| expect_fatal(Admin::connect(&Server::parse(url)?).await);
    let problem = login(&server.url(RELAY, "wrong", "german")).await?;
    assert!(problem.what.contains("Passwort"), "{}", problem.what);
    assert_eq!(problem.reason, Reason::Password);
    assert_eq!(login(&server.url(RELAY, RELAY_PASSWORD, "nowhere")).await?.reason, Reason::NoDatabase);
    for (statement, reason) in [
        (format!("alter role {RELAY} nologin"), Reason::Login),
        (format!("alter role {RELAY} noreplication"), Reason::Rights),
        ("select pg_drop_replication_slot('german')".to_owned(), Reason::NoSlot),
        ("drop table postrider.relay".to_owned(), Reason::NoSchema),
    ] {
        env.slot_is_free().await?;
        env.execute(&statement).await?;
        env.expect_problem_and_fix(reason).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demoted_host_is_left_for_the_new_primary() -> Result<()> {
    let mut old = Postgres::start(options()).await?;
    let new = TestEnv::ready("demoted").await?;
    let mut env = TestEnv::ready_on(&old, "demoted").await?;
    let alone = env.server_url.clone();
    // Both hosts of a real cluster have the same login.
    let relay = new.roles.relay();
    env.execute(&format!("create role {relay} login password '{RELAY_PASSWORD}'")).await?;
    env.server_url = format!(
        "postgres://{relay}:{RELAY_PASSWORD}@127.0.0.1:{},127.0.0.1:{}/demoted",
        old.port(),
        shared().await?.port()
    );
    assert_eq!(env.admin().await?.endpoint(), format!("127.0.0.1:{}", old.port()));

    old.stop(Stop::Fast).await?;
    std::fs::write(old.socket_folder().join("data/standby.signal"), "")?;
    old.start_again().await?;
    let why = outage(Admin::connect(&Server::parse(&alone)?).await)?;
    assert!(why.contains("it is a standby") && why.contains("to the primary"), "{why}");
    let (admin, mut stream) = env.run().await?;
    assert_eq!(admin.endpoint(), format!("127.0.0.1:{}", shared().await?.port()));
    new.insert("after the failover").await?;
    receives(&mut stream, "after the failover").await
}

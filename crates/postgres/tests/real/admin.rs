//! Host selection and login methods, for both the SQL and the replication client.

use anyhow::Result;
use postrider_postgres::{Admin, Error, Reason, Server};
use testenv::Postgres;

use crate::support::{RELAY, RELAY_PASSWORD, TestEnv, expect_fatal, options, receives, shared, socket_url};

/// A closed port, below the range that test servers use.
const DEAD: u16 = 1;

#[tokio::test(flavor = "multi_thread")]
async fn both_clients_use_the_first_writable_host() -> Result<()> {
    let live = shared().await?;
    let mut env = TestEnv::ready("several_hosts").await?;
    let read_only = Postgres::start({
        let mut options = options();
        options.settings.push(("default_transaction_read_only".to_owned(), "off".to_owned()));
        options
    })
    .await?;
    let other = TestEnv::empty_on(&read_only, "several_hosts").await?;
    other
        .execute(&format!("create role {} login replication password '{RELAY_PASSWORD}'", env.roles.relay()))
        .await?;
    other.execute("alter database several_hosts set default_transaction_read_only = on").await?;
    let relay = env.roles.relay();
    env.server_url = format!(
        "postgres://{relay}:{RELAY_PASSWORD}@127.0.0.1:{DEAD},127.0.0.1:{},127.0.0.1:{}/several_hosts\
         ?target_session_attrs=read-write",
        read_only.port(),
        live.port()
    );
    let (admin, mut stream) = env.run().await?;
    assert_eq!(admin.endpoint(), format!("127.0.0.1:{}", live.port()));
    env.insert("found").await?;
    receives(&mut stream, "found").await?;

    // If no host is usable, the error gives the reason for each.
    let none = env.server_url.replace(&format!(",127.0.0.1:{}/", live.port()), "/");
    match Admin::connect(&Server::parse(&none)?).await {
        Err(Error::Outage(why)) => {
            assert!(why.message.contains("refused") && why.message.contains("read only"), "{why}");
        }
        other => panic!("{:?}", other.map(|admin| admin.endpoint())),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unix_socket_serves_both_clients() -> Result<()> {
    let mut env = TestEnv::ready("socket").await?;
    env.server_url = socket_url(shared().await?, env.roles.relay(), "socket");
    let (admin, mut stream) = env.run().await?;
    assert!(admin.endpoint().starts_with('/'), "{}", admin.endpoint());
    env.insert("by the socket").await?;
    receives(&mut stream, "by the socket").await
}

#[tokio::test(flavor = "multi_thread")]
async fn both_clients_support_md5_passwords() -> Result<()> {
    let server = Postgres::start(options()).await?;
    let mut env = TestEnv::ready_on(&server, "md5").await?;
    env.execute("set password_encryption = md5; create role old login replication password 'old-secret'")
        .await?;
    env.execute(&format!("grant {RELAY} to old")).await?;
    // The md5 method accepts both kinds of stored password.
    let path: String = env.sql.query_one("show hba_file", &[]).await?.get(0);
    let lines = std::fs::read_to_string(&path)?.replace("scram-sha-256", "md5");
    std::fs::write(&path, lines)?;
    env.execute("select pg_reload_conf()").await?;
    env.server_url = server.url("old", "old-secret", "md5");
    let (_admin, mut stream) = env.run().await?;
    env.insert("by md5").await?;
    receives(&mut stream, "by md5").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_login_is_fatal_only_if_all_hosts_answered() -> Result<()> {
    let live = shared().await?.port();
    let url = |hosts: &str| format!("postgres://{RELAY}:wrong@{hosts}/postgres");
    let alone = Admin::connect(&Server::parse(&url(&format!("127.0.0.1:{live}")))?).await;
    assert_eq!(expect_fatal(alone.map(drop))?.reason, Reason::Password);
    let both = Admin::connect(&Server::parse(&url(&format!("127.0.0.1:{live},127.0.0.1:{DEAD}")))?).await;
    assert!(matches!(both, Err(Error::Outage(_))));
    Ok(())
}

//! A database URL without `sslmode` means what it means in `psql`.

use anyhow::Result;
use testenv::{Addresses, Postgres, PostgresOptions, Tls};

use super::side_by_side;
use crate::env::{TestEnv, message, shared_servers};
use crate::loops::{Loop, Subject};
use crate::modes::Mode;

/// The other scenarios cover a server that declines TLS.
#[tokio::test]
async fn tls_is_preferred_but_not_required() -> Result<()> {
    let options = PostgresOptions { fsync: false, tls: Tls::Offered, ..PostgresOptions::default() };
    let postgres = Postgres::start(options).await?;
    let servers = Addresses { postgres_port: postgres.port(), ..shared_servers().await? };
    side_by_side("TLS", async |subject| check(servers.clone(), subject.kind, true).await).await?;

    postgres.write("data/pg_hba.conf", "local all all trust\nhostnossl all all all scram-sha-256\n")?;
    postgres.reload()?;
    check(servers, Loop::TypeScript, false).await
}

async fn check(servers: Addresses, kind: Loop, is_encrypted: bool) -> Result<()> {
    let env = TestEnv::at(servers, &[]).await?;
    env.execute("alter table handled add backend integer default pg_backend_pid()").await?;
    let subject = Subject { kind, mode: Mode::SINGLE };
    let _consumer = subject.start_with(&env, |it| it.database_url = env.database_url()).await?;
    env.send([message("E-1")]).await?;
    env.wait_handled(1).await?;
    let encrypted = env.text("select ssl from handled join pg_stat_ssl on pid = backend").await?;
    assert_eq!(encrypted, is_encrypted.to_string(), "{kind:?}");
    Ok(())
}

//! TLS connections of the SQL client and the replication client to a real server.

use anyhow::Result;
use postrider_postgres::{Error, Reason};
use testenv::{Postgres, PostgresOptions, Tls};

use crate::support::{TestEnv, expect_fatal, options, receives};

async fn encrypted_only(name: &str) -> Result<(Postgres, TestEnv)> {
    let server = Postgres::start(PostgresOptions { tls: Tls::Offered, ..options() }).await?;
    let env = TestEnv::ready_on(&server, name).await?;
    let path: String = env.sql.query_one("show hba_file", &[]).await?.get(0);
    std::fs::write(&path, std::fs::read_to_string(&path)?.replace("host ", "hostssl "))?;
    env.execute("select pg_reload_conf()").await?;
    Ok((server, env))
}

fn with(env: &mut TestEnv, host: &str, query: &str) {
    let url = env.server_url.split('?').next().unwrap_or_default();
    let (login, rest) = url.rsplit_once('@').expect("testenv's URL has a login");
    let (_, rest) = rest.split_once(':').expect("testenv's URL has a port");
    env.server_url = format!("{login}@{host}:{rest}?{query}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_mode_that_encrypts_streams() -> Result<()> {
    let (server, mut env) = encrypted_only("encrypted").await?;
    let authority = server.certificates().expect("it was started with TLS").authority().display().to_string();
    for (host, query) in [
        ("localhost", format!("sslmode=verify-full&sslrootcert={authority}")),
        ("127.0.0.1", format!("sslmode=verify-full&sslrootcert={authority}")),
        ("elsewhere.example", format!("sslmode=verify-ca&hostaddr=127.0.0.1&sslrootcert={authority}")),
        ("localhost", format!("sslmode=require&sslrootcert={authority}")),
        ("localhost", format!("sslrootcert={authority}")),
        ("localhost", "sslmode=require".to_owned()),
        ("localhost", "sslmode=prefer".to_owned()),
        ("localhost", "sslmode=allow".to_owned()),
    ] {
        with(&mut env, host, &query);
        let (_admin, mut stream) = env.run().await.map_err(|e| anyhow::anyhow!("{host} {query}: {e}"))?;
        let encrypted: bool = env
            .sql
            .query_one("select ssl from pg_stat_ssl where pid = $1", &[&stream.walsender_pid()])
            .await?
            .get(0);
        assert!(encrypted, "{query}");
        env.insert(host).await?;
        receives(&mut stream, host).await?;
        drop(stream);
        env.slot_is_free().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transactions_pass_the_private_socket() -> Result<()> {
    let (_server, mut env) = encrypted_only("large").await?;
    with(&mut env, "localhost", "sslmode=require");
    let (_admin, mut stream) = env.run().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 't', 'row ' || i, 'e', to_json(repeat('x', 10000)) from generate_series(1, 3000) i",
    )
    .await?;
    receives(&mut stream, "row 3000").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_untrusted_certificate_is_rejected() -> Result<()> {
    let (_server, mut env) = encrypted_only("untrusted").await?;
    let other_server = Postgres::start(PostgresOptions { tls: Tls::Offered, ..options() }).await?;
    let other =
        other_server.certificates().expect("it was started with TLS").authority().display().to_string();
    for (host, query) in [
        ("localhost", format!("sslmode=verify-full&sslrootcert={other}")),
        ("localhost", format!("sslmode=verify-ca&sslrootcert={other}")),
        ("localhost", format!("sslmode=require&sslrootcert={other}")),
        ("localhost", format!("sslrootcert={other}")),
    ] {
        with(&mut env, host, &query);
        match env.run().await {
            Err(Error::Outage(why)) => assert!(why.message.contains("certificate"), "{why}"),
            Err(e) => panic!("{query}: {e}"),
            Ok(_) => panic!("{query}: connected"),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wrong_name_is_refused_by_verify_full_only() -> Result<()> {
    let (server, mut env) = encrypted_only("wrong_name").await?;
    let authority = server.certificates().expect("it was started with TLS").authority().display().to_string();
    with(
        &mut env,
        "elsewhere.example",
        &format!("hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={authority}"),
    );
    match env.run().await {
        Err(Error::Outage(why)) => assert!(why.message.contains("elsewhere.example"), "{why}"),
        other => panic!("{:?}", other.map(drop)),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_root_certificate_alone_requires_encryption_and_the_right_name() -> Result<()> {
    let (server, mut encrypted) = encrypted_only("root_alone").await?;
    let authority = server.certificates().expect("it was started with TLS").authority().display().to_string();
    let mut plain = TestEnv::ready("root_alone_plain").await?;
    for (env, way_out) in [(&mut encrypted, "sslmode=verify-ca"), (&mut plain, "sslmode=disable")] {
        let query = format!("hostaddr=127.0.0.1&sslrootcert={authority}");
        with(env, "elsewhere.example", &query);
        match env.run().await {
            Err(Error::Outage(why)) => assert!(why.message.contains(way_out), "{why}"),
            other => panic!("{:?}", other.map(drop)),
        }
        with(env, "elsewhere.example", &format!("{query}&{way_out}"));
        env.run().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_required_by_either_side_is_enforced() -> Result<()> {
    let (_server, mut env) = encrypted_only("plain").await?;
    with(&mut env, "localhost", "sslmode=disable");
    let problem = expect_fatal(env.run().await)?;
    assert_eq!(problem.reason, Reason::Login, "{problem}");

    let mut env = TestEnv::ready("never_encrypted").await?;
    with(&mut env, "localhost", "sslmode=require");
    match env.run().await {
        Err(Error::Outage(why)) => assert!(why.message.contains("does not offer TLS"), "{why}"),
        other => panic!("{:?}", other.map(drop)),
    }
    with(&mut env, "localhost", "sslmode=prefer");
    env.run().await?;
    Ok(())
}

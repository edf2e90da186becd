//! The manual's instructions for a private certificate authority work, and without them the broker is not trusted.

use std::process::Command;

use anyhow::{Context as _, Result, anyhow};
use postrider_inbox::consumer::{Connect as _, Urls};
use testenv::{LIMIT, Pair, PostgresOptions, RabbitMqOptions, Tls, Worker};

use super::side_by_side;
use crate::env::{Program, TestEnv, message};
use crate::loops::{Loop, Subject};
use crate::modes::Mode;
use crate::project::{Language, Project, run};

const THIS_TEST: &str = "conformance::private_ca::a_private_ca_is_trusted_only_on_request";

#[tokio::test]
async fn a_private_ca_is_trusted_only_on_request() -> Result<()> {
    // A process cannot safely change its own environment, so Rust connects in a copy of this one.
    if let (Ok(broker), Ok(database)) = (std::env::var("TLS_AMQP_URL"), std::env::var("TLS_DATABASE_URL")) {
        let urls = Urls { broker, database };
        tokio::try_join!(urls.broker(), urls.database()).map_err(|error| anyhow!(error))?;
        return Ok(());
    }
    let postgres = PostgresOptions { fsync: false, tls: Tls::Offered, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions { tls: true, ..RabbitMqOptions::current()? }).await?;
    side_by_side("private CA", async |subject| check(&servers, subject.kind).await).await
}

async fn check(servers: &Pair, kind: Loop) -> Result<()> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    let [database_ca, ca] = [servers.postgres.certificates(), servers.rabbitmq.certificates()]
        .map(|files| files.map_or_default(|files| files.authority().display().to_string()));
    let database = env.database_url().replace("127.0.0.1", "localhost");
    let database = format!("{database}?sslmode=verify-full&sslrootcert={database_ca}");
    let broker = env.queue.url().replace("amqp://", "amqps://").replace(
        &format!("127.0.0.1:{}", servers.rabbitmq.port()),
        &format!("localhost:{}", servers.rabbitmq.tls_port().context("find the TLS port")?),
    );
    let trust = match kind {
        Loop::Python | Loop::Asyncio | Loop::Go => ("SSL_CERT_FILE", ca),
        Loop::TypeScript => ("NODE_EXTRA_CA_CERTS", ca),
        Loop::Java => {
            let import =
                format!("keytool -importcert -noprompt -file {ca} -keystore {ca}.p12 -storepass secret");
            run(Project::of_library(Language::Java).await?.shell(&import)).await?;
            let options = "-Djavax.net.ssl.trustStorePassword=secret -Djavax.net.ssl.trustStore";
            ("JAVA_TOOL_OPTIONS", format!("{options}={ca}.p12"))
        }
        Loop::Rust => {
            let mut copy = Command::new(std::env::current_exe()?);
            copy.args(["--exact", THIS_TEST]).env("SSL_CERT_FILE", ca);
            copy.env("TLS_AMQP_URL", &broker).env("TLS_DATABASE_URL", &database);
            let copy = Program(Worker::start(copy)?);
            let result = copy.0.wait_log("test result:", LIMIT).await?;
            assert!(result.contains("1 passed"), "{result}");
            assert!(Urls { broker, database }.broker().await.is_err());
            return Ok(());
        }
    };
    let start = async |variable| {
        let subject = Subject { kind, mode: Mode::SINGLE };
        let started = subject.start_with(&env, |it| {
            (it.amqp_url, it.database_url, it.variable) = (broker.clone(), database.clone(), variable);
        });
        started.await
    };
    env.send([message("E-1")]).await?;
    let distrustful = start(None).await?;
    distrustful.wait_line("cannot consume from").await?;
    assert_eq!(env.text("select count(*) from handled").await?, "0");
    drop(distrustful);
    let _consumer = start(Some(trust)).await?;
    env.expect_handled("E-1").await
}

//! A refused connection is reported with its reason, and the publisher recovers once the cause is fixed. The tests of
//! the binary cover logins, virtual hosts and exchanges.

use anyhow::Result;
use postrider_rabbitmq::{Endpoint, OutageKind, Publisher, inspect};
use testenv::Scope;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::support::{assert_outage, down, ready, settings};

#[tokio::test]
async fn a_missing_configure_permission_is_reported() -> Result<()> {
    let scope = Scope::shared("rights").await?;
    scope.ctl().add_user(scope.name(), "secret").await?;
    scope.ctl().set_permissions("/", scope.name(), ["^$", ".*", "^$"]).await?;
    let url = scope.amqp_url_for(scope.name(), "secret");
    let mut publisher = Publisher::start(settings(&url, scope.name())?);
    assert_outage(&down(&mut publisher).await?, OutageKind::Exchange, &["declare exchange", "403", "access"]);
    // The default exchange needs no declaration.
    let mut publisher = Publisher::start(settings(&url, "")?);
    ready(&mut publisher).await?;
    Ok(())
}

#[tokio::test]
async fn an_unreachable_endpoint_is_skipped() -> Result<()> {
    let scope = Scope::shared("rotation").await?;
    let mut settings = settings(&scope.amqp_url(), scope.name())?;
    let nobody = Endpoint::parse("amqp://127.0.0.1:1")?;
    settings.endpoints.insert(0, nobody);
    let mut publisher = Publisher::start(settings);
    assert_outage(&down(&mut publisher).await?, OutageKind::Unreachable, &["127.0.0.1:1", "refused"]);
    assert_eq!(ready(&mut publisher).await?.frame_max, 131_072);
    Ok(())
}

/// Returns the failures of both clients, that of the publisher and that of the tools.
async fn failures(url: &str) -> Result<[String; 2]> {
    let settings = settings(url, "")?;
    let inspected = Box::pin(inspect(&settings.endpoints[0], &settings)).await.expect_err(url);
    Ok([down(&mut Publisher::start(settings)).await?.reason, inspected.reason])
}

#[tokio::test]
async fn a_wrong_scheme_or_port_is_named() -> Result<()> {
    const TLS_ALERT: &[u8] = b"\x15\x03\x01\x00\x02\x02\x0a";
    let scope = Scope::shared("wrong port").await?;
    let (postgres, broker) = (scope.addresses().postgres_port, scope.addresses().rabbitmq_port);
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let tls = listener.local_addr()?;
    // This is how RabbitMQ's TLS listener answers a protocol header.
    let mut server = JoinSet::new();
    server.spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read_u64().await;
            let _ = stream.write_all(TLS_ALERT).await;
        }
    });
    for (url, expected) in [
        (format!("amqp://127.0.0.1:{postgres}"), "the port of another service"),
        (format!("amqps://127.0.0.1:{broker}"), "does not use TLS on this port"),
        (format!("amqp://{tls}"), "that port expects TLS"),
    ] {
        for failure in failures(&url).await? {
            assert!(failure.contains(expected), "{url}: {failure}");
        }
    }
    for failure in failures(&scope.amqp_url_for("nobody", "wrong")).await? {
        assert!(failure.contains("403") && !failure.contains("default port"), "{failure}");
    }
    Ok(())
}

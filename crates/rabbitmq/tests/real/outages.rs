//! A refused connection is reported with its reason, and the publisher recovers once the cause is fixed.

use std::time::Duration;

use anyhow::Result;
use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, ExchangeDeleteOptions};
use lapin::types::FieldTable;
use postrider_rabbitmq::{Endpoint, OutageKind, Publisher};
use testenv::Scope;

use crate::support::{TestClient, assert_outage, down, ready, settings};

#[tokio::test]
async fn a_wrong_password_is_reported_once_and_not_shown() -> Result<()> {
    let scope = Scope::shared("login").await?;
    let settings = settings(&scope.amqp_url_for("guest", "wr0ng"), scope.name())?;
    let mut publisher = Publisher::start(settings);
    let outage = down(&mut publisher).await?;
    assert_outage(&outage, OutageKind::Login, &["\"guest\"", "403", "ACCESS_REFUSED"]);
    assert!(!outage.reason.contains("wr0ng"), "{outage}");
    // Further attempts fail for the same reason and are not reported.
    let again = tokio::time::timeout(Duration::from_secs(2), publisher.next()).await;
    assert!(again.is_err(), "{again:?}");
    publisher.close(testenv::LIMIT).await;
    Ok(())
}

#[tokio::test]
async fn a_missing_vhost_is_waited_for() -> Result<()> {
    let scope = Scope::shared("vhost").await?;
    let url = scope.addresses().amqp_url("guest", "guest", scope.name());
    let mut publisher = Publisher::start(settings(&url, "postrider")?);
    assert_outage(&down(&mut publisher).await?, OutageKind::Vhost, &["530", scope.name(), "not found"]);
    scope.ctl().add_vhost(scope.name()).await?;
    // The vhost now exists, but guest has no permissions in it, which is a new reason.
    assert_outage(&down(&mut publisher).await?, OutageKind::Vhost, &["530", "refused"]);
    scope.ctl().set_permissions(scope.name(), "guest", [".*", ".*", ".*"]).await?;
    ready(&mut publisher).await?;
    Ok(())
}

#[tokio::test]
async fn an_exchange_of_another_type_is_waited_for() -> Result<()> {
    let scope = Scope::shared("contradiction").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
    client
        .channel
        .exchange_declare(scope.name().into(), ExchangeKind::Fanout, options, FieldTable::default())
        .await?;
    let mut publisher = Publisher::start(settings(&scope.amqp_url(), scope.name())?);
    let outage = down(&mut publisher).await?;
    assert_outage(&outage, OutageKind::Exchange, &["406", scope.name(), "topic", "fanout"]);
    client.channel.exchange_delete(scope.name().into(), ExchangeDeleteOptions::default()).await?;
    ready(&mut publisher).await?;
    Ok(())
}

#[tokio::test]
async fn the_exchange_must_exist_when_declare_is_off() -> Result<()> {
    let scope = Scope::shared("missing").await?;
    let client = TestClient::open(&scope.amqp_url()).await?;
    let mut settings = settings(&scope.amqp_url(), scope.name())?;
    settings.declare = false;
    let mut publisher = Publisher::start(settings);
    assert_outage(
        &down(&mut publisher).await?,
        OutageKind::Exchange,
        &["find exchange", "404", scope.name()],
    );
    client.exchange(scope.name()).await?;
    assert_eq!(ready(&mut publisher).await?.frame_max, 131_072);
    Ok(())
}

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
    ready(&mut publisher).await?;
    Ok(())
}

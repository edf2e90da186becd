//! A refused connection is reported with its reason, and the publisher recovers once the cause is fixed. The tests of
//! the binary cover logins, virtual hosts and exchanges.

use anyhow::Result;
use postrider_rabbitmq::{Endpoint, OutageKind, Publisher};
use testenv::Scope;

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

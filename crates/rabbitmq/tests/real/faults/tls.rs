//! The broker's certificate is verified.

use anyhow::{Context as _, Result};
use postrider_rabbitmq::{OutageKind, Publisher};
use postrider_relay::Verdict;
use testenv::{RabbitMq, RabbitMqOptions, Turn};

use crate::support::{answer, assert_outage, down, message, ready, settings, window};

#[tokio::test]
async fn amqps_needs_the_right_authority() -> Result<()> {
    let _turn = Turn::take().await?;
    let server = RabbitMq::start(RabbitMqOptions { tls: true, ..RabbitMqOptions::default() }).await?;
    let url = server.tls_url("guest", "guest", "/").context("the server has a TLS port")?;
    let authority =
        server.certificates().context("the server has certificates")?.authority().display().to_string();

    let mut publisher = Publisher::start(settings(&url, "postrider")?);
    assert_outage(&down(&mut publisher).await?, OutageKind::Tls, &["agree on TLS", "UnknownIssuer"]);
    let mut publisher = Publisher::start(settings(&format!("{url}?cacertfile=/nowhere.pem"), "postrider")?);
    assert_outage(&down(&mut publisher).await?, OutageKind::Tls, &["read cacertfile /nowhere.pem"]);
    let foreign = format!("{url}?cacertfile={authority}&server_name_indication=rabbit.example");
    let mut publisher = Publisher::start(settings(&foreign, "postrider")?);
    assert_outage(&down(&mut publisher).await?, OutageKind::Tls, &["not valid for name"]);

    let mut publisher = Publisher::start(settings(&format!("{url}?cacertfile={authority}"), "postrider")?);
    ready(&mut publisher).await?;
    publisher.publish(window(1, (0..500).map(|number| message(number, "postrider", "x"))));
    let answer = answer(&mut publisher).await?;
    assert_eq!(answer.verdicts, [Verdict::Returned { code: 312 }; 500]);
    publisher.close(testenv::LIMIT).await;
    Ok(())
}

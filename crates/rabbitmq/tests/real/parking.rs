//! Parked messages that are not valid UTF-8, or that the broker refuses to take back.

use std::io;

use anyhow::{Context as _, Result, bail};
use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use postrider_rabbitmq::{ParkedMessage, ParkingError, ParkingQueue, SendBackTo};
use testenv::Scope;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::{TestClient, settings};

/// Declares a queue and publishes one message for each set of properties.
async fn park(url: &str, queue: &str, messages: impl IntoIterator<Item = BasicProperties>) -> Result<()> {
    let client = TestClient::open(url).await?;
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    client.channel.queue_declare(queue.into(), options, FieldTable::default()).await?;
    client.channel.confirm_select(lapin::options::ConfirmSelectOptions::default()).await?;
    for properties in messages {
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let sent =
            client.channel.basic_publish("".into(), queue.into(), options, b"body", properties).await?;
        assert_eq!(sent.await?, lapin::Confirmation::Ack(None));
    }
    client.connection.close(200, ShortString::default()).await?;
    Ok(())
}

fn named(id: &str) -> BasicProperties {
    BasicProperties::default().with_message_id(id.into())
}

/// A placeholder that the proxy replaces with an invalid byte. It occurs nowhere else in the traffic.
const PLACEHOLDER: char = '\u{7F}';

/// Starts a proxy for one connection and returns its URL. The proxy inserts invalid UTF-8, which lapin cannot
/// send.
async fn corrupting_proxy(scope: &Scope, tasks: &mut JoinSet<io::Result<()>>) -> Result<String> {
    let port = scope.addresses().rabbitmq_port;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let own = listener.local_addr()?.port();
    tasks.spawn(async move {
        let (from_client, to_client) = listener.accept().await?.0.into_split();
        let (from_broker, to_broker) = TcpStream::connect(("127.0.0.1", port)).await?.into_split();
        let forth = pump(from_client, to_broker, true);
        tokio::try_join!(forth, pump(from_broker, to_client, false))?;
        Ok(())
    });
    Ok(scope.amqp_url().replace(&format!(":{port}/"), &format!(":{own}/")))
}

async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, corrupt: bool) -> io::Result<()> {
    let mut bytes = [0; 4096];
    loop {
        let read = from.read(&mut bytes).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        if corrupt {
            for byte in bytes[..read].iter_mut().filter(|byte| char::from(**byte) == PLACEHOLDER) {
                *byte = 0xFF;
            }
        }
        to.write_all(&bytes[..read]).await?;
    }
}

#[tokio::test]
async fn a_message_that_is_not_utf_8_is_read_and_not_changed() -> Result<()> {
    let scope = Scope::shared("parked bytes").await?;
    let mut tasks = JoinSet::new();
    let url = corrupting_proxy(&scope, &mut tasks).await?;
    let content_type = PLACEHOLDER.to_string().as_str().into();
    park(&url, scope.name(), [named("E-1").with_content_type(content_type), named("E-2")]).await?;
    for _ in 0..2 {
        let mut parking = ParkingQueue::open(&settings(&scope.amqp_url(), "")?, scope.name(), 10).await?;
        let first = parking.next().await?.context("the first message")?;
        assert_eq!((first.message_id(), first.content_type()), (Some("E-1"), Some("?")));
        assert_eq!(first.not_utf8().as_deref(), Some("content_type ff"));
        let second = parking.next().await?.context("the second message")?;
        assert_eq!((second.message_id(), second.not_utf8()), (Some("E-2"), None));
        assert_eq!(second.body(), b"body");
        parking.close().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_refused_user_id_comes_with_a_hint() -> Result<()> {
    let scope = Scope::shared("parked user").await?;
    let user = scope.name();
    scope.ctl().add_user(user, "secret").await?;
    scope.ctl().set_permissions("/", user, [".*", ".*", ".*"]).await?;
    let theirs = named("E-1").with_user_id(user.into());
    park(&scope.amqp_url_for(user, "secret"), user, [theirs, named("E-2")]).await?;

    let home = scope.named("home");
    park(&scope.amqp_url(), &home, []).await?;
    let mut parking = ParkingQueue::open(&settings(&scope.amqp_url(), "")?, user, 10).await?;
    let way = SendBackTo::Queue(home.clone());
    let first = parking.next().await?.context("the first message")?;
    let refused = parking.send_back(&first, &way).await.expect_err("it is another user's");
    let ParkingError::Refused { why, .. } = &refused else { bail!("{refused}") };
    assert!(why.contains("406") && why.contains("user_id"), "{why}");
    let hint = format!("log in as {user:?}, or give the user of this login the tag impersonator");
    assert!(why.contains(&hint), "{why}");
    // Other messages can still be resent, and this one can be resent by its own user.
    let second = parking.next().await?.context("the second message")?;
    parking.send_back(&second, &way).await?;
    parking.close().await?;
    let mut parking =
        ParkingQueue::open(&settings(&scope.amqp_url_for(user, "secret"), "")?, user, 10).await?;
    let first = parking.next().await?.context("the first message, still there")?;
    assert_eq!(first.message_id(), Some("E-1"));
    parking.send_back(&first, &way).await?;
    assert_eq!(parking.next().await?.as_ref().and_then(ParkedMessage::message_id), None);
    parking.close().await?;
    Ok(())
}

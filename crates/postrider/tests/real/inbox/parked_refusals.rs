//! When `postrider parked` cannot safely retry or discard a message, it leaves the message parked, reports
//! why and continues with the others.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use postrider_inbox::INBOX_SQL;
use serde_json::Value as Json;
use testenv::consumer::{Message, QueueKind, Value, publish};
use testenv::relay::Program;
use testenv::{Sql, languages};

use super::fixture::{ParkingConsumer, test_message};
use crate::support::BINARY;

/// A message parked by another program, for which the inbox has no row.
fn parked(consumer: &ParkingConsumer, id: &str) -> Message {
    let queue = Value::Text(consumer.queue.name().to_owned());
    Message { headers: vec![("inbox_parked_queue".to_owned(), queue)], ..test_message(id) }
}

#[tokio::test]
async fn unroutable_retry_stays_parked() -> Result<()> {
    let consumer = ParkingConsumer::new("parked stays", QueueKind::Quorum).await?;
    let lost = Message {
        headers: vec![
            ("inbox_parked_reason".to_owned(), Value::Text("poison".to_owned())),
            ("inbox_parked_exchange".to_owned(), Value::Text(consumer.scope.named("nowhere"))),
            ("inbox_parked_routing_key".to_owned(), Value::Text("k".to_owned())),
        ],
        ..test_message("E-0")
    };
    publish(consumer.parking.url(), "", consumer.parking.name(), vec![lost]).await?;
    consumer.park(&["E-1"]).await?;

    let unrouted = consumer.call("retry --id E-1 --consumer worker --to-queue no_such_queue", 1).await?;
    let why = "E-1 stays parked: failed to send it to queue \"no_such_queue\": no queue took it";
    ensure!(unrouted.stderr.contains(why) && unrouted.stdout.is_empty(), "{unrouted}");
    ensure!(consumer.listed().await? == ["E-0", "E-1"]);
    let unknown = consumer.call("retry --id E-0", 1).await?;
    ensure!(unknown.stderr.contains("give --to-queue"), "{unknown}");

    // The first message makes the broker close the channel. The second must still be sent.
    let closed = consumer.call("retry --all --by-exchange --consumer worker", 1).await?;
    let why = format!("exchange {:?} with routing key \"k\": 404", consumer.scope.named("nowhere"));
    ensure!(
        closed.stderr.contains(&why) && closed.stdout.starts_with("sent E-1 to exchange \"\""),
        "{closed}"
    );
    consumer.wait_handled(&["E-1"]).await?;
    ensure!(consumer.listed().await? == ["E-0"]);

    let unconfirmed = consumer.call("discard --all", 2).await?;
    ensure!(unconfirmed.stderr.contains("loses 1 parked message (5 B)"), "{unconfirmed}");
    let other = consumer.call("discard --id E-1 --yes", 1).await?;
    ensure!(other.stderr.contains("find such a message"), "{other}");
    ensure!(consumer.listed().await? == ["E-0"]);
    let gone = consumer.call("discard --id E-0 --yes", 0).await?.stdout;
    ensure!(gone == "discarded E-0\n" && consumer.listed().await?.is_empty(), "{gone}");

    // An id that PostgreSQL cannot store and lapin cannot send does not affect other messages.
    let messages = ["E\0", "E-2"].map(|id| parked(&consumer, id));
    publish(consumer.parking.url(), "", consumer.parking.name(), messages.to_vec()).await?;
    let nul = consumer.call("retry --all", 1).await?;
    ensure!(nul.stderr.contains("E? stays parked") && nul.stderr.contains("message_id 4500"), "{nul}");
    ensure!(consumer.listed().await? == ["E?"]);
    ensure!(nul.stdout.starts_with("sent E-2 to queue"), "{nul}");
    consumer.wait_handled(&["E-1", "E-2"]).await?;
    let missing = consumer.program.output(&["parked", "list", "--queue", "no_such_queue"]).await?;
    ensure!(missing.code == Some(1) && missing.stderr.contains("404"), "{missing}");
    consumer.shut_down().await
}

/// A message that a consumer parked because it has no id.
fn without_id(consumer: &ParkingConsumer) -> Message {
    let mut outgoing = parked(consumer, "");
    outgoing.properties.message_id = None;
    outgoing.headers.push(("inbox_parked_reason".to_owned(), Value::Text("poison".to_owned())));
    outgoing
}

#[tokio::test]
async fn message_without_id_stays_parked() -> Result<()> {
    let mut consumer = ParkingConsumer::new("parked nameless", QueueKind::Classic).await?;
    let messages = vec![without_id(&consumer), parked(&consumer, ""), parked(&consumer, "E-1")];
    publish(consumer.parking.url(), "", consumer.parking.name(), messages).await?;
    let some = consumer.call("retry --all --consumer worker", 1).await?;
    ensure!(some.stderr.matches("stays parked: it has no id").count() == 2, "{some}");
    ensure!(some.stdout == format!("sent E-1 to queue {:?}\n", consumer.queue.name()), "{some}");
    consumer.wait_handled(&["E-1"]).await?;
    ensure!(consumer.listed().await? == ["-", ""]);

    // Without a database, the `inbox_parked_reason` header shows that the consumer needs an id.
    consumer.program = Program::new(BINARY).set("rabbitmq.url", consumer.scope.amqp_url());
    consumer.call("discard --all --unmarked --yes", 0).await?;
    publish(consumer.parking.url(), "", consumer.parking.name(), vec![without_id(&consumer)]).await?;
    let none = consumer.call("retry --all", 1).await?;
    ensure!(none.stderr.contains("- stays parked: it has no id") && none.stdout.is_empty(), "{none}");
    ensure!(consumer.listed().await? == ["-"]);
    consumer.shut_down().await
}

#[tokio::test]
async fn retry_refuses_a_database_without_an_inbox() -> Result<()> {
    let mut consumer = ParkingConsumer::new("parked elsewhere", QueueKind::Classic).await?;
    consumer.park(&["E-1"]).await?;
    let shop = consumer.scope.named("shop");
    consumer.sql.batch_execute(&format!("create database {shop}")).await?;
    consumer.program = consumer.program.set("postgres.url", consumer.scope.addresses().admin_url(&shop));
    let refused = consumer.call("retry --all --consumer worker", 1).await?;
    for part in ["set postgres.url to the consumer's database", "`postrider init --inbox`"] {
        ensure!(refused.stderr.contains(part), "{refused}");
    }
    ensure!(consumer.listed().await? == ["E-1"]);
    consumer.shut_down().await
}

#[tokio::test]
async fn mistyped_consumer_name_leaves_known_messages_parked() -> Result<()> {
    let consumer = ParkingConsumer::new("parked outsider", QueueKind::Classic).await?;
    consumer.park(&["E-1"]).await?;
    publish(consumer.parking.url(), "", consumer.parking.name(), vec![parked(&consumer, "E-2")]).await?;
    let mistyped = consumer.call("retry --all --consumer wroker", 1).await?;
    let why =
        "E-1 stays parked: the inbox has no rows for consumer wroker, but this message was seen by worker";
    ensure!(mistyped.stderr.contains(why), "{mistyped}");
    ensure!(mistyped.stdout.starts_with("sent E-2 to queue"), "{mistyped}");
    consumer.wait_handled(&["E-2"]).await?;
    ensure!(consumer.listed().await? == ["E-1"]);
    consumer.shut_down().await
}

#[tokio::test]
async fn unencodable_id_does_not_affect_other_messages() -> Result<()> {
    let mut consumer = ParkingConsumer::new("parked latin", QueueKind::Classic).await?;
    let latin = consumer.scope.named("latin");
    let create =
        format!("create database {latin} encoding 'LATIN1' lc_collate 'C' lc_ctype 'C' template template0");
    consumer.sql.batch_execute(&create).await?;
    let url = consumer.scope.addresses().admin_url(&latin);
    Sql::connect(&url).await?.batch_execute(INBOX_SQL).await?;
    consumer.program = consumer.program.set("postgres.url", url);

    let messages = ["E-1", "E-\u{65e5}", "E-3"].map(|id| parked(&consumer, id));
    publish(consumer.parking.url(), "", consumer.parking.name(), messages.to_vec()).await?;
    for args in ["retry --all", "retry --all --consumer worker"] {
        let some = consumer.call(args, 1).await?;
        ensure!(some.stderr.contains("E-\u{65e5} stays parked: failed to read the inbox"), "{some}");
        ensure!(some.stderr.contains("22P05") && some.stderr.contains("cannot store its id"), "{some}");
        consumer.wait_handled(&["E-1", "E-3"]).await?;
        ensure!(consumer.listed().await? == ["E-\u{65e5}"]);
    }
    consumer.shut_down().await
}

#[tokio::test]
async fn suggested_command_is_quoted_for_the_shell() -> Result<()> {
    let consumer = ParkingConsumer::new("parked shell", QueueKind::Classic).await?;
    let ids = ["-E", "E'\t1\\", "it's \u{9b}é\u{202e}"];
    consumer.park(&ids).await?;
    let refused = consumer.call("retry --all", 1).await?;
    let fixes: Vec<&str> = refused.stderr.split('`').skip(1).step_by(2).collect();
    ensure!(fixes.len() == ids.len() && refused.stderr.contains("--id=-E`"), "{refused}");
    let listed = consumer.call("list", 0).await?.stdout;
    let unseen = |c: char| c.is_control() && !"\t\n".contains(c) || c == '\u{202e}';
    ensure!(!refused.stderr.contains(unseen) && !listed.contains(unseen), "{refused}{listed}");
    for fix in fixes {
        let mut shell = tokio::process::Command::new("bash");
        shell.env("POSTRIDER_POSTGRES_URL", consumer.scope.admin_url());
        let done =
            shell.args(["-c", &format!("postrider() {{ '{BINARY}' \"$@\"; }}; {fix}")]).output().await?;
        ensure!(done.status.success(), "{fix}: {done:?}");
    }
    consumer.call("retry --all", 0).await?;
    consumer.wait_handled(&ids).await?;
    consumer.shut_down().await
}

#[tokio::test]
async fn discard_keeps_messages_that_may_not_be_parked() -> Result<()> {
    let consumer = ParkingConsumer::new("parked mistyped", QueueKind::Quorum).await?;
    let mark = ("inbox_parked_reason".to_owned(), Value::Text("poison".to_owned()));
    let marked = Message { headers: vec![mark], ..test_message("E-2") };
    let messages = vec![test_message("E-1"), marked, test_message("E-3")];
    publish(consumer.parking.url(), "", consumer.parking.name(), messages).await?;
    let unconfirmed = consumer.call("discard --all", 2).await?;
    for part in ["loses 1 parked message (5 B)", "does not touch 2 messages (10 B)", "--unmarked and --yes"] {
        ensure!(unconfirmed.stderr.contains(part), "{unconfirmed}");
    }
    let some = consumer.call("discard --all --yes", 1).await?;
    ensure!(some.stdout == "discarded E-2\n", "{some}");
    for part in ["E-1 stays in the queue", "E-3 stays in the queue", "is a parking queue", "--unmarked"] {
        ensure!(some.stderr.contains(part), "{some}");
    }
    let named = consumer.call("discard --id E-1 --yes --json", 1).await?.stdout;
    let named: Json = serde_json::from_str(&named)?;
    ensure!(named[0]["message_id"] == "E-1" && named[0]["became"] == "left", "{named}");
    ensure!(consumer.listed().await? == ["E-1", "E-3"]);
    // `--unmarked` also discards messages that other programs have parked.
    let unconfirmed = consumer.call("discard --all --unmarked", 2).await?;
    ensure!(
        unconfirmed.stderr.contains("discarding loses 2 messages (10 B) without a sign"),
        "{unconfirmed}"
    );
    ensure!(consumer.listed().await? == ["E-1", "E-3"]);
    consumer.call("discard --all --unmarked --yes", 0).await?;
    ensure!(consumer.listed().await?.is_empty());
    consumer.shut_down().await
}

/// Publishes with pika, which allows arbitrary bytes in message properties.
const PARK: &str = "
import sys, pika
with pika.BlockingConnection(pika.URLParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    headers = {'inbox_parked_reason': 'poison', 'inbox_parked_queue': sys.argv[3]}
    properties = pika.BasicProperties(message_id=b'E-\\xff', type=b'\\xe9', headers=headers)
    channel.basic_publish('', sys.argv[2], b'body', properties, mandatory=True)
";

/// Parks a message with a header of 1,000 levels.
const PARK_DEEP: &str = "
import functools, sys, pika
sys.setrecursionlimit(20000)
pika.data._MAX_FIELD_NESTING_DEPTH = 1000
with pika.BlockingConnection(pika.URLParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    deep = functools.reduce(lambda inner, _: [inner], range(1000), 1)
    headers = {'deep': deep, 'inbox_parked_reason': 'poison', 'inbox_parked_queue': sys.argv[3]}
    channel.basic_publish('', sys.argv[2], b'body', pika.BasicProperties(message_id='E-1', headers=headers), mandatory=True)
";

mod extended {
    use super::*;

    fn park_with_pika(consumer: &ParkingConsumer, script: &str) -> Result<()> {
        let mut park = Command::new(languages::python()?);
        park.args(["-c", script, consumer.parking.url(), consumer.parking.name(), consumer.queue.name()]);
        let done = park.output().context("start Python")?;
        ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        Ok(())
    }

    #[tokio::test]
    async fn message_with_a_deep_header_is_listed_and_stays_parked() -> Result<()> {
        let consumer = ParkingConsumer::new("parked deep", QueueKind::Quorum).await?;
        park_with_pika(&consumer, PARK_DEEP)?;
        ensure!(consumer.listed().await? == ["E-1"]);
        let refused = consumer.call("retry --all", 1).await?;
        ensure!(refused.stderr.contains(r#"the header "deep" has more than 63 levels"#), "{refused}");
        consumer.call("discard --id E-1 --yes", 0).await?;
        ensure!(consumer.listed().await?.is_empty());
        consumer.shut_down().await
    }

    #[tokio::test]
    async fn non_utf8_message_is_listed_and_stays_parked() -> Result<()> {
        let consumer = ParkingConsumer::new("parked bytes", QueueKind::Classic).await?;
        park_with_pika(&consumer, PARK)?;
        publish(consumer.parking.url(), "", consumer.parking.name(), vec![parked(&consumer, "E-2")]).await?;
        ensure!(consumer.listed().await? == ["E-?", "E-2"]);
        let shown: Json = serde_json::from_str(&consumer.call("show --id E-? --json", 0).await?.stdout)?;
        ensure!(shown[0]["headers"]["postrider_not_utf8"] == "message_id 452dff, type e9", "{shown}");
        let some = consumer.call("retry --all", 1).await?;
        ensure!(some.stdout.starts_with("sent E-2 to queue"), "{some}");
        for part in ["E-? stays parked", "message_id 452dff", "with another client, or discard it"] {
            ensure!(some.stderr.contains(part), "{some}");
        }
        consumer.wait_handled(&["E-2"]).await?;
        ensure!(consumer.listed().await? == ["E-?"]);
        consumer.call("discard --id E-? --yes", 0).await?;
        ensure!(consumer.listed().await?.is_empty());
        consumer.shut_down().await
    }
}

//! `postrider parked` lists messages without changing the queue, and retries them with their original ids.

use std::process::Stdio;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value as Json;
use testenv::consumer::{Queue, QueueKind, Value, publish};
use testenv::relay::Program;
use testenv::{Direction, Link, Protocol, Scope, eventually};

use super::fixture::{LIMIT, ParkingConsumer, test_message};
use crate::support::{BINARY, expect};

#[tokio::test]
async fn retried_message_is_unchanged_and_handled_once() -> Result<()> {
    for kind in [QueueKind::Classic, QueueKind::Quorum] {
        let consumer = ParkingConsumer::new("parked back", kind).await?;
        consumer.park(&["E-1"]).await?;
        consumer.park(&["E-2"]).await?;
        consumer.park(&["E-3"]).await?;
        for _ in 0..2 {
            ensure!(consumer.listed().await? == ["E-1", "E-2", "E-3"]);
        }
        let listed = consumer.call("list --id E-2", 0).await?.stdout;
        let rows: Vec<Vec<&str>> = listed.lines().map(|line| line.split('\t').collect()).collect();
        ensure!(rows.len() == 2 && rows[1][..4] == ["E-2", "placed", "exhausted", "2"], "{listed}");
        ensure!(rows[1][5] == consumer.queue.name() && rows[1][8] == "no paper", "{listed}");
        let shown = consumer.call("show --id E-2 --payload --json", 0).await?.stdout;
        let shown: Json = serde_json::from_str(&shown)?;
        let headers = serde_json::json!({"aggregate_seq": 7, "traceparent": "00-é", "urgent": true});
        ensure!(shown[0]["headers"] == headers && shown[0]["payload"] == "452d3200ff", "{shown}");
        ensure!(shown[0]["routing_key"] == consumer.queue.name() && shown[0]["exchange"] == "", "{shown}");
        ensure!(shown[0]["consumer"] == "worker", "{shown}");
        ensure!(shown[0]["reply_to"] == "r" && shown[0]["content_encoding"] == "none", "{shown}");
        let page = consumer.call("show --id E-2", 0).await?.stdout;
        ensure!(page.contains("encoding      none\nreply to      r\n"), "{page}");
        ensure!(page.contains("first failure 2") && !page.contains("452d32"), "{page}");

        // The inbox still holds the failure count.
        let refused = consumer.call("retry --id E-2", 1).await?;
        let fix = "`postrider inbox retry --consumer=worker --id=E-2`";
        ensure!(refused.stderr.contains("E-2 stays parked") && refused.stderr.contains(fix), "{refused}");
        let retry = ["inbox", "retry", "--consumer", "worker", "--id", "E-2"];
        consumer.program.expect(&retry).await?;
        let sent = consumer.call("retry --id E-2", 0).await?.stdout;
        ensure!(sent == format!("sent E-2 to queue {:?}\n", consumer.queue.name()), "{sent}");
        consumer.wait_handled(&["E-2"]).await?;
        ensure!(consumer.listed().await? == ["E-1", "E-3"]);

        let sent = consumer.call("retry --all --consumer worker --json", 0).await?.stdout;
        let sent: Json = serde_json::from_str(&sent)?;
        ensure!(sent[1]["message_id"] == "E-3" && sent[1]["became"] == "sent", "{sent}");
        consumer.wait_handled(&["E-1", "E-2", "E-3"]).await?;
        ensure!(consumer.parking.left().await? == 0 && consumer.listed().await?.is_empty());
        let none = consumer.call("retry --all --consumer worker", 1).await?;
        ensure!(none.stderr.contains("find such a message"), "{none}");
        publish(consumer.queue.url(), "", consumer.queue.name(), vec![test_message("E-4")]).await?;
        consumer.wait_handled(&["E-1", "E-2", "E-3", "E-4"]).await?;
        let seen = consumer.handler.seen.lock().expect("the mutex is not poisoned").clone();
        ensure!(seen.len() == 4, "{seen:?}");
        for event in &seen[..3] {
            let id = event.message_id.as_str();
            ensure!(event.properties == seen[3].properties.clone().with_message_id(id.into()), "{seen:?}");
            ensure!(event.body == test_message(id).body, "{event:?}");
        }
        consumer.shut_down().await?;
    }
    Ok(())
}

#[tokio::test]
async fn retry_killed_after_the_confirm_causes_only_a_duplicate() -> Result<()> {
    let consumer = ParkingConsumer::new("parked killed", QueueKind::Quorum).await?;
    consumer.park(&["E-1"]).await?;

    let link = Link::start(consumer.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
    let victim: Arc<OnceLock<Pid>> = Arc::default();
    let proxy_victim = Arc::clone(&victim);
    // Kill the command when it sends `basic.ack`, which follows the publisher confirm.
    let cut = link.cut_inside_frame(Direction::ToServer, move |frame| {
        let ack = frame.is_method(60, 80);
        if ack && let Some(pid) = proxy_victim.get() {
            kill(*pid, Signal::SIGKILL).expect("the program runs");
        }
        ack
    });
    let mut command = tokio::process::Command::new(BINARY);
    command.env("POSTRIDER_POSTGRES_URL", consumer.scope.admin_url());
    command.env("POSTRIDER_RABBITMQ_URL", link.through(&consumer.scope.amqp_url()));
    command.args(["parked", "retry", "--queue", consumer.parking.name(), "--all", "--consumer", "worker"]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    let pid = child.id().context("the process is running")?;
    victim.set(Pid::from_raw(pid.cast_signed())).expect("the pid is set only once");
    cut.fired(LIMIT).await?;
    let status = child.wait().await?;
    ensure!(std::os::unix::process::ExitStatusExt::signal(&status) == Some(9), "{status}");

    consumer.wait_handled(&["E-1"]).await?;
    ensure!(consumer.parking.left().await? == 1 && consumer.listed().await? == ["E-1"]);
    let sent = consumer.call("retry --all", 0).await?;
    ensure!(sent.stdout.starts_with("sent E-1 "), "{sent}");
    consumer.wait("the second copy to be a duplicate", || consumer.metrics.counts().duplicates == 1).await?;
    ensure!(consumer.parking.left().await? == 0 && consumer.handled().await? == ["E-1"]);
    consumer.shut_down().await
}

mod versioned {
    use super::*;

    #[tokio::test]
    async fn all_means_the_whole_queue_or_exit_code_1() -> Result<()> {
        for kind in [QueueKind::Classic, QueueKind::Quorum] {
            let scope = Scope::shared("parked all").await?;
            let url = scope.amqp_url();
            let program = Program::new(BINARY).set("rabbitmq.url", &url);
            let work = Queue::declare(&url, &scope.named("q"), QueueKind::Classic, &[]).await?;
            let parking = Queue::declare(&url, &format!("{}.parked", work.name()), kind, &[]).await?;
            let call = async |line: &str, code| {
                expect(&program, &format!("parked {line} --queue {}", parking.name()), code).await
            };
            let ids: Vec<String> = (0..215).map(|number| format!("E-{number}")).collect();
            let mut messages: Vec<_> = ids.iter().map(|id| test_message(id)).collect();
            // The last message does not name its queue, so it stays parked at the head while the others are sent.
            for message in &mut messages[..214] {
                message.headers.push(("inbox_parked_queue".to_owned(), Value::Text(work.name().to_owned())));
            }
            messages.rotate_right(1);
            publish(&url, "", parking.name(), messages.clone()).await?;

            let (_, stderr) = call("retry --id E-0 --id E-213", 1).await?;
            ensure!(stderr.contains("among the first 100") && stderr.contains("\"E-213\""), "{stderr}");
            let (sent, stderr) = call("retry --all", 1).await?;
            ensure!(sent.lines().filter_map(|line| line.split(' ').nth(1)).eq(&ids[1..214]), "{sent}");
            ensure!(stderr.matches("stays parked").count() == 1, "{stderr}");
            call(&format!("retry --all --to-queue {}", work.name()), 0).await?;
            assert_eq!((work.depth().await?, parking.left().await?), (215, 0));

            publish(&url, "", parking.name(), messages).await?;
            let (_, stderr) = call("discard --all --yes --limit 5", 1).await?;
            ensure!(stderr.contains("the messages after the first 5 stay"), "{stderr}");
            let (_, stderr) = call("discard --all", 2).await?;
            ensure!(stderr.contains("the other 110 messages"), "{stderr}");
            let (discarded, _) = call("discard --all --yes", 0).await?;
            assert_eq!((discarded.lines().count(), parking.left().await?), (210, 0));
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_message_keeps_its_original_route_however_often_it_is_sent_back() -> Result<()> {
        let scope = Scope::shared("parked route").await?;
        let (url, text) = (scope.amqp_url(), |text: &str| Value::Text(text.to_owned()));
        let program = Program::new(BINARY).set("rabbitmq.url", &url);
        let parking = Queue::declare(&url, &scope.named("p"), QueueKind::Classic, &[]).await?;
        let work = Queue::declare(&url, &scope.named("q"), QueueKind::Classic, &[]).await?;
        // This queue dead-letters every message at once.
        let arguments = [
            ("x-max-length", Value::Int(0)),
            ("x-dead-letter-exchange", text("")),
            ("x-dead-letter-routing-key", text(parking.name())),
        ];
        let failing = Queue::declare(&url, &scope.named("f"), QueueKind::Classic, &arguments).await?;
        failing.bind(scope.name(), "#").await?;
        let retry = async |to: &Queue| {
            eventually("a parked message", LIMIT, async || Ok((parking.depth().await? == 1).then_some(())))
                .await?;
            let line = format!("parked retry --all --queue {} --to-queue {}", parking.name(), to.name());
            expect(&program, &line, 0).await
        };
        let expect_route = async || {
            retry(&work).await?;
            let delivery = work.wait_take(LIMIT).await?;
            assert_eq!(delivery.headers["postrider_exchange"], text(scope.name()));
            assert_eq!(delivery.headers["postrider_routing_key"], text("order.placed"));
            anyhow::Ok(())
        };
        publish(&url, scope.name(), "order.placed", vec![test_message("dead-lettered twice")]).await?;
        retry(&failing).await?;
        expect_route().await?;

        // A loop that does not restore the route parks the message with that of its last delivery.
        for route in [
            &[("inbox_parked_exchange", scope.name()), ("inbox_parked_routing_key", "order.placed")][..],
            &[
                ("inbox_parked_exchange", ""),
                ("inbox_parked_routing_key", failing.name()),
                ("postrider_exchange", scope.name()),
                ("postrider_routing_key", "order.placed"),
            ],
        ] {
            let mut message = test_message("parked");
            message.headers.extend(route.iter().map(|(name, value)| ((*name).to_owned(), text(value))));
            publish(&url, "", parking.name(), vec![message]).await?;
            expect_route().await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn listing_more_often_than_the_delivery_limit_keeps_all_messages_in_order() -> Result<()> {
        let consumer = ParkingConsumer::new("parked looks", QueueKind::Quorum).await?;
        let ids: Vec<String> = (0..40).map(|number| format!("E-{number}")).collect();
        let messages = ids.iter().map(|id| test_message(id)).collect();
        publish(consumer.parking.url(), "", consumer.parking.name(), messages).await?;
        for _ in 0..21 {
            let some = consumer.call("list --limit 15", 0).await?;
            ensure!(some.stdout.lines().count() == 16, "{some}");
            ensure!(some.stderr.contains("the first 15 of 40 messages"), "{some}");
        }

        ensure!(consumer.listed().await? == ids);
        // Discarding from the middle of the queue keeps the order of the remaining messages.
        consumer.call("discard --id E-7 --id E-20 --unmarked --yes", 0).await?;
        let left: Vec<String> = ids.into_iter().filter(|id| id != "E-7" && id != "E-20").collect();
        ensure!(consumer.listed().await? == left);
        consumer.shut_down().await
    }
}

//! `postrider parked` lists messages without changing the queue, and retries them with their original ids.

use std::process::Stdio;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use postrider_inbox::consumer::Event;
use serde_json::Value as Json;
use testenv::consumer::{QueueKind, publish};
use testenv::{Direction, Link, Protocol};

use super::fixture::{LIMIT, ParkingConsumer, test_message};
use crate::support::BINARY;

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
        let page = consumer.call("show --id E-2", 0).await?.stdout;
        ensure!(page.contains("first failure 2") && !page.contains("452d32"), "{page}");

        // The inbox still holds the failure count, so one more failure would park the message again.
        consumer.handler.fixed.store(true, SeqCst);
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
        {
            let seen = consumer.handler.seen.lock().expect("the mutex is not poisoned");
            for id in ["E-1", "E-2", "E-3"] {
                let attempts: Vec<&Event> = seen.iter().filter(|event| event.message_id == id).collect();
                ensure!(attempts.len() == 3 && attempts[0].body == attempts[2].body, "{attempts:?}");
                ensure!(attempts[0].properties == attempts[2].properties, "{attempts:?}");
            }
        }
        consumer.shut_down().await?;
    }
    Ok(())
}

#[tokio::test]
async fn retry_killed_after_the_confirm_causes_only_a_duplicate() -> Result<()> {
    let consumer = ParkingConsumer::new("parked killed", QueueKind::Quorum).await?;
    consumer.park(&["E-1"]).await?;
    consumer.handler.fixed.store(true, SeqCst);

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

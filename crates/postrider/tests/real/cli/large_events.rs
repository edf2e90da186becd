//! No command holds all the events that it reads. `cargo xtask bench --commands` uses larger ones.

use std::future::pending;

use anyhow::{Result, ensure};
use testenv::consumer::{Message, Queue, QueueKind, Value, publish};
use testenv::relay::Program;
use testenv::{LIMIT, Scope, eventually};

use crate::support::{BINARY, TestEnv, expect};

const EVENTS: usize = 80;
/// The AMQP client has large buffers of its own, so more messages are needed to show a difference.
const MESSAGES: usize = 160;
const BYTES: usize = 1 << 20;

/// Compares a command's memory with that of one that reads no events, and with the size of `events` of them. Returns the size of
/// its output.
async fn expect_bounded(program: &Program, baseline: u64, events: usize, command: &str) -> Result<usize> {
    let measured = program.measure(&command.split(' ').collect::<Vec<_>>(), pending()).await?;
    ensure!(measured.code == Some(0), "{command}: {measured:?}");
    let used = measured.usage.peak_rss_bytes.saturating_sub(baseline);
    println!("{command}: {} MiB", used >> 20);
    ensure!(used < (events * BYTES * 3 / 4) as u64, "{command} has used {} MiB", used >> 20);
    Ok(measured.printed.try_into()?)
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn outbox_rows_are_read_in_parts() -> Result<()> {
        let env = TestEnv::new("large rows").await?;
        let mut relay = env.start_relay().await?;
        let baseline = env.admin.measure(&["doctor"], pending()).await?.usage.peak_rss_bytes;
        env.execute(&format!(
            "select postrider.emit('order', n::text, 'placed', to_json(repeat('x', {BYTES})), due_at => now() + '1 day')
             from generate_series(1, {EVENTS}) n"
        ))
        .await?;
        eventually("the events to be stored", LIMIT, async || {
            Ok((env.text("select count(*)::text from postrider.quarantine").await? == EVENTS.to_string())
                .then_some(()))
        })
        .await?;
        for command in ["doctor", "preview --limit 100"] {
            expect_bounded(&env.admin, baseline, EVENTS, command).await?;
        }
        let find = "find --type placed --payload --json";
        ensure!(expect_bounded(&env.admin, baseline, EVENTS, find).await? > EVENTS * BYTES);
        let remapping = env
            .admin
            .clone()
            .set("rabbitmq.routing_key", "new")
            .argument("--accept-difference=rabbitmq.routing_key");
        expect_bounded(&remapping, baseline, EVENTS, "scheduled remap --all").await?;
        let rebuilt = "select count(*)::text from postrider.quarantine where routing_key = 'new'";
        assert_eq!(env.text(rebuilt).await?, EVENTS.to_string());
        relay.expect_drain().await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_row_that_the_relay_does_not_read_is_not_read_by_commands() -> Result<()> {
        let env = TestEnv::new("oversized row").await?;
        let mut relay = env.start_relay().await?;
        let baseline = env.admin.measure(&["doctor"], pending()).await?.usage.peak_rss_bytes;
        let payload = format!("to_json(repeat(repeat('x', {BYTES}), 65))");
        env.execute(&format!("select postrider.emit('order', '1', 'placed', {payload})")).await?;
        eventually("the event to be quarantined", LIMIT, async || {
            Ok(env.sql.query("select from postrider.quarantine", &[]).await?.pop())
        })
        .await?;
        for command in [
            "doctor",
            "find --aggregate order/1",
            "replay --aggregate order/1",
            "config --from-table postrider.outbox",
            "erase --aggregate order/1",
        ] {
            let measured = env.admin.measure(&command.split(' ').collect::<Vec<_>>(), pending()).await?;
            let used = measured.usage.peak_rss_bytes.saturating_sub(baseline);
            ensure!(used < 32 << 20, "{command} has used {} MiB", used >> 20);
            ensure!(measured.code.is_some_and(|code| code <= 2), "{command}: {measured:?}");
        }
        let (printed, _) = expect(&env.admin, "preview", 1).await?;
        ensure!(printed.contains("message_too_large"), "{printed}");
        let (_, error) = expect(&env.admin, "replay --aggregate order/1", 1).await?;
        ensure!(error.contains("limits.in_flight_bytes"), "{error}");

        // A value that the message does not need prevents no replay.
        env.execute("alter table postrider.outbox add attachment text").await?;
        let id = env.write_event().await?;
        assert_eq!(env.next_message().await?.message_id(), id);
        env.execute(&format!("update postrider.outbox set attachment = {payload} where id = '{id}'")).await?;
        expect(&env.admin, &format!("replay --id {id}"), 0).await?;
        assert_eq!(env.next_message().await?.message_id(), id);
        relay.expect_drain().await
    }

    /// With a delivery limit of 0, a message that is not copied is lost.
    #[tokio::test(flavor = "multi_thread")]
    async fn parked_messages_are_read_in_parts_and_keep_their_order() -> Result<()> {
        let scope = Scope::shared("large parked").await?;
        let (url, name) = (scope.amqp_url(), format!("{}.parked", scope.name()));
        let program = Program::new(BINARY).set("rabbitmq.url", &url);
        let limit = [("x-delivery-limit", Value::Int(0))];
        let parked = Queue::declare(&url, &name, QueueKind::Quorum, &limit).await?;
        let work = Queue::declare(&url, &scope.named("work"), QueueKind::Classic, &[]).await?;
        let list = ["parked", "list", "--queue", work.name()];
        let baseline = program.measure(&list, pending()).await?.usage.peak_rss_bytes;
        let message = |number: usize| {
            let mut message = Message { body: vec![b'x'; BYTES], ..Message::default() };
            message.properties.message_id = Some(number.to_string());
            message
        };
        publish(&url, "", &name, (0..MESSAGES).map(message).collect()).await?;
        for command in [
            format!("list --limit 1 --queue {name}"),
            format!("discard --id 40 --limit 60 --unmarked --yes --queue {name}"),
            format!("retry --all --queue {name} --to-queue {}", work.name()),
            format!("list --queue {}", work.name()),
        ] {
            expect_bounded(&program, baseline, MESSAGES, &format!("parked {command}")).await?;
        }
        for number in (0..MESSAGES).filter(|number| *number != 40) {
            let message = work.wait_take(LIMIT).await?;
            assert_eq!((message.message_id(), message.body.len()), (&*number.to_string(), BYTES));
        }
        assert_eq!((parked.depth().await?, work.depth().await?), (0, 0));
        Ok(())
    }
}

//! Closes that are caused by a missing exchange, a crash inside the broker or an expired token.

use anyhow::Result;

use crate::support::{LIMIT, Options, TestEvent, run_scenario};

mod versioned {
    use super::*;

    #[tokio::test]
    async fn events_wait_for_an_exchange_that_is_briefly_missing() -> Result<()> {
        run_scenario("late exchange", Options::default().set("retry.attempts", "100"), async |scenario| {
            scenario.start_under_load().await?;
            let late = scenario.env.scope.named("late");
            for seq in 1..=2 {
                for aggregate in ["a", "b", "c"] {
                    scenario
                        .write_event(&TestEvent { exchange: Some(&late), ..TestEvent::new(aggregate, seq) })
                        .await?;
                }
            }
            scenario.relay().wait_log("the exchange of this route is missing", LIMIT).await?;
            scenario.wait_published(200).await?;
            scenario.env.queue.bind(&late, "#").await?;
            // The queue has no fault marker, so the oracle also rejects duplicates.
            scenario.verify().await.map(drop)
        })
        .await
    }

    #[tokio::test]
    async fn deleting_the_configured_exchange_is_an_outage() -> Result<()> {
        let options = Options::default().set("rabbitmq.declare", "false").set("retry.attempts", "100");
        run_scenario("deleted exchange", options, async |scenario| {
            scenario.start_relay().await?;
            let name = scenario.env.name().to_owned();
            let exchange = format!(r#"rabbit_misc:r(<<"/">>, exchange, <<"{name}">>)"#);
            let delete = format!(r#"rabbit_exchange:delete({exchange}, false, <<"test">>)."#);
            scenario.servers.rabbitmq.ctl().eval(&delete).await?;
            scenario.write_events(0, 5).await?;
            scenario.relay().wait_reason("broker", LIMIT).await?;
            scenario.env.queue.bind(&name, "#").await?;
            scenario.verify().await.map(drop)
        })
        .await
    }
}

mod extended {
    use std::path::Path;

    use testenv::consumer::{Queue, QueueKind, Value};
    use testenv::{RabbitMq, RabbitMqOptions};

    use super::*;

    #[tokio::test]
    async fn an_event_that_crashes_a_stream_is_isolated() -> Result<()> {
        let options = Options { broker: Some(RabbitMqOptions::current()?), ..Options::default() };
        run_scenario("stream filter", options, async |scenario| {
            let stream_type = [("x-queue-type", Value::Text("stream".to_owned()))];
            let stream =
                Queue::declare(&scenario.env.scope.amqp_url(), "stream", QueueKind::Classic, &stream_type)
                    .await?;
            // The stream has its own exchange, because a queue beside it may receive the event before the crash.
            stream.bind("streams", "#").await?;
            scenario.start_under_load().await?;
            scenario.env.add_fault_marker().await?;
            let headers = Some(r#"{"x-stream-filter-value": 42}"#);
            let culprit = scenario
                .write_event(&TestEvent { headers, exchange: Some("streams"), ..TestEvent::new("a", 1) })
                .await?;
            let follower = scenario.write_event(&TestEvent::new("a", 2)).await?;
            scenario.wait_parked(&follower).await?;
            scenario.expect_parked(&[(&culprit, "connection_closed"), (&follower, "follower")]).await?;
            scenario.relay().wait_log("closed the connection: 541", LIMIT).await?;
            scenario.verify_with_quarantined(&[&culprit, &follower]).await.map(drop)
        })
        .await
    }

    /// Makes the broker trust a symmetric key, and writes a token signed with it that expires in `seconds`.
    async fn issue_token(broker: &RabbitMq, file: &Path, seconds: u32) -> Result<()> {
        let script = format!(
            r#"Key = jose_jwk:from_oct(<<"a signing key only for this test">>),
               application:set_env(rabbitmq_auth_backend_oauth2, key_config,
                 [{{signing_keys, #{{<<"k">> => {{map, element(2, jose_jwk:to_map(Key))}}}}}}]),
               Token = jose_jwt:sign(Key, #{{<<"alg">> => <<"HS256">>, <<"kid">> => <<"k">>}},
                 #{{<<"sub">> => <<"relay">>, <<"aud">> => <<"mq">>, <<"exp">> => os:system_time(second) + {seconds},
                   <<"scope">> => <<"mq.configure:*/* mq.write:*/*/*">>}}),
               ok = file:write_file("{}", element(2, jose_jws:compact(Token)))."#,
            file.display()
        );
        broker.ctl().eval(&script).await.map(drop)
    }

    #[tokio::test]
    async fn an_expired_oauth_token_is_replaced_from_the_password_file() -> Result<()> {
        let settings = [
            ("auth_backends.1", "internal"),
            ("auth_backends.2", "rabbit_auth_backend_oauth2"),
            ("auth_oauth2.resource_server_id", "mq"),
        ];
        let broker = RabbitMqOptions {
            plugins: vec!["rabbitmq_auth_backend_oauth2"],
            settings: settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..RabbitMqOptions::current()?
        };
        let options = Options { broker: Some(broker), ..Options::default() }.set("retry.attempts", "3");
        run_scenario("token expiry", options, async |scenario| {
            let broker = &scenario.servers.rabbitmq;
            // Channels cache permissions until their next tick, which is a minute by default.
            broker.ctl().eval("application:set_env(rabbit, channel_tick_interval, 500).").await?;
            let file = broker.write("token", "not issued yet")?;
            let next_token = broker.write("next-token", "")?;
            let url = format!("amqp://relay@127.0.0.1:{}", broker.port());
            scenario.program =
                scenario.program.clone().set("rabbitmq.url", url).set("rabbitmq.password_file", &file);
            issue_token(broker, &next_token, 3600).await?;
            scenario.env.add_fault_marker().await?;
            // The relay is already trying to log in, so a slow start cannot outlast the first token.
            scenario.relays.push(scenario.program.run()?);
            scenario.relay().wait_reason("broker", LIMIT).await?;
            issue_token(&scenario.servers.rabbitmq, &file, 20).await?;
            scenario.relay().wait_log("connected to RabbitMQ", LIMIT).await?;
            std::fs::rename(next_token, &file)?;
            scenario.start_writer();
            scenario.relay().wait_log("has expired", LIMIT).await?;
            scenario.verify().await.map(drop)
        })
        .await
    }
}

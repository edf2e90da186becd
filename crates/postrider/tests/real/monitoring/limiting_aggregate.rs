//! `status` and the status page name an aggregate that limits throughput.

mod extended {
    use anyhow::Result;
    use testenv::{Link, Protocol, eventually};

    use crate::support::{LIMIT, TestEnv};

    #[tokio::test]
    async fn a_busy_aggregate_is_named_until_its_queue_has_drained() -> Result<()> {
        let mut env = TestEnv::new("limiting").await?;
        let link = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        env.set("rabbitmq.url", &link.through(&env.scope.amqp_url()));
        let mut relay = env.start_relay().await?;
        let program = env.program.clone().set("http.listen", relay.http_address().await?);

        // A slow link keeps the queue long while the test looks at it.
        link.rate(Some(2000));
        env.execute(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type)
             select 'order', case when n > 3 then '<busy>' else n::text end, 'placed' from generate_series(1, 400) n",
        )
        .await?;
        let status = eventually("status to name the aggregate", LIMIT, async || {
            let status = program.expect(&["status"]).await?;
            Ok(status.contains("limited by aggregate order/<busy>, with ").then_some(status))
        })
        .await?;
        let page = eventually("the page to name the aggregate", LIMIT, async || {
            let page = relay.get("/").await?.body;
            Ok(page.contains("<b>order/&lt;busy&gt;</b>").then_some(page))
        })
        .await?;
        for text in [status, page] {
            assert!(text.contains("Raise rabbitmq.events_per_key"), "{text}");
        }

        link.rate(None);
        relay.wait_metric("postrider_events_published_total", &[], 400.0).await?;
        assert!(relay.status().await?["limiting_aggregate"].is_null());
        relay.expect_drain().await
    }
}

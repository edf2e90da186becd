//! Both sources produce the same message from a row.

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind};

use crate::messages::custom_tables::{TYPES, typed};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// The trigger runs in the writer's session, whose settings must not affect the message.
const WRITER_SETTINGS: &str =
    "set timezone = 'NPT-5:45'; set datestyle = 'German'; set bytea_output = escape;
    set intervalstyle = iso_8601; set extra_float_digits = -10; set search_path = postrider;
    set quote_all_identifiers = on; set array_nulls = off;
    select set_config('standard_conforming_strings', 'off', false)
      where current_setting('server_version_num')::int < 190000;
    set session_replication_role = replica";

mod versioned {
    use super::*;

    #[tokio::test]
    async fn messages_are_identical_for_all_column_types_and_writer_settings() -> Result<()> {
        let (table, extra) = typed();
        let table = format!(
            r#"{table}; alter table typed add dropped int, add derived bigint generated always as (id + 1) stored,
                   add pi float8 default pi(), add "new" text default ' ("a,\b")', add span tstzrange default '[2026-01-01,)';
               alter table typed drop dropped"#
        );
        let extra = format!("{extra},pi:header:pi,new:header:new,span:header:span");
        let settings = [
            ("outbox.table", "public.typed"),
            ("outbox.aggregate_type", "kind"),
            ("outbox.aggregate_id", "number"),
            ("outbox.extra", &extra),
        ];
        let env = TestEnv::with_tables("identical", &table, &settings).await?;
        let name = env.scope.named("polled");
        let queue = Queue::bound(&env.scope.amqp_url(), &name, QueueKind::Classic, &name).await?;
        let polling = env
            .admin
            .clone()
            .set("postgres.slot", &name)
            .set("postgres.publication", &name)
            .set("rabbitmq.exchange", &name);
        expect(&polling, "init --source polling", 0).await?;
        let (mut streaming, mut polling) = (env.start_relay().await?, RelayProcess::start(&polling)?);

        let values = TYPES.map(|(kind, value)| format!("{value}::{kind}")).join(",");
        for (id, settings) in [(0, ""), (10, WRITER_SETTINGS)] {
            let rows = format!(
                r#"begin;
                   insert into typed values ({id}, 'so so', 1, 'all', to_json(repeat('é"\,', 30000)), {values});
                   insert into typed values ({id} + 1, 'so so', 1, 'nulls');
                   {settings}; commit; reset all"#
            );
            env.execute(&rows).await?;
            for _ in 0..2 {
                let [streamed, polled] =
                    [env.next_message().await?, queue.wait_take(LIMIT).await?].map(|mut message| {
                        message.headers.remove("postrider_position");
                        message
                    });
                assert_eq!(polled.headers, streamed.headers);
                assert_eq!(
                    (polled.routing_key, polled.properties),
                    (streamed.routing_key, streamed.properties)
                );
                assert!(polled.body == streamed.body, "the bodies differ");
            }
        }
        streaming.expect_drain().await?;
        polling.expect_drain().await
    }
}

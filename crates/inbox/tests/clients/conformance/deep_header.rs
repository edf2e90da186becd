//! A message whose header is too deep for the AMQP client is stored as invalid.

use std::process::Command;

use anyhow::Result;
use testenv::languages;
use tokio::task::spawn_blocking;

use super::side_by_side;
use crate::env::TestEnv;
use crate::loops::{Loop, Subject};
use crate::modes::Mode;
use crate::project::run;

const PUBLISH: &str = "
import functools, sys, pika
pika.data._MAX_FIELD_NESTING_DEPTH = 40
with pika.BlockingConnection(pika.URLParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    deep = functools.reduce(lambda inner, _: {'a': inner}, range(40), 1)
    properties = pika.BasicProperties(message_id='E-1', type='placed', headers={'deep': deep})
    channel.basic_publish('', sys.argv[2], b'body', properties, mandatory=True)
";

#[tokio::test]
async fn a_header_of_40_levels_loses_no_message() -> Result<()> {
    side_by_side("deep header", async |subject| check(subject.kind).await).await
}

async fn check(kind: Loop) -> Result<()> {
    let env = TestEnv::new().await?;
    let mut publish = Command::new(spawn_blocking(languages::python).await??);
    publish.args(["-c", PUBLISH, env.queue.url(), env.queue.name()]);
    run(publish).await?;
    let _consumer = Subject { kind, mode: Mode::SINGLE }.start(&env).await?;
    match kind {
        Loop::TypeScript | Loop::Rust => env.expect_handled("E-1").await,
        Loop::Python | Loop::Asyncio | Loop::Go | Loop::Java => {
            env.wait_stored("- stopped invalid").await?;
            assert_eq!(
                env.text("select encode(body, 'escape') from postrider.inbox_deferred").await?,
                "body"
            );
            env.expect_handled("").await
        }
    }
}

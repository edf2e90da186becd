//! A header of up to 63 levels reaches the handler, also from a deferred message. A deeper one stops only its own message.

mod extended {
    use std::process::Command;

    use anyhow::{Context as _, Result, ensure};
    use testenv::languages;

    use crate::consumer::fixture::{TestEnv, TestHandler};

    /// The handler fails twice for `E-1`.
    const PUBLISH: &str = "
import functools, sys, pika
sys.setrecursionlimit(20000)
pika.data._MAX_FIELD_NESTING_DEPTH = 1000
with pika.BlockingConnection(pika.URLParameters(sys.argv[1])) as connection:
    channel = connection.channel()
    channel.confirm_delivery()
    for id, kind, levels in [('E-1', 'twice', 63), ('E-2', 'good', 64), ('E-3', 'good', 1)]:
        deep = functools.reduce(lambda inner, _: {'a': inner}, range(levels), 1)
        properties = pika.BasicProperties(message_id=id, type=kind, headers={'deep': deep})
        channel.basic_publish('', sys.argv[2], b'body', properties, mandatory=True)
";

    #[tokio::test]
    async fn only_a_message_beyond_the_limit_is_stopped() -> Result<()> {
        let env = TestEnv::new("deep headers").await?;
        let mut publish = Command::new(languages::python()?);
        publish.args(["-c", PUBLISH, env.queue.url(), env.queue.name()]);
        let published = publish.output().context("start Python")?;
        ensure!(published.status.success(), "{}", String::from_utf8_lossy(&published.stderr));

        let running = env.run(TestHandler::default());
        env.wait_number("select count(*) from handled where id in ('E-1', 'E-3')", 2).await?;
        env.wait_deferred("E-2 stopped poison").await?;
        let explained = r#"select count(*) from postrider.inbox_deferred
            where last_error = 'too deep: the header "deep" has more than 63 levels'"#;
        assert_eq!(env.number(explained).await?, 1);
        assert_eq!(running.stop().await?.handled, 2);
        Ok(())
    }
}

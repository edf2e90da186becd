//! Runs the Spring Boot service of `docs/inbox-java.md` as printed, with the loop and with listeners.

use std::time::Duration;

use anyhow::Result;
use testenv::consumer::Message;
use testenv::process::Port;
use testenv::{LIMIT, Link, Protocol, Worker, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::env::{PASSWORD, Program, TestEnv, aggregate, message};
use crate::project::{Language, Project};

/// The number of workers, and of listeners.
const CONCURRENCY: usize = 8;

pub(super) struct Service {
    project: Project,
    line: String,
    port: Port,
}

impl Service {
    /// The service, to be started with the command under this heading.
    pub(super) async fn build(heading: &str) -> Result<Self> {
        let project =
            Project::build(Language::Java, "spring-boot", Language::Java.example("Spring Boot")?).await?;
        Ok(Self { project, line: Language::Java.example(heading)?.run, port: Port::free()? })
    }

    pub(super) fn start(
        &self,
        env: &TestEnv,
        database_port: u16,
        amqp_url: &str,
        variable: Option<(&str, &str)>,
    ) -> Result<Program> {
        let url = env.database_url();
        let database = url.rsplit('/').next().unwrap_or_default();
        let mut command = self.project.program(&self.line);
        command
            .envs(variable)
            .env("SPRING_DATASOURCE_URL", format!("jdbc:postgresql://127.0.0.1:{database_port}/{database}"))
            .env("SPRING_DATASOURCE_USERNAME", &env.role)
            .env("SPRING_DATASOURCE_PASSWORD", PASSWORD)
            .env("AMQP_URL", amqp_url)
            .env("SERVER_ADDRESS", "127.0.0.1")
            .env("SERVER_PORT", self.port.number().to_string());
        Worker::start(command).map(Program)
    }

    /// Waits until the response of an Actuator endpoint has a line with this start and this end.
    async fn wait_line(&self, endpoint: &str, start: &str, end: &str) -> Result<()> {
        eventually(&format!("{start}…{end} from {endpoint}"), LIMIT, async || {
            let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port.number())).await else {
                return Ok(None);
            };
            stream.write_all(format!("GET /actuator/{endpoint} HTTP/1.0\r\n\r\n").as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            Ok(response.lines().any(|line| line.starts_with(start) && line.ends_with(end)).then_some(()))
        })
        .await
    }
}

#[tokio::test]
async fn with_the_loop() -> Result<()> {
    check("Spring Boot").await
}

#[tokio::test]
async fn with_listeners() -> Result<()> {
    check("Spring AMQP").await
}

async fn check(heading: &str) -> Result<()> {
    let service = Service::build(heading).await?;
    let env = TestEnv::for_examples(&[]).await?;
    let servers = env.scope.addresses();
    let broker = Link::start(servers.rabbitmq_port, Protocol::Amqp)?;
    let mut program = service.start(&env, servers.postgres_port, &broker.through(env.queue.url()), None)?;

    service.wait_line("health/readiness", "HTTP/1.1 200", "").await?;
    broker.refuse().await?;
    broker.cut().await?;
    service.wait_line("health/readiness", "HTTP/1.1 503", "").await?;
    broker.accept().await?;
    service.wait_line("health/readiness", "HTTP/1.1 200", "").await?;

    env.send([message("first")]).await?;
    let labels = r#"{consumer="report-worker",queue="reports"}"#;
    service.wait_line("prometheus", &format!("postrider_inbox_handled_total{labels}"), " 1.0").await?;
    service.wait_line("prometheus", "postrider_inbox_handler_seconds_count", " 1").await?;

    // All handlers run at once. They are still running when a shutdown in the wrong order would have closed the pool.
    let blocker = env.scope.connect().await?;
    blocker.batch_execute("begin; lock report").await?;
    let ids = (0..CONCURRENCY).map(|number| number.to_string());
    env.send(ids.map(|id| Message { headers: aggregate(&id), ..message(&id) })).await?;
    env.wait_blocked(CONCURRENCY).await?;
    let release = async {
        tokio::time::sleep(Duration::from_secs(7)).await; // Spring AMQP itself waits for only five seconds.
        anyhow::Ok(blocker.batch_execute("commit").await?)
    };
    tokio::try_join!(program.stop(), release)?;
    assert_eq!(env.text("select counter - 1 from report").await?, CONCURRENCY.to_string());
    env.expect_no_failure().await
}

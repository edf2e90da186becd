//! Decides which consumers are compared, from the options or from the configuration's `[[consumer]]` sections.

use anyhow::anyhow;
use postrider_config::{Config, ConfigError};
use postrider_lookup::comparison::subject::Subject;
use postrider_lookup::consumers::{Described, described};
use postrider_postgres::{Admin, Error, Server};
use postrider_terminal::notice;

use super::arguments::Verify;
use crate::connection::report_wait;

/// Returns at least one consumer, and exactly one with `--consumer`.
pub(crate) async fn choose<'a>(
    admin: &Admin,
    config: &'a Config,
    args: &'a Verify,
) -> anyhow::Result<Vec<Subject<'a>>> {
    let name = args.consumer.as_deref();
    if let Some(name) = name {
        let is_described = config.consumers.iter().any(|consumer| consumer.name == name);
        if is_described && args.describes_consumer() {
            notice(&format!("the options replace the whole [[consumer]] section of {name:?}"));
        }
        if !is_described || args.describes_consumer() {
            return Ok(vec![of_options(name, args)]);
        }
    }
    let mut sections = described(admin, config).await?;
    sections.retain(|it| name.is_none_or(|name| it.consumer.name == name));
    let (compared, others): (Vec<_>, Vec<_>) = sections.into_iter().partition(|it| it.consumer.has_inbox());
    for Described { consumer, .. } in others {
        notice(&format!(
            "the consumer {:?} is not compared, because its section has inbox = false",
            consumer.name
        ));
    }
    if compared.is_empty() {
        let why = "select a consumer to verify: describe one that has an inbox in a [[consumer]] section of the \
            configuration, or give --consumer NAME with --bind, --queue and --inbox-url";
        return Err(ConfigError(why.to_owned()).into());
    }
    Ok(compared.into_iter().map(Subject::of_section).collect())
}

fn of_options<'a>(name: &'a str, args: &'a Verify) -> Subject<'a> {
    Subject {
        name,
        source: args.source.as_deref(),
        bind: &args.bind,
        exchange: args.exchange.as_deref(),
        queue: args.queue.as_deref(),
        owed: Vec::new(),
        since: None,
        awaits_history: false,
        section: None,
    }
}

/// `postgres.password_file` does not apply, because it holds the password for another server.
pub(crate) async fn connect(url: &str) -> anyhow::Result<Admin> {
    let server = Server::parse(url).map_err(|error| ConfigError(format!("read --inbox-url: {error}")))?;
    let server = server.with_url_name("--inbox-url").without_deadlines(report_wait).allow_pooler();
    Admin::connect(&server).await.map_err(|error| match error {
        // The usual advice names the relay's settings and role.
        Error::Stop(problem) => anyhow!("{}; check --inbox-url", problem.what),
        other => other.into(),
    })
}

//! `postrider doctor`: checks whether a relay can run safely, and suggests a fix for each problem.

mod certificates;
mod clock;
mod definitions;
mod features;
mod finding;
mod fix;
mod list;
mod paused;
mod postgres;
mod queues;
mod rabbitmq;
mod versions;

use std::process::ExitCode;

use super::exit_code;
use crate::cli::Doctor;
use crate::config::{Config, build};
use crate::output::{print, print_json};
use finding::{Level, report};

#[cfg(test)]
pub(crate) use list::findings_reference;

/// Checks PostgreSQL and RabbitMQ concurrently. Exits with 1 if any finding is an error.
pub(crate) async fn doctor(config: &Config, args: Doctor) -> anyhow::Result<ExitCode> {
    let (mut findings, broker, paused) =
        tokio::join!(postgres::check(config), rabbitmq::check(config), Box::pin(paused::check(config)));
    findings.extend(broker.into_iter().chain(paused));
    if args.output.json {
        print_json(&findings)?;
    } else if args.fix {
        let database = build::server(config).map(|server| server.database().to_owned());
        let publication = postgres::exclusive_publication(config).await;
        print(&fix::script(&findings, &database.unwrap_or_default(), publication.as_deref()))?;
    } else {
        print(&report(&findings))?;
    }
    let safe = findings.iter().all(|finding| finding.level != Level::Error);
    Ok(exit_code(safe))
}

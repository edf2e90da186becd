//! `postrider doctor`: whether a relay could run safely here, and what mends it where it could not.

mod certificates;
mod clock;
mod finding;
mod fix;
mod list;
mod postgres;
mod queues;
mod rabbitmq;

use std::process::ExitCode;

use crate::cli::Doctor;
use crate::config::Config;
use crate::config::build;
use crate::output::table;
use finding::{Level, report};

#[cfg(test)]
pub(crate) use list::readme_rows;

/// Looks at both sides at once; exit code 1 if there is an error among the findings.
pub(crate) async fn doctor(config: &Config, how: Doctor) -> anyhow::Result<ExitCode> {
    let (mut findings, broker) = tokio::join!(postgres::look(config), rabbitmq::look(config));
    findings.extend(broker);
    if how.output.json {
        table::print_json(&findings)?;
    } else if how.fix {
        let database = build::server(config).map(|server| server.database().to_owned());
        table::say(&fix::script(&findings, &database.unwrap_or_default()))?;
    } else {
        table::say(&report(&findings))?;
    }
    let safe = findings.iter().all(|finding| finding.level != Level::Error);
    Ok(if safe { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

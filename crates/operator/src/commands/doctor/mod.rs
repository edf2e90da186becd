//! `postrider doctor`: checks whether a relay can run safely, and suggests a fix for each problem.

mod addresses;
pub(crate) mod arguments;
mod certificates;
mod clock;
mod consumers;
mod definitions;
pub(crate) mod diagnosis;
mod features;
mod finding;
mod fix;
pub(crate) mod list;
mod paused;
mod postgres;
mod pruning;
mod queries;
mod queues;
mod rabbitmq;
mod routing;
mod streaming;
mod versions;

use std::process::ExitCode;

use postrider_config::{Config, build};
use postrider_service::http;
use postrider_terminal::{print, print_json};

use self::arguments::Doctor;
use self::finding::{Finding, Level, report};
use self::list::Code;
use crate::exit::exit_code;
use crate::relay_status::local_relay_status;
use crate::tables::reply_to;

/// Checks PostgreSQL, then RabbitMQ. Exits with 1 if any finding is an error.
pub(crate) async fn doctor(config: &Config, args: Doctor) -> anyhow::Result<ExitCode> {
    let mut destinations = routing::Destinations::new();
    // No relay may answer at `http.listen`, because `doctor` also runs before the first start.
    let (mut findings, relay) = tokio::join!(
        Box::pin(postgres::check(config, &mut destinations)),
        Box::pin(local_relay_status(config))
    );
    let usage =
        rabbitmq::Usage { is_relay_ready: relay.as_ref().is_ok_and(|relay| relay.ready), destinations };
    let mut broker = Box::pin(rabbitmq::check(config, &usage)).await;
    if finding::has_operator_login(&findings) {
        // An operator's user need not have the relay's permissions.
        let of_relay = [Code::ExchangeDeclare, Code::ExchangeWrite, Code::TopicPermissions, Code::Feature];
        broker.retain(|finding| finding.code.is_none_or(|code| !of_relay.contains(&code)));
    }
    let addresses = Box::pin(addresses::check(config)).await;
    let paused = relay.ok().and_then(paused::check);
    let token = http::check_token_file(config)
        .err()
        .map(|error| Finding::postgres(Code::Configuration, Level::Error, format!("failed to {error}"), ""));
    let reply_to = reply_to::check(config).map(|what| {
        Finding::broker(Code::Configuration, Level::Error, what, reply_to::WHY)
            .fix("set message.reply_to to the name of a queue")
    });
    findings.extend(broker.into_iter().chain(addresses).chain(paused).chain(token).chain(reply_to));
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

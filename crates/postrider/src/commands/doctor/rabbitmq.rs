//! The broker's side: whether it lets us in, whether the exchange is there, and whether we may publish to it.
//!
//! It only looks: nothing is created and no message exists afterwards. Whether a queue is bound cannot be asked over
//! AMQP; an event without one is returned, and says so then. What the queues do with what they get is asked over
//! `rabbitmq.management_url`.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_rabbitmq::{
    Endpoint, ExchangeFound, Inspection, Outage, OutageKind, Settings, WriteFound, agreed_frame_max, inspect,
};
use tokio::time::timeout;

use super::certificates;
use super::finding::{Finding, Level};
use super::list::Code;
use super::queues::{self, quoted};
use crate::config::build;
use crate::config::{Config, RabbitMq, Unrouted};
use crate::http::metrics::Side;
use crate::http_client::management::{Management, Unauthorized};

/// How long all endpoints together may take, and the management API.
const LOOK_LIMIT: Duration = Duration::from_secs(15);

/// Never fails: that the broker cannot be asked is a finding.
pub(super) async fn look(config: &Config) -> Vec<Finding> {
    let settings = match build::publisher(config) {
        Ok(settings) => settings,
        Err(error) => {
            return vec![finding(Code::Configuration, Level::Error, format!("failed to {error}"), "")];
        }
    };
    let mut findings = Vec::new();
    let looked = timeout(LOOK_LIMIT, look_at_endpoints(&settings, config, &mut findings)).await;
    if looked.is_err() {
        findings.push(finding(
            Code::BrokerAway,
            Level::Error,
            "the broker does not answer",
            "see rabbitmq.url",
        ));
    }
    findings.extend(look_at_queues(config, &settings).await);
    findings
}

/// So many exchanges of routes are looked at: each takes a connection, and [`LOOK_LIMIT`] is for all.
const ROUTES_MAX: usize = 20;

/// Each endpoint is tried once, until one lets us in.
async fn look_at_endpoints(settings: &Settings, config: &Config, findings: &mut Vec<Finding>) {
    let rabbitmq = &config.rabbitmq;
    for endpoint in &settings.endpoints {
        match Box::pin(inspect(endpoint, settings)).await {
            Ok(inspection) => {
                findings.extend(judge(&inspection, endpoint, settings, rabbitmq));
                let routes = config.routes.iter().map(|route| &route.config.rabbitmq);
                let others: BTreeMap<_, _> = routes.map(|route| (&route.exchange, route)).collect();
                for rabbitmq in others.into_values().take(ROUTES_MAX) {
                    findings.extend(look_at_route(endpoint, settings, rabbitmq).await);
                }
                match Box::pin(postrider_rabbitmq::certificates(endpoint)).await {
                    Ok(shown) => findings.extend(certificates::judge(
                        Side::Broker,
                        &shown.server,
                        &shown.client,
                        "rabbitmqctl eval 'ssl:clear_pem_cache().'",
                    )),
                    Err(outage) => findings.push(judge_outage(&outage, endpoint)),
                }
                return;
            }
            Err(outage)
                if outage.kind == OutageKind::Broken && has_small_frames(endpoint, settings).await =>
            {
                findings.push(finding(
                    Code::SmallFrames,
                    Level::Warning,
                    format!("frame_max of the broker is below {LOOK_FRAME_MAX}"),
                    "a relay publishes all the same, but doctor cannot look at the exchange",
                ));
                return;
            }
            Err(outage) => findings.push(judge_outage(&outage, endpoint)),
        }
    }
}

/// The exchange of a further route, which no relay declares.
async fn look_at_route(endpoint: &Endpoint, settings: &Settings, rabbitmq: &RabbitMq) -> Vec<Finding> {
    let is_template = rabbitmq.exchange.contains('{');
    if rabbitmq.exchange.is_empty() || is_template || rabbitmq.exchange == settings.exchange {
        return Vec::new();
    }
    let rabbitmq = RabbitMq { declare: false, ..rabbitmq.clone() };
    let settings = Settings { exchange: rabbitmq.exchange.clone(), declare: false, ..settings.clone() };
    match Box::pin(inspect(endpoint, &settings)).await {
        Ok(Inspection { exchange, write, .. }) => {
            let write = write.and_then(|write| judge_write(&write, endpoint, &rabbitmq.exchange));
            judge_exchange(&exchange, endpoint, &rabbitmq).into_iter().chain(write).collect()
        }
        Err(outage) => vec![judge_outage(&outage, endpoint)],
    }
}

/// What it takes to look, in bytes.
const LOOK_FRAME_MAX: usize = 8192;

/// Whether a relay would be let in, with smaller frames than it takes to look.
async fn has_small_frames(endpoint: &Endpoint, settings: &Settings) -> bool {
    Box::pin(agreed_frame_max(endpoint, settings)).await.is_ok_and(|frame_max| frame_max < LOOK_FRAME_MAX)
}

/// What follows from what was found, and what mends it.
fn judge(
    inspection: &Inspection,
    endpoint: &Endpoint,
    settings: &Settings,
    rabbitmq: &RabbitMq,
) -> Vec<Finding> {
    let Inspection { exchange, write, channel_max } = inspection;
    let mut findings = Vec::new();
    findings.extend(judge_exchange(exchange, endpoint, rabbitmq));
    // Where the exchange is made for each event there is none to ask for, and the default one was tried.
    let known = settings.exchange == rabbitmq.exchange;
    let write = write.as_ref().filter(|write| known || matches!(write, WriteFound::Blocked(_)));
    findings.extend(write.and_then(|write| judge_write(write, endpoint, &rabbitmq.exchange)));
    if usize::from(*channel_max) < rabbitmq.lanes {
        let what = format!("the broker allows {channel_max} channels a connection");
        let why = format!("rabbitmq.lanes is {}: only as many lanes are used", rabbitmq.lanes);
        let cure = format!("set rabbitmq.lanes = {channel_max}");
        findings.push(finding(Code::FewChannels, Level::Warning, what, why).cure(cure));
    }
    if findings.is_empty() {
        let what = format!("RabbitMQ accepts publishes to the exchange {:?}", rabbitmq.exchange);
        findings.push(Finding::fine(Side::Broker, what));
    }
    findings
}

fn judge_exchange(found: &ExchangeFound, endpoint: &Endpoint, rabbitmq: &RabbitMq) -> Option<Finding> {
    let RabbitMq { exchange, exchange_type, .. } = rabbitmq;
    match found {
        ExchangeFound::There => None,
        ExchangeFound::Missing(said) if rabbitmq.declare => {
            let why = format!("run declares it as a durable {exchange_type} exchange, if it is missing");
            Some(finding(
                Code::ExchangeMissing,
                Level::Note,
                format!("failed to find exchange {exchange:?}: {said}"),
                why,
            ))
        }
        ExchangeFound::Missing(said) => {
            let what = format!("failed to find exchange {exchange:?}: {said}");
            let why = "rabbitmq.declare is false, or it is that of a [[route]], so somebody else has to declare it; until \
                       then events for it go to quarantine";
            Some(finding(Code::ExchangeMissing, Level::Error, what, why).cure(format!(
                "rabbitmqadmin --vhost={} declare exchange name={} type={} durable=true",
                quoted(endpoint.vhost()),
                quoted(exchange),
                quoted(exchange_type)
            )))
        }
        ExchangeFound::Different(said) => {
            let what = format!("failed to declare exchange {exchange:?} as durable {exchange_type}: {said}");
            let why = "the exchange exists and is of another kind; its bindings are made for that";
            let cure = match current_type(said) {
                Some(current) => format!("set rabbitmq.exchange_type = {current:?}"),
                None => "set rabbitmq.declare = false".to_owned(),
            };
            Some(finding(Code::ExchangeDifferent, Level::Error, what, why).cure(cure))
        }
        ExchangeFound::Refused(said) => {
            let what = format!("failed to declare exchange {exchange:?}: {said}");
            let why = "the exchange is there, but this user has no configure permission for it; without \
                       rabbitmq.declare none is needed";
            Some(finding(Code::ExchangeDeclare, Level::Error, what, why).cure("set rabbitmq.declare = false"))
        }
    }
}

/// In RabbitMQ's words: "inequivalent arg 'type' for exchange 'x' in vhost '/': received 'topic' but current is 'direct'".
fn current_type(said: &str) -> Option<&str> {
    let (_, rest) = said.split_once("inequivalent arg 'type'")?;
    rest.rsplit_once("current is '")?.1.split('\'').next()
}

fn judge_write(found: &WriteFound, endpoint: &Endpoint, exchange: &str) -> Option<Finding> {
    match found {
        WriteFound::Allowed => None,
        WriteFound::Topics(said) => {
            let what = format!("topic permissions limit what may be published to the exchange {exchange:?}");
            let why = format!(
                "an event with a routing key that they do not allow is quarantined (channel_closed); for a key \
                 of doctor's own the broker said {said}"
            );
            let list = format!("rabbitmqctl list_user_topic_permissions {}", quoted(endpoint.login()));
            Some(finding(Code::TopicPermissions, Level::Warning, what, why).cure(list))
        }
        WriteFound::Refused(said) if said.contains("internal exchange") => {
            let what = format!("failed to publish to exchange {exchange:?}: {said}");
            let why = "only other exchanges may publish to it: name another in rabbitmq.exchange, and bind this one to it";
            Some(finding(Code::ExchangeWrite, Level::Error, what, why))
        }
        WriteFound::Refused(said) => {
            let what = format!("failed to publish to exchange {exchange:?}: {said}");
            let why = "every event would go to quarantine (channel_closed); the statement gives all permissions \
                       in the virtual host, narrower patterns do as well";
            Some(finding(Code::ExchangeWrite, Level::Error, what, why).cure(permissions(endpoint)))
        }
        WriteFound::Blocked(reason) => {
            let why = format!("it takes no messages until its alarm is over ({reason})");
            Some(
                finding(Code::Blocked, Level::Warning, "the broker is blocked", why)
                    .cure("rabbitmq-diagnostics alarms"),
            )
        }
    }
}

fn permissions(endpoint: &Endpoint) -> String {
    let (vhost, user) = (quoted(endpoint.vhost()), quoted(endpoint.login()));
    format!("rabbitmqctl set_permissions --vhost {vhost} {user} '.*' '.*' '.*'")
}

/// What follows from an outage, and what mends it.
fn judge_outage(outage: &Outage, endpoint: &Endpoint) -> Finding {
    let failed = format!("failed to {outage}");
    let error = |code, why| finding(code, Level::Error, failed, why);
    match outage.kind {
        OutageKind::Vhost => {
            let finding = error(Code::Vhost, "the virtual host is in the path of the URL");
            // Else it is there, and the user has no permission in it.
            let missing = outage.reason.contains("not found");
            let add = format!("rabbitmqctl add_vhost {}", quoted(endpoint.vhost()));
            let finding = if missing { finding.cure(add) } else { finding };
            finding.cure(permissions(endpoint))
        }
        OutageKind::Login => {
            let change = format!("rabbitmqctl change_password {} PASSWORD", quoted(endpoint.login()));
            error(Code::BrokerLogin, "user or password is wrong").cure(change)
        }
        OutageKind::Tls => error(Code::BrokerTls, "see cacertfile, certfile and keyfile in the URL"),
        OutageKind::Unreachable => {
            error(Code::BrokerAway, "see that the broker runs and that the port is right")
        }
        OutageKind::Broken => error(Code::BrokerAway, "the broker's log says why"),
        OutageKind::Exchange | OutageKind::Silent | OutageKind::Closed => error(Code::BrokerAway, ""),
    }
}

/// What the queues do with what they are given; that the API does not answer is a finding.
async fn look_at_queues(config: &Config, settings: &Settings) -> Vec<Finding> {
    let Some(endpoint) = settings.endpoints.first().filter(|_| !settings.exchange.is_empty()) else {
        return Vec::new();
    };
    let Some(url) = &config.rabbitmq.management_url else {
        let why = "whether a queue is bound, and keeps what it gets, only the management API tells";
        return vec![finding(Code::QueuesUnseen, Level::Note, "rabbitmq.management_url is not set", why)];
    };
    let login = endpoint.password().map_err(|error| format!("read the password {error}"));
    let management = match login.and_then(|password| Ok((Management::parse(url.expose())?, password))) {
        Ok((management, password)) => management.or_login(endpoint.login(), &password),
        Err(error) => {
            let what = "rabbitmq.management_url cannot be read";
            return vec![finding(Code::Configuration, Level::Warning, what, error)];
        }
    };
    let unrouted = if config.quarantine.unrouted == Unrouted::Accept { Level::Note } else { Level::Warning };
    let looked = queues::look(&management, endpoint.vhost(), &settings.exchange, unrouted);
    let looked = timeout(LOOK_LIMIT, looked).await;
    match looked.unwrap_or_else(|_| Err(anyhow::anyhow!("hear from {management} in time"))) {
        Ok(findings) if findings.iter().all(|finding| finding.level == Level::Note) => {
            let fine = Finding::fine(
                Side::Broker,
                "no queue behind the exchange drops messages (those behind dead-letter exchanges are not looked at)",
            );
            std::iter::once(fine).chain(findings).collect()
        }
        Ok(findings) => findings,
        Err(error) => {
            let why = "whether a queue drops messages is not known; the plugin rabbitmq_management has to be \
                       enabled, and the user needs the tag policymaker (the cure replaces its tags) and permissions in the \
                       vhost, if only none: rabbitmqctl set_permissions -p VHOST USER '^$' '^$' '^$'";
            let cure = if error.is::<Unauthorized>() {
                format!("rabbitmqctl set_user_tags {} policymaker", quoted(management.user()))
            } else {
                "rabbitmq-plugins enable rabbitmq_management".to_owned()
            };
            vec![finding(Code::Management, Level::Warning, format!("failed to {error:#}"), why).cure(cure)]
        }
    }
}

fn finding(code: Code, level: Level, what: impl Into<String>, why: impl Into<String>) -> Finding {
    Finding::new(code, Side::Broker, level, what, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Sources;

    #[test]
    fn a_missing_exchange_is_an_error_only_if_nobody_declares_it() {
        let missing = ExchangeFound::Missing("404 NOT_FOUND".to_owned());
        let endpoint = Endpoint::parse("amqp://localhost").expect("a URL");
        for (declare, level, cures) in [("true", Level::Note, 0), ("false", Level::Error, 1)] {
            let set = vec![format!("rabbitmq.declare={declare}"), "rabbitmq.exchange=x".to_owned()];
            let config = Sources { set, ..Sources::default() }.load().expect("load").config;
            let found = judge_exchange(&missing, &endpoint, &config.rabbitmq).expect("a finding");
            assert_eq!((found.level, found.cure.len()), (level, cures));
            assert_eq!(found.what, "failed to find exchange \"x\": 404 NOT_FOUND");
        }
    }

    #[test]
    fn what_keeps_a_relay_from_publishing_is_an_error_with_its_cure() {
        let endpoint = Endpoint::parse("amqp://user@localhost/shop").expect("a URL");
        let config = Sources::default().load().expect("load").config;
        let different = "inequivalent arg 'type' for exchange 'x' in vhost 'shop': received 'topic' but current \
                         is 'direct'";
        let different = ExchangeFound::Different(different.to_owned());
        let refused = WriteFound::Refused("write access to exchange 'x' in vhost 'shop' refused".to_owned());
        let reason = "log in: 530 NOT_ALLOWED - vhost shop not found".to_owned();
        let missing = Outage { kind: OutageKind::Vhost, reason };
        let allow = "rabbitmqctl set_permissions --vhost 'shop' 'user' '.*' '.*' '.*'";
        for (found, cures) in [
            (
                judge_exchange(&different, &endpoint, &config.rabbitmq),
                &["set rabbitmq.exchange_type = \"direct\""][..],
            ),
            (judge_write(&refused, &endpoint, "x"), &[allow]),
            (Some(judge_outage(&missing, &endpoint)), &["rabbitmqctl add_vhost 'shop'", allow]),
        ] {
            let found = found.expect("a finding");
            assert_eq!(found.level, Level::Error, "{}", found.what);
            assert_eq!(found.cure, cures);
        }
    }

    #[test]
    fn the_type_that_the_exchange_has_is_read_from_the_brokers_words() {
        let other = "406 PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x' in vhost '/': received \
                     'topic' but current is 'direct'";
        assert_eq!(current_type(other), Some("direct"));
        let transient = "406 PRECONDITION_FAILED - inequivalent arg 'durable' for exchange 'x' in vhost '/': \
                         received 'true' but current is 'false'";
        assert_eq!(current_type(transient), None);
    }
}

//! Checks the RabbitMQ login, the exchange and the permission to publish.
//!
//! The checks create nothing and leave no message behind. AMQP cannot list bindings or queue settings, so
//! those checks need `rabbitmq.management_url`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use postrider_config::{Config, RabbitMq, build};
use postrider_lookup::http_client::management::{Management, Unauthorized};
use postrider_rabbitmq::{
    Endpoint, Event, ExchangeFound, Inspection, Outage, OutageKind, Publisher, Settings, State, WriteFound,
    agreed_frame_max, current_type, inspect, refused_creation, release_series,
};
use postrider_relay::Quotes;
use postrider_service::metrics::Side;
use tokio::time::timeout;

use super::definitions::{self, command};
use super::finding::{Finding, Level};
use super::list::Code;
use super::routing::{self, Destinations, permissions, publish_finding};
use super::{certificates, queues, versions};

/// Applies separately to the inspection of each endpoint, to the further AMQP checks, and to the management API checks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How the relay uses the broker.
pub(super) struct Usage {
    /// Whether a relay at `http.listen` is delivering.
    pub(super) is_relay_ready: bool,
    pub(super) destinations: Destinations,
}

/// Checks the broker. A connection failure is returned as a finding.
pub(super) async fn check(config: &Config, usage: &Usage) -> Vec<Finding> {
    let settings = match build::publisher(config) {
        Ok(settings) => settings,
        Err(error) => {
            let what = format!("failed to {error}");
            return vec![Finding::broker(Code::Configuration, Level::Error, what, "")];
        }
    };
    let mut findings = Box::pin(check_endpoints(&settings, config, usage)).await;
    findings.extend(check_queues(config, &settings).await);
    // An exchange without any queue is reported only once.
    if findings.iter().all(|finding| finding.code != Some(Code::Unbound)) {
        let unbound = routing::unbound_routes(config, &usage.destinations, unrouted_level(config));
        findings.extend(timeout(CHECK_TIMEOUT, unbound).await.ok().flatten());
    }
    findings
}

/// The level at which a missing queue is reported.
fn unrouted_level(config: &Config) -> Level {
    if config.quarantine.unrouted.discards() { Level::Note } else { Level::Warning }
}

/// The maximum number of `[[route]]` exchanges to check. Each needs a connection within [`CHECK_TIMEOUT`].
const ROUTES_MAX: usize = 20;

/// Connects to every endpoint, and checks the first one that accepts the connection. The relay needs only one, so the
/// failures of the others are then warnings.
async fn check_endpoints(settings: &Settings, config: &Config, usage: &Usage) -> Vec<Finding> {
    let (mut usable, mut failures) = (None, Vec::new());
    for endpoint in &settings.endpoints {
        match timeout(CHECK_TIMEOUT, Box::pin(inspect_endpoint(endpoint, settings))).await {
            Ok(Ok(inspection)) => usable = usable.or(Some((endpoint, inspection))),
            Ok(Err(outage)) => failures.push(outage_finding(&outage, endpoint)),
            Err(_) => failures.push(silence_finding(endpoint)),
        }
    }
    let Some((endpoint, inspection)) = usable else { return failures };
    let mut findings: Vec<_> =
        failures.into_iter().map(|failure| Finding { level: Level::Warning, ..failure }).collect();
    if let Some(inspection) = inspection {
        let checks = check_broker(endpoint, &inspection, settings, config, usage, &mut findings);
        if timeout(CHECK_TIMEOUT, Box::pin(checks)).await.is_err() {
            findings.push(silence_finding(endpoint));
        }
    } else {
        let what = format!("frame_max of the broker is below {REQUIRED_FRAME_MAX}");
        let why = "the relay can still publish, but doctor cannot check the exchange";
        findings.push(Finding::broker(Code::SmallFrames, Level::Warning, what, why));
    }
    findings
}

/// Returns `None` if the relay can use the endpoint, but its frames are too small for an inspection.
async fn inspect_endpoint(endpoint: &Endpoint, settings: &Settings) -> Result<Option<Inspection>, Outage> {
    match Box::pin(inspect(endpoint, settings)).await {
        Err(outage) if outage.kind == OutageKind::Broken && has_small_frames(endpoint, settings).await => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn silence_finding(endpoint: &Endpoint) -> Finding {
    let (host, port) = endpoint.host_name();
    let why = format!("check rabbitmq.url, and the network path to port {port} of {host}");
    Finding::broker(Code::BrokerUnreachable, Level::Error, "the broker does not answer", why)
}

/// Runs all checks through an endpoint that has accepted a connection.
async fn check_broker(
    endpoint: &Endpoint,
    inspection: &Inspection,
    settings: &Settings,
    config: &Config,
    usage: &Usage,
    findings: &mut Vec<Finding>,
) {
    findings.extend(inspection_findings(inspection, endpoint, settings, &config.rabbitmq));
    let series = Box::pin(release_series(endpoint, settings)).await;
    findings.extend(series.ok().flatten().and_then(versions::rabbitmq));
    let routes = config.routes.iter().map(|route| &route.config.rabbitmq);
    let others: BTreeMap<_, _> = routes.map(|route| (route.fixed_exchange(), route)).collect();
    for rabbitmq in others.into_values().take(ROUTES_MAX) {
        findings.extend(check_route(endpoint, settings, rabbitmq).await);
    }
    let is_missing = matches!(inspection.exchange, ExchangeFound::Missing(_));
    if is_missing && settings.declare {
        findings.extend(check_creation(endpoint, settings).await);
    }
    if findings.iter().all(|finding| finding.level != Level::Error) {
        findings.extend(routing::check(endpoint, settings, &usage.destinations).await);
    }
    findings.extend(Box::pin(check_publisher(endpoint, settings, config, usage)).await);
    findings.extend(match Box::pin(postrider_rabbitmq::certificates(endpoint)).await {
        Ok(chains) => certificates::check(Side::Broker, &chains.server, &chains.client),
        Err(outage) => vec![outage_finding(&outage, endpoint)],
    });
}

/// Checks that the relay could declare the missing exchange, and then publish to it.
async fn check_creation(endpoint: &Endpoint, settings: &Settings) -> Vec<Finding> {
    match Box::pin(refused_creation(endpoint, settings)).await {
        Ok(None) => {
            let keys = BTreeSet::from([String::new()]);
            routing::check(endpoint, settings, &BTreeMap::from([(settings.exchange.clone(), keys)])).await
        }
        Ok(Some((code, reply))) => {
            let what = format!("failed to declare exchange {:?}: {reply}", settings.exchange);
            // A reserved name has this reply code too.
            vec![if code == 403 && reply.contains("refused for user") {
                let why = "it does not exist, and the user lacks the configure permission; the command below grants \
                    all permissions in the virtual host, but narrower patterns also work";
                Finding::broker(Code::ExchangeMissing, Level::Error, what, why).fix(permissions(endpoint))
            } else {
                Finding::broker(Code::StepFailed, Level::Error, what, "")
            }]
        }
        Err(outage) => vec![outage_finding(&outage, endpoint)],
    }
}

/// Starts the relay's publisher, which opens all of its channels, and checks the canary while it is connected. This
/// reveals the limits of the user and the virtual host. A ready relay has shown that it fits, and has used up its share.
async fn check_publisher(
    endpoint: &Endpoint,
    settings: &Settings,
    config: &Config,
    usage: &Usage,
) -> Vec<Finding> {
    let (mut publisher, mut findings) = (None, Vec::new());
    if !usage.is_relay_ready {
        // The exchange has been checked, and must not be created.
        let settings =
            Settings { endpoints: vec![endpoint.clone()], exchange: String::new(), ..settings.clone() };
        if let Event::State(State::Down(outage)) = publisher.insert(Publisher::start(settings)).next().await {
            let why = format!(
                "the publisher opens one connection with {} channels (rabbitmq.lanes), and running relays count towards a limit",
                config.rabbitmq.lanes
            );
            return vec![Finding::broker(Code::StepFailed, Level::Error, format!("failed to {outage}"), why)];
        }
    }
    if config.canary.every.is_some() {
        findings
            .extend(super::features::check_broker(endpoint, settings, config, permissions(endpoint)).await);
    }
    if let Some(publisher) = publisher {
        publisher.close(CLOSE_TIMEOUT).await;
    }
    findings
}

/// Checks the exchange of a `[[route]]`. The relay does not declare these.
async fn check_route(endpoint: &Endpoint, settings: &Settings, rabbitmq: &RabbitMq) -> Vec<Finding> {
    let name = rabbitmq.fixed_exchange();
    if name.is_empty() || name == settings.exchange {
        return Vec::new();
    }
    let rabbitmq = RabbitMq { declare: false, ..rabbitmq.clone() };
    let settings = Settings { exchange: name.to_owned(), declare: false, ..settings.clone() };
    match Box::pin(inspect(endpoint, &settings)).await {
        Ok(Inspection { exchange, write, .. }) => {
            let write = write.and_then(|write| publish_finding(&write, endpoint, &settings.exchange));
            exchange_finding(&exchange, endpoint, &rabbitmq).into_iter().chain(write).collect()
        }
        Err(outage) => vec![outage_finding(&outage, endpoint)],
    }
}

/// The smallest `frame_max`, in bytes, that the AMQP client of `doctor` supports.
const REQUIRED_FRAME_MAX: usize = 8192;

/// Whether the relay's publisher can connect but negotiates less than [`REQUIRED_FRAME_MAX`].
async fn has_small_frames(endpoint: &Endpoint, settings: &Settings) -> bool {
    Box::pin(agreed_frame_max(endpoint, settings)).await.is_ok_and(|frame_max| frame_max < REQUIRED_FRAME_MAX)
}

/// Converts the inspection of one endpoint to findings.
fn inspection_findings(
    inspection: &Inspection,
    endpoint: &Endpoint,
    settings: &Settings,
    rabbitmq: &RabbitMq,
) -> Vec<Finding> {
    let Inspection { exchange, write, channel_max } = inspection;
    let mut findings = Vec::new();
    findings.extend(exchange_finding(exchange, endpoint, rabbitmq));
    // If the exchange name is a template, the default exchange was probed instead. Only an alarm is
    // meaningful then.
    let known = rabbitmq.exchange.constant().is_some();
    let write = write.as_ref().filter(|write| known || matches!(write, WriteFound::Blocked(_)));
    findings.extend(write.and_then(|write| publish_finding(write, endpoint, &settings.exchange)));
    if usize::from(*channel_max) < rabbitmq.lanes {
        let what = format!("the broker allows {channel_max} channels per connection");
        let why = format!("rabbitmq.lanes is {}, but each lane needs a channel", rabbitmq.lanes);
        let cure = format!("set rabbitmq.lanes = {channel_max}");
        findings.push(Finding::broker(Code::FewChannels, Level::Warning, what, why).fix(cure));
    }
    if findings.is_empty() {
        let what = match rabbitmq.exchange.constant() {
            Some(exchange) => format!("RabbitMQ accepts publishes to the exchange {exchange:?}"),
            None => "RabbitMQ accepts the login".to_owned(),
        };
        findings.push(Finding::passed(Side::Broker, what));
    }
    findings
}

fn exchange_finding(found: &ExchangeFound, endpoint: &Endpoint, rabbitmq: &RabbitMq) -> Option<Finding> {
    let (exchange, exchange_type) = (rabbitmq.fixed_exchange(), &rabbitmq.exchange_type);
    match found {
        ExchangeFound::There => None,
        ExchangeFound::Missing(reply) if rabbitmq.declare => {
            let what = format!("failed to find exchange {exchange:?}: {reply}");
            let why = format!("`postrider run` will declare it as a durable {exchange_type} exchange");
            Some(Finding::broker(Code::ExchangeMissing, Level::Note, what, why))
        }
        ExchangeFound::Missing(reply) => {
            let what = format!("failed to find exchange {exchange:?}: {reply}");
            let why = "the relay does not declare it, because rabbitmq.declare is false or it belongs to a \
                 [[route]]; its events cannot be delivered until it exists";
            let definition = definitions::exchange(endpoint.vhost(), exchange, exchange_type);
            let declare = definitions::import(&serde_json::json!({"exchanges": [definition]}));
            Some(Finding::broker(Code::ExchangeMissing, Level::Error, what, why).fix(declare))
        }
        ExchangeFound::Different(reply) => {
            let what = format!("failed to declare exchange {exchange:?} as durable {exchange_type}: {reply}");
            let why = "the exchange already exists with different properties";
            let cure = match current_type(reply) {
                Some(current) => format!("set rabbitmq.exchange_type = {current:?}"),
                None => "set rabbitmq.declare = false".to_owned(),
            };
            Some(Finding::broker(Code::ExchangeDifferent, Level::Error, what, why).fix(cure))
        }
        ExchangeFound::Refused(reply) => {
            let what = format!("failed to declare exchange {exchange:?}: {reply}");
            let why = "the exchange exists, but the user lacks the configure permission that rabbitmq.declare \
                 needs";
            let cure = "set rabbitmq.declare = false";
            Some(Finding::broker(Code::ExchangeDeclare, Level::Error, what, why).fix(cure))
        }
    }
}

/// Converts a connection failure to a finding.
fn outage_finding(outage: &Outage, endpoint: &Endpoint) -> Finding {
    let failed = format!("failed to {outage}");
    let error = |code, why| Finding::broker(code, Level::Error, failed, why);
    match outage.kind {
        // The same reply code announces a limit on connections or channels.
        OutageKind::Vhost
            if outage.reason.contains(" is reached") || outage.reason.contains(" has reached ") =>
        {
            error(Code::StepFailed, "")
        }
        OutageKind::Vhost => {
            let finding = error(Code::Vhost, "the virtual host is in the path of the URL");
            // Otherwise the virtual host exists and the user has no permissions in it.
            let missing = outage.reason.contains("not found");
            let add = command("rabbitmqctl add_vhost").argument(endpoint.vhost()).to_string();
            finding.fixes(missing.then_some(add)).fix(permissions(endpoint))
        }
        OutageKind::Login => {
            let why = "user or password is wrong, or the user may not connect from here; the broker's log says which";
            error(Code::BrokerLogin, why)
        }
        OutageKind::Tls => error(
            Code::BrokerTls,
            "if the scheme and the port are right, check cacertfile, certfile and keyfile in the URL",
        ),
        OutageKind::Unreachable => error(
            Code::BrokerUnreachable,
            "check that the broker is running, and the URL's host, port and scheme",
        ),
        OutageKind::Broken => {
            error(Code::BrokerUnreachable, "if the URL is right, see the broker's log for the cause")
        }
        OutageKind::Exchange | OutageKind::Silent | OutageKind::Closed => error(Code::BrokerUnreachable, ""),
    }
}

/// Runs the checks that need the management API. A failed request is returned as a finding.
async fn check_queues(config: &Config, settings: &Settings) -> Vec<Finding> {
    let Some(endpoint) = settings.endpoints.first().filter(|_| !settings.exchange.is_empty()) else {
        return Vec::new();
    };
    let Some(url) = &config.rabbitmq.management_url else {
        let what = "rabbitmq.management_url is not set";
        let why = "bindings and queue settings can only be checked through the management API";
        return vec![Finding::broker(Code::QueuesNotChecked, Level::Note, what, why)];
    };
    let login = endpoint.password().map_err(|error| format!("read the password {error}"));
    let management = match login.and_then(|password| Ok((Management::parse(url.expose())?, password))) {
        Ok((management, password)) => management.or_login(endpoint.login(), &password),
        Err(error) => {
            let what = "rabbitmq.management_url cannot be read";
            return vec![Finding::broker(Code::Configuration, Level::Warning, what, error)];
        }
    };
    let result = queues::check(&management, endpoint.vhost(), &settings.exchange, unrouted_level(config));
    let result = timeout(CHECK_TIMEOUT, result).await;
    match result.unwrap_or_else(|_| Err(anyhow::anyhow!("get a response from {management} in time"))) {
        Ok(findings) if findings.iter().all(|finding| finding.level == Level::Note) => {
            let what = "no queue behind the exchange drops messages (dead-letter queues were not checked)";
            std::iter::once(Finding::passed(Side::Broker, what)).chain(findings).collect()
        }
        Ok(findings) => findings,
        Err(error) => {
            let what = format!("failed to {error:#}");
            let why = "the queues were not checked; this needs the rabbitmq_management plugin and a user with \
                 the policymaker tag (set_user_tags replaces existing tags) and at least empty permissions \
                 in the virtual host: rabbitmqctl set_permissions -p VHOST USER '^$' '^$' '^$'";
            let tag = command("rabbitmqctl set_user_tags")
                .argument(management.user())
                .quotes(Quotes::IfNeeded)
                .argument("policymaker")
                .to_string();
            let fix = error.is::<Unauthorized>().then_some(tag);
            vec![Finding::broker(Code::Management, Level::Warning, what, why).fixes(fix)]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_config::Sources;

    #[test]
    fn missing_exchange_is_an_error_unless_the_relay_declares_it() {
        let missing = ExchangeFound::Missing("404 NOT_FOUND".to_owned());
        let endpoint = Endpoint::parse("amqp://localhost").expect("a URL");
        for (declare, level, fixes) in [("true", Level::Note, 0), ("false", Level::Error, 1)] {
            let set = vec![format!("rabbitmq.declare={declare}"), "rabbitmq.exchange=x".to_owned()];
            let config = Sources { set, ..Sources::default() }.load().expect("load").config;
            let found = exchange_finding(&missing, &endpoint, &config.rabbitmq).expect("a finding");
            assert_eq!((found.level, found.cure.len()), (level, fixes));
            assert_eq!(found.what, "failed to find exchange \"x\": 404 NOT_FOUND");
        }
    }

    #[test]
    fn publishing_problems_are_errors_with_a_fix() {
        let endpoint = Endpoint::parse("amqp://user@localhost/shop").expect("a URL");
        let config = Sources::default().load().expect("load").config;
        let different = "inequivalent arg 'type' for exchange 'x' in vhost 'shop': received 'topic' but current \
                         is 'direct'";
        let different = ExchangeFound::Different(different.to_owned());
        let refused = WriteFound::Refused("write access to exchange 'x' in vhost 'shop' refused".to_owned());
        let reason = "log in: 530 NOT_ALLOWED - vhost shop not found".to_owned();
        let missing = Outage { kind: OutageKind::Vhost, reason };
        let allow = "rabbitmqctl set_permissions --vhost 'shop' 'user' '.*' '.*' '.*'";
        for (found, fixes) in [
            (
                exchange_finding(&different, &endpoint, &config.rabbitmq),
                &["set rabbitmq.exchange_type = \"direct\""][..],
            ),
            (publish_finding(&refused, &endpoint, "x"), &[allow]),
            (Some(outage_finding(&missing, &endpoint)), &["rabbitmqctl add_vhost 'shop'", allow]),
        ] {
            let found = found.expect("a finding");
            assert_eq!(found.level, Level::Error, "{}", found.what);
            assert_eq!(found.cure, fixes);
        }
    }
}

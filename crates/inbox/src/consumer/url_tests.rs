//! Checks the URLs of `tests/urls.json`, without connecting.

use std::sync::Mutex;

use lapin::uri::{AMQPScheme, AMQPUri};
use postrider_credentials::libpq::Settings;
use serde_json::{Value, json};
use tokio_postgres::config::Host;

use super::broker::url::{normalize, split};
use super::database::connect::client_config;

/// Returns the result of `action` and what it has logged.
fn with_log<T>(action: impl FnOnce() -> T) -> (T, String) {
    let (mut reader, writer) = std::io::pipe().unwrap();
    // With only one subscriber, tracing would let another test's thread disable the call sites that it reaches first.
    let _other = tracing::Dispatch::new(tracing_subscriber::registry());
    let subscriber = tracing_subscriber::fmt().with_writer(Mutex::new(writer)).finish();
    let result = tracing::subscriber::with_default(subscriber, action);
    (result, std::io::read_to_string(&mut reader).unwrap())
}

/// Parses each URL of a kind, checks the refusals, and returns the other cases with their results.
fn accepted<T>(kind: &str, parse: impl Fn(&str) -> Result<T, String>) -> Vec<(Value, T)> {
    let table: Value = serde_json::from_str(include_str!("../../tests/urls.json")).unwrap();
    let is_ours = |case: &&Value| case["libraries"].as_array().unwrap().contains(&json!("rust"));
    let tolerated = table["tolerated"][kind].as_array().unwrap().iter().filter(is_ours);
    let mut accepted = Vec::new();
    for case in table[kind].as_array().unwrap().iter().chain(tolerated) {
        let (parsed, log) = with_log(|| parse(case["url"].as_str().unwrap()));
        assert!(
            log.contains(case["warns"].as_str().unwrap_or_default()) && !log.contains("s3cret"),
            "{case}: {log}"
        );
        match parsed {
            Ok(parsed) => {
                assert!(case["refused"].is_null(), "{case}");
                accepted.push((case.clone(), parsed));
            }
            Err(error) => {
                let reason = case["refused"].as_str().or(case["may_refuse"].as_str());
                assert!(reason.is_some_and(|it| error.to_lowercase().contains(it)), "{case}: {error}");
                assert!(!error.contains("s3cret"), "{error}");
            }
        }
    }
    accepted
}

#[test]
fn database_urls_have_the_common_meaning() {
    for (case, settings) in
        accepted("postgres", |url| Settings::parse_isolated(url).map_err(|error| error.to_string()))
    {
        let configs: Vec<_> = settings.hosts.iter().map(|host| client_config(&settings, host)).collect();
        let hosts = configs.iter().map(|config| match &config.get_hosts()[0] {
            Host::Tcp(name) => json!([name, config.get_ports()[0]]),
            Host::Unix(folder) => json!([folder, config.get_ports()[0]]),
        });
        let actual = json!({
            "hosts": hosts.collect::<Vec<_>>(),
            "user": configs[0].get_user(),
            "password": configs[0].get_password().map(String::from_utf8_lossy),
            "database": configs[0].get_dbname(),
        });
        for (name, value) in actual.as_object().unwrap() {
            assert!(case[name].is_null() || case[name] == *value, "{case}: {name} is {value}");
        }
        for (name, value) in case["options"].as_object().into_iter().flatten() {
            assert_eq!(settings.get(name), value.as_str(), "{case}");
        }
    }
}

#[test]
fn broker_urls_have_the_common_meaning() {
    let parse = |list: &str| split(list).iter().map(|url| normalize(url)?.as_str().parse()).collect();
    for (case, uris) in accepted::<Vec<AMQPUri>>("amqp", parse) {
        let brokers = case["brokers"].as_array().unwrap();
        assert_eq!(uris.len(), brokers.len(), "{case}");
        for (uri, expected) in uris.iter().zip(brokers) {
            let actual = json!({
                "host": uri.authority.host,
                "port": uri.authority.port,
                "user": uri.authority.userinfo.username,
                "password": uri.authority.userinfo.password,
                "vhost": uri.vhost,
                "tls": uri.scheme == AMQPScheme::AMQPS,
                "heartbeat": uri.query.heartbeat,
                "auth_mechanism": uri.query.auth_mechanism.map(|it| it.name().to_lowercase()),
            });
            for (name, value) in expected.as_object().unwrap() {
                assert_eq!(actual[name], *value, "{case}");
            }
        }
    }
}

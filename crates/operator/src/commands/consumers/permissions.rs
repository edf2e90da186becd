//! The users and permissions in RabbitMQ that the relay and the consumers need.
//!
//! They are set through the management API if `rabbitmq.management_url` has an administrator's login, and printed otherwise.
//! A user's permissions are only ever extended, because it may also serve another relay or program.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use postrider_config::{Config, ConfigError, Consumer, build};
use postrider_lookup::http_client::management::Management;
use postrider_rabbitmq::{Endpoint, Settings};
use postrider_relay::ShellCommand;
use postrider_terminal::{notice, print};
use serde_json::{Value, json};

const KINDS: [&str; 3] = ["configure", "write", "read"];

/// For each of [`KINDS`], the patterns of the names that a user needs.
type Needs = [Vec<String>; 3];

/// Sets or prints the permissions, and returns the settings with which queues can be declared.
pub(super) async fn apply(config: &Config, dry_run: bool) -> anyhow::Result<Settings> {
    let mut settings = build::publisher(config)?;
    "postrider consumers".clone_into(&mut settings.connection_name);
    let relay = settings.endpoints[0].clone();
    let needs = needs(config, relay.login());
    let Some(api) = administrator(config).await? else {
        print("permissions to give in RabbitMQ, unless the users have wider ones\n")?;
        for (user, needs) in &needs {
            let patterns = needs.each_ref().map(|needed| extend("", needed));
            print(&format!("  {}\n", command(relay.vhost(), user, &patterns)))?;
        }
        return Ok(settings);
    };
    print("permissions in RabbitMQ\n")?;
    if api.get::<Value>(&["vhosts", relay.vhost()]).await?.is_none() {
        if dry_run {
            bail!(
                "check the queues: the virtual host {:?} does not exist yet; without --dry-run, it is created",
                relay.vhost()
            );
        }
        // Its creator gets all permissions on it.
        api.put(&["vhosts", relay.vhost()], &json!({})).await?;
        print(&format!("  virtual host {:?}: created\n", relay.vhost()))?;
    }
    for (user, needs) in &needs {
        let result = permit(&api, &relay, user, needs, dry_run).await;
        result.with_context(|| format!("set the permissions of the RabbitMQ user {user:?}"))?;
    }
    Ok(with_login(settings, Some(&api)))
}

/// The settings with which queues can be declared.
pub(super) async fn settings(config: &Config) -> anyhow::Result<Settings> {
    let mut settings = build::publisher(config)?;
    "postrider consumers".clone_into(&mut settings.connection_name);
    Ok(with_login(settings, administrator(config).await?.as_ref()))
}

fn with_login(mut settings: Settings, api: Option<&Management>) -> Settings {
    if let Some((user, password)) = api.and_then(Management::login) {
        settings.endpoints = settings.endpoints.into_iter().map(|it| it.for_user(user, password)).collect();
    }
    settings
}

/// The management API, if its URL has the login of an administrator.
async fn administrator(config: &Config) -> anyhow::Result<Option<Management>> {
    let Some(url) = &config.rabbitmq.management_url else { return Ok(None) };
    let api = Management::parse(url.expose())
        .map_err(|error| ConfigError(format!("read rabbitmq.management_url: {error}")))?;
    if api.login().is_none() {
        return Ok(None);
    }
    let me = api.get::<Value>(&["whoami"]).await?.unwrap_or_default();
    Ok(me["tags"].as_array().is_some_and(|tags| tags.contains(&json!("administrator"))).then_some(api))
}

async fn permit(
    api: &Management,
    relay: &Endpoint,
    user: &str,
    needs: &Needs,
    dry_run: bool,
) -> anyhow::Result<()> {
    let vhost = relay.vhost();
    if api.get::<Value>(&["users", user]).await?.is_none() {
        if user != relay.login() || !relay.has_password() {
            bail!(
                "it does not exist; run {}, and repeat this command",
                ShellCommand::new("rabbitmqctl add_user").argument(user)
            );
        }
        if !dry_run {
            api.put(&["users", user], &json!({"password": relay.password()?, "tags": ""})).await?;
        }
        print(&format!("  user {user:?}: {}\n", if dry_run { "would create" } else { "created" }))?;
    }
    let before = api.get::<Value>(&["permissions", vhost, user]).await?.unwrap_or_default();
    let patterns: [String; 3] =
        std::array::from_fn(|at| extend(before[KINDS[at]].as_str().unwrap_or_default(), &needs[at]));
    if !dry_run {
        let [configure, write, read] = &patterns;
        api.put(
            &["permissions", vhost, user],
            &json!({"configure": configure, "write": write, "read": read}),
        )
        .await?;
    }
    print(&format!("  {}\n", command(vhost, user, &patterns)))
}

fn command(vhost: &str, user: &str, patterns: &[String; 3]) -> ShellCommand {
    let command = ShellCommand::new("rabbitmqctl set_permissions").option("-p", vhost).argument(user);
    patterns.iter().fold(command, |command, pattern| command.argument(pattern))
}

/// What each user needs. Commands log in as the relay does, so its user also replays to the queues and reads their parking queues.
fn needs(config: &Config, relay_user: &str) -> BTreeMap<String, Needs> {
    let mut users = BTreeMap::<String, Needs>::new();
    let [configure, write, read] = users.entry(relay_user.to_owned()).or_default();
    for exchange in config.exchanges() {
        match exchange {
            Some("") => {}
            Some(name) => {
                write.push(exactly(name));
                configure.extend(config.rabbitmq.declare.then(|| exactly(name)));
            }
            None => notice(&format!(
                "an exchange depends on the event, so give the user {relay_user:?} the write permission on each that can occur"
            )),
        }
    }
    write.push(exactly("amq.default"));
    if config.canary.every.is_some() {
        let queue = exactly(&format!("postrider.canary.{}", config.postgres.slot));
        configure.push(queue.clone());
        read.push(queue);
    }
    let queues = |consumer: &Consumer, suffix: &str| {
        let number = if consumer.partitions.is_some() { r"\.\d+" } else { "" };
        format!("^{}{number}{suffix}$", escape(&consumer.queue))
    };
    for consumer in &config.consumers {
        // Counting a queue's messages takes a passive declaration, for which RabbitMQ requires some permission on the name since
        // 4.2.7 and 4.3.1. This one gives no access to the messages. The commands look for the queue and then for its partitions.
        let hash_exchange = if consumer.partitions.is_some() { r"|\.partitions" } else { "" };
        write.push(format!(r"^{}(\.\d+{hash_exchange})?$", escape(&consumer.queue)));
        read.push(queues(consumer, r"\.parked"));
    }
    for consumer in &config.consumers {
        if let Some(user) = &consumer.rabbitmq_user {
            let [_, _, read] = users.entry(user.clone()).or_default();
            read.push(queues(consumer, ""));
        }
    }
    users
}

fn exactly(name: &str) -> String {
    format!("^{}$", escape(name))
}

fn escape(name: &str) -> String {
    let is_plain = |c: char| !c.is_ascii_punctuation() || c == '_' || c == '-';
    name.chars().flat_map(|c| (!is_plain(c)).then_some('\\').into_iter().chain([c])).collect()
}

/// Adds to a regular expression those of the alternatives that it lacks.
fn extend(pattern: &str, needed: &[String]) -> String {
    if pattern == ".*" {
        return pattern.to_owned();
    }
    let mut result = if pattern == "^$" { String::new() } else { pattern.to_owned() };
    for alternative in needed {
        if result.is_empty() {
            result.clone_from(alternative);
        } else if !format!("|{result}|").contains(&format!("|{alternative}|")) {
            result = format!("{result}|{alternative}");
        }
    }
    if result.is_empty() { "^$".to_owned() } else { result }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_extended_once_and_never_narrowed() {
        let needed = [exactly("a.b"), exactly("c|d")];
        assert_eq!(extend("", &needed), r"^a\.b$|^c\|d$");
        assert_eq!(extend("^$", &[]), "^$");
        assert_eq!(extend(".*", &needed), ".*");
        let extended = extend("^(x|y)", &needed);
        assert_eq!(extended, r"^(x|y)|^a\.b$|^c\|d$");
        assert_eq!(extend(&extended, &needed), extended);
    }
}

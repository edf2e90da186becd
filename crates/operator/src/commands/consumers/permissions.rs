//! The users and permissions in RabbitMQ that the relay, the consumers and their operators need.
//!
//! They are examined and set through the management API if `rabbitmq.management_url` has an administrator's login. Otherwise
//! they are left to an administrator. Permissions are only ever extended, because a user may also serve another program.

mod needs;
mod patterns;

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use postrider_config::{Config, ConfigError, build};
use postrider_lookup::http_client::management::Management;
use postrider_rabbitmq::{Endpoint, Settings};
use postrider_relay::ShellCommand;
use postrider_terminal::{notice, print};
use serde_json::{Value, json};

use self::needs::{KINDS, Needs, Users};
use self::patterns::extend;
use super::arguments::ApplyArgs;
use super::step::{Step, describe};

/// The longest expression that RabbitMQ accepts since 4.2.8 and 4.3.2.
const PATTERN_BYTES_MAX: usize = 1024;

/// What is missing in RabbitMQ.
pub(super) struct Found {
    pub(super) steps: Vec<Step>,
    /// `None` without an administrator's login.
    pub(super) vhost_exists: Option<bool>,
    /// The settings with which queues are declared.
    pub(super) broker: Settings,
    api: Option<Management>,
    needs: BTreeMap<String, Needs>,
}

/// Lists what is missing, without changing anything.
pub(super) async fn find(config: &Config, args: &ApplyArgs) -> anyhow::Result<Found> {
    let (relay, api) = (relay(config)?, administrator(config).await?);
    if relay.known_login().is_none() {
        notice(
            "the relay gets no permissions in RabbitMQ, because rabbitmq.url does not name the user of its certificate",
        );
    } else if config.exchanges().any(|name| name.is_none()) {
        notice(&format!(
            "an exchange depends on the event, so give the user {:?} the write permission on each that can occur",
            relay.login()
        ));
    }
    let declarer = api.as_ref().map(Management::user).or(relay.known_login());
    let users = Users { relay: relay.known_login(), operators: &args.operator, declarer };
    let (needs, vhost) = (needs::by_user(config, &users), relay.vhost());
    let add_vhost = ShellCommand::new("rabbitmqctl add_vhost").argument(vhost).to_string();
    let (mut steps, mut vhost_exists) = (Vec::new(), None);
    if let Some(api) = &api {
        let exists = api.get::<Value>(&["vhosts", vhost]).await?.is_some();
        vhost_exists = Some(exists);
        steps.extend((!exists).then(|| step(add_vhost, true)));
        // The creator of a virtual host gets all permissions on it.
        for (user, needs) in needs.iter().filter(|(user, _)| exists || *user != api.user()) {
            steps.extend(examine(api, &relay, user, needs).await?.steps(vhost, user));
        }
    } else {
        steps.push(step(add_vhost, false));
        steps.extend(needs.iter().map(|(user, needs)| step(needs.adding_command(vhost, user), false)));
    }
    Ok(Found { steps, vhost_exists, broker: with_login(config, api.as_ref())?, api, needs })
}

/// Provides and prints what it may, and returns the rest. It reads each user's permissions again just before it replaces them.
pub(super) async fn carry_out(config: &Config, found: &Found) -> anyhow::Result<Vec<Step>> {
    let Some(api) = &found.api else { return Ok(found.steps.clone()) };
    let (relay, mut done, mut rest) = (relay(config)?, Vec::new(), Vec::new());
    if found.vhost_exists == Some(false) {
        api.put(&["vhosts", relay.vhost()], &json!({})).await?;
        done.extend(found.steps.first().cloned());
    }
    for (user, needs) in &found.needs {
        let change = examine(api, &relay, user, needs).await?;
        if let Change::Set { adds_user, patterns } = &change {
            let result = async {
                set(api, &relay, user, *adds_user, patterns).await?;
                let is_kept = matches!(examine(api, &relay, user, needs).await?, Change::None);
                ensure!(is_kept, "another program has replaced them meanwhile; repeat this command");
                Ok(())
            };
            result.await.with_context(|| format!("set the permissions of the RabbitMQ user {user:?}"))?;
            done.extend(change.steps(relay.vhost(), user));
        } else {
            rest.extend(change.steps(relay.vhost(), user));
        }
    }
    print(&describe(&done))?;
    Ok(rest)
}

/// The settings with which queues can be declared.
pub(super) async fn settings(config: &Config) -> anyhow::Result<Settings> {
    Ok(with_login(config, administrator(config).await?.as_ref())?)
}

fn relay(config: &Config) -> Result<Endpoint, ConfigError> {
    Ok(build::publisher(config)?.endpoints.swap_remove(0))
}

fn with_login(config: &Config, api: Option<&Management>) -> Result<Settings, ConfigError> {
    let mut settings = build::publisher(config)?;
    "postrider consumers".clone_into(&mut settings.connection_name);
    if let Some((user, password)) = api.and_then(Management::login) {
        settings.endpoints = settings.endpoints.into_iter().map(|it| it.for_user(user, password)).collect();
    }
    Ok(settings)
}

/// The management API, if its URL has the login of an administrator.
async fn administrator(config: &Config) -> anyhow::Result<Option<Management>> {
    let Some(url) = &config.rabbitmq.management_url else { return Ok(None) };
    let api = Management::parse(url.expose())
        .map_err(|error| ConfigError(format!("read rabbitmq.management_url: {error}")))?;
    if api.login().is_none() {
        return Ok(None);
    }
    let Some(me) = api.get::<Value>(&["whoami"]).await? else {
        bail!("find the management API at {api}: it answers 404; check the path in rabbitmq.management_url");
    };
    Ok(me["tags"].as_array().is_some_and(|tags| tags.contains(&json!("administrator"))).then_some(api))
}

/// What one user lacks.
enum Change {
    None,
    Set {
        adds_user: bool,
        patterns: [String; 3],
    },
    /// The internal database lacks the user, but LDAP or OAuth may know it. A copy would keep its password valid for ever.
    Foreign([String; 3]),
}

async fn examine(api: &Management, relay: &Endpoint, user: &str, needs: &Needs) -> anyhow::Result<Change> {
    let exists = api.get::<Value>(&["users", user]).await?.is_some();
    if !exists && !needs.is_required {
        return Ok(Change::None);
    }
    let present = api.get::<Value>(&["permissions", relay.vhost(), user]).await?.unwrap_or_default();
    let present = KINDS.map(|kind| extend(present[kind].as_str().unwrap_or_default(), &[]));
    let patterns = std::array::from_fn(|at| extend(&present[at], &needs.names[at]));
    if exists {
        return Ok(if patterns == present {
            Change::None
        } else {
            Change::Set { adds_user: false, patterns }
        });
    }
    if has_other_backend(&api.get(&["nodes"]).await?.unwrap_or_default()) {
        return Ok(Change::Foreign(patterns));
    }
    ensure!(
        user == relay.login() && relay.has_password() && !relay.is_certificate_login(),
        "find the RabbitMQ user {user:?}: it does not exist; run {}, and repeat this command",
        add_user(user)
    );
    Ok(Change::Set { adds_user: true, patterns })
}

/// Whether one of the nodes has a plugin that authenticates users.
fn has_other_backend(nodes: &Value) -> bool {
    let plugins =
        nodes.as_array().into_iter().flatten().filter_map(|node| node["enabled_plugins"].as_array());
    plugins.flatten().filter_map(Value::as_str).any(|name| name.starts_with("rabbitmq_auth_backend_"))
}

async fn set(
    api: &Management,
    relay: &Endpoint,
    user: &str,
    adds_user: bool,
    patterns: &[String; 3],
) -> anyhow::Result<()> {
    if adds_user {
        api.put(&["users", user], &json!({"password": relay.password()?, "tags": ""})).await?;
    }
    let [configure, write, read] = patterns;
    let permissions = json!({"configure": configure, "write": write, "read": read});
    match api.put(&["permissions", relay.vhost(), user], &permissions).await {
        Err(error) if patterns.iter().any(|pattern| pattern.len() > PATTERN_BYTES_MAX) => bail!(
            "{error:#}; RabbitMQ may limit an expression to {PATTERN_BYTES_MAX} bytes, so remove the names that are no longer used \
             from this command, or replace several with a common prefix, and run it: {}",
            set_permissions(relay.vhost(), user, patterns)
        ),
        result => result,
    }
}

impl Change {
    fn steps(&self, vhost: &str, user: &str) -> Vec<Step> {
        let (adds_user, patterns, is_ours) = match self {
            Self::None => return Vec::new(),
            Self::Set { adds_user, patterns } => (*adds_user, patterns, true),
            Self::Foreign(patterns) => (true, patterns, false),
        };
        let commands =
            adds_user.then(|| add_user(user)).into_iter().chain([set_permissions(vhost, user, patterns)]);
        commands.map(|command| step(command.to_string(), is_ours)).collect()
    }
}

/// We leave a step to an administrator only if we cannot tell whether it is needed.
fn step(command: String, is_ours: bool) -> Step {
    let left_to = (!is_ours).then(|| "an administrator".to_owned());
    Step { place: "RabbitMQ".to_owned(), command, left_to, is_certain: is_ours }
}

fn add_user(user: &str) -> ShellCommand {
    ShellCommand::new("rabbitmqctl add_user").argument(user)
}

fn set_permissions(vhost: &str, user: &str, patterns: &[String; 3]) -> ShellCommand {
    let command = ShellCommand::new("rabbitmqctl set_permissions").option("-p", vhost).argument(user);
    patterns.iter().fold(command, |command, pattern| command.argument(pattern))
}

#[cfg(test)]
mod tests;

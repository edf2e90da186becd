//! Parses `[[route]]` sections, which publish additional messages for the same events.
//!
//! A route does not inherit the top-level message settings or routing key: keys it omits take the value of
//! its preset, or the default. It shares all other settings, and inherits the exchange unless it or its
//! preset sets one.

use std::fmt::Write as _;

use toml::Value;
use toml::de::DeValue;

use crate::origin::{Origin, Values};
use crate::{Config, ConfigError, ExtraRoute, check, document, recorded};

/// The keys that a route can set in addition to those of `[message]`.
const RABBITMQ_KEYS: [&str; 2] = [EXCHANGE, "rabbitmq.routing_key"];
const EXCHANGE: &str = "rabbitmq.exchange";

/// A `[[route]]` section as written in the file.
#[derive(Debug)]
pub(crate) struct RouteSection {
    /// The location of the section header.
    origin: Origin,
    events: Vec<String>,
    /// Matching events skip the default route and all later routes.
    instead: bool,
    values: Values,
}

/// Parses the section that starts at `at`. `origin` maps a byte offset to its line.
pub(crate) fn read(
    table: &DeValue<'_>,
    at: &Origin,
    origin: &dyn Fn(usize) -> Origin,
) -> Result<RouteSection, ConfigError> {
    let problem = |what: &str| ConfigError(format!("read the route from {at}: {what}"));
    let DeValue::Table(table) = table else { return Err(problem("expected [[route]], and keys below it")) };
    let mut parsed =
        RouteSection { origin: at.clone(), events: Vec::new(), instead: false, values: Values::new() };
    for (name, value) in table {
        match (&**name.get_ref(), value.get_ref()) {
            ("events", DeValue::Array(items)) => {
                let text = |item: &DeValue<'_>| item.as_str().map(str::to_owned);
                let events = items.iter().map(|item| text(item.get_ref())).collect::<Option<_>>();
                parsed.events = events.ok_or_else(|| problem("events: expected strings"))?;
            }
            ("events", DeValue::String(text)) => parsed.events = vec![text.to_string()],
            ("instead", DeValue::Boolean(value)) => parsed.instead = *value,
            (section @ ("message" | "rabbitmq"), DeValue::Table(keys)) => {
                document::read_section(section, keys, origin, &mut parsed.values)?;
            }
            (other, _) => {
                return Err(problem(&format!(
                    "{other}: expected events (strings), instead (true or false), message.… or rabbitmq.…"
                )));
            }
        }
    }
    // Patterns are matched against `AGGREGATE_TYPE.EVENT_TYPE`, which always contains a dot.
    if let Some(pattern) = parsed.events.iter().find(|pattern| !pattern.contains(['.', '*'])) {
        return Err(problem(&format!(
            "events: {pattern:?} can never match; write \"{pattern}.*\" to select all events of an aggregate \
             type"
        )));
    }
    if let Some(path) = parsed.values.keys().find(|path| !is_route_key(path)) {
        return Err(problem(&format!(
            "{path} cannot be set per route; a route accepts the message keys, {}",
            RABBITMQ_KEYS.join(" and ")
        )));
    }
    Ok(parsed)
}

pub(crate) fn is_route_key(path: &str) -> bool {
    path.starts_with("message.") || RABBITMQ_KEYS.contains(&path)
}

impl RouteSection {
    /// Combines the section with the top-level values and validates the result.
    pub(super) fn to_config(&self, top_level: &Values) -> Result<ExtraRoute, ConfigError> {
        let mut values = document::defaults();
        let shared = top_level.iter().filter(|(path, _)| !is_route_key(path));
        let own = self.values.iter();
        values.extend(shared.chain(own).map(|(path, value)| (path.clone(), value.clone())));
        document::apply_presets(&mut values);
        // Inherit the user's exchange, because the default one might not exist.
        if let Some(exchange) =
            top_level.get(EXCHANGE).filter(|(_, origin)| !matches!(origin, Origin::Preset { .. }))
            && values[EXCHANGE].1 == Origin::Default
        {
            values.insert(EXCHANGE.to_owned(), exchange.clone());
        }
        let config = document::to_config(&values);
        check::check(&config, &values)
            .map_err(|problem| ConfigError(format!("{problem} (in the route of {})", self.origin)))?;
        Ok(ExtraRoute { events: self.events.clone(), instead: self.instead, config })
    }

    /// Appends the section to the output of `postrider config`.
    pub(super) fn print(&self, text: &mut String) {
        let events: Value = self.events.clone().into();
        write!(text, "\n[[route]]  # {}\nevents = {events}\ninstead = {}\n", self.origin, self.instead)
            .expect("writing to a String cannot fail");
        for (path, (value, origin)) in &self.values {
            writeln!(text, "{path} = {value}  # {origin}").expect("writing to a String cannot fail");
        }
    }
}

/// Adds the `[[route]]` sections to the recorded settings, under keys such as `route.1.message.format`.
pub(crate) fn record(config: &mut Config) {
    for (number, section) in (1..).zip(&config.routes) {
        let own = section.config.recorded.clone().into_iter().filter(|(key, _)| is_route_key(key));
        let events = ("events".to_owned(), recorded::text("events", &section.events.clone().into()));
        let instead = section.instead.then(|| ("instead".to_owned(), "true".to_owned()));
        let all = own.chain([events]).chain(instead);
        config.recorded.extend(all.map(|(key, value)| (format!("route.{number}.{key}"), value)));
    }
}

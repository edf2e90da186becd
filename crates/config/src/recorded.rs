//! The settings that decide what is sent or deleted, in the form in which the database records them, and their comparison.
//!
//! Other releases read that form, so it must not change. It omits the settings that have their default, so a new setting matters
//! to an earlier release only where it is used. A release that renames a key or changes its default must translate it here.

use std::collections::BTreeSet;

use postrider_postgres::TableName;
use postrider_postgres::preflight::tables::settings::{Recorded, Settings};
use postrider_relay::Role;
use toml::Value;

use crate::Config;
use crate::origin::Values;
use crate::outbox::unquote;

/// What a setting decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Which rows are events, and how they are identified and marked.
    Rows,
    /// The content and the route of a message.
    Messages,
    /// Whether a message that reaches no queue is dropped.
    Unrouted,
    /// Where pruned rows go.
    Archive,
}

/// A setting whose value in a command's configuration is not the recorded one. `None` stands for the default.
#[derive(Debug, PartialEq, Eq)]
pub struct Difference<'a> {
    pub key: &'a str,
    pub recorded: Option<&'a str>,
    pub configured: Option<&'a str>,
}

/// Returns `None` for a setting that is not recorded. The tables have a record of their own, and presets are expanded.
fn subject(key: &str) -> Option<Subject> {
    match key.split_once('.')? {
        ("outbox" | "message", "table" | "preset") => None,
        ("outbox", "message_prefix") => Some(Subject::Messages),
        ("outbox", _) | ("message", "id") => Some(Subject::Rows),
        ("message" | "route", _)
        | ("rabbitmq", "exchange" | "routing_key" | "routes" | "message_bytes_max") => {
            Some(Subject::Messages)
        }
        ("rabbitmq", "optional_keys") | ("quarantine", "unrouted") => Some(Subject::Unrouted),
        ("prune", "archive_table") => Some(Subject::Archive),
        _ => None,
    }
}

/// Selects the recorded settings.
pub(crate) fn of_values(values: &Values, defaults: &Values) -> Settings {
    let record = |(key, (value, _)): (&String, &(Value, _))| {
        subject(key)?;
        let default = defaults.get(key).map(|(default, _)| text(key, default));
        Some(text(key, value)).filter(|text| Some(text) != default.as_ref()).map(|text| (key.clone(), text))
    };
    values.iter().filter_map(record).collect()
}

/// A text that is equal for two configurations only if they build the same messages from the rows of a table, given the same
/// route for that table.
pub(crate) fn mapping(settings: &Settings) -> String {
    let mut settings = settings.clone();
    settings.retain(|key, _| {
        let is_mark = key.starts_with("outbox.") && key.contains("published");
        matches!(subject(key), Some(Subject::Rows | Subject::Messages))
            && !is_mark
            && key != "rabbitmq.routes"
    });
    serde_json::to_string(&settings).expect("the keys are strings")
}

/// Formats a value so that equivalent spellings are equal. The result is ASCII, which every database encoding can store.
pub(crate) fn text(key: &str, value: &Value) -> String {
    match value {
        Value::String(item) => format!("\"{}\"", usual_spelling(key, item).escape_default()),
        Value::Array(items) => {
            let mut items: Vec<_> = items.iter().map(|item| text(key, item)).collect();
            // In these lists, a later item can override an earlier one.
            if !matches!(key, "outbox.defaults" | "outbox.extra" | "message.headers" | "message.type_names") {
                items.sort();
            }
            format!("[{}]", items.join(", "))
        }
        other => other.to_string(),
    }
}

fn usual_spelling(key: &str, item: &str) -> String {
    match (key.strip_prefix("outbox."), item.split_once('=')) {
        (Some("only"), Some((column, value))) => format!("{}={value}", unquote(column.trim())),
        (Some(name), _) if matches!(name, "due" | "published_at") || Role::named(name).is_some() => {
            unquote(item)
        }
        _ if key == "prune.archive_table" => {
            item.parse::<TableName>().map_or_else(|_| item.to_owned(), |table| table.to_string())
        }
        _ if key == "rabbitmq.routes" => item.split_whitespace().collect::<Vec<_>>().join(" "),
        _ => item.to_owned(),
    }
}

/// Compares the settings that decide one of `subjects`, and those that only a later release knows.
pub fn differences<'a>(
    config: &'a Config,
    record: &'a Recorded,
    subjects: &[Subject],
) -> Vec<Difference<'a>> {
    let recorded = record.relay.as_ref().unwrap_or(&record.init);
    let keys: BTreeSet<&String> = recorded.keys().chain(config.recorded.keys()).collect();
    let compare = |key: &'a String| {
        let (theirs, ours) = (recorded.get(key), config.recorded.get(key));
        // A default may only mean that the file was forgotten, so nothing but the relay's own record confirms it.
        let is_confirmed = ours.is_some()
            && (record.relay.is_none()
                || record.init.get(key) == ours
                || theirs.is_none() && subject(key) == Some(Subject::Archive));
        let matters = subject(key).is_none_or(|subject| subjects.contains(&subject));
        (matters && theirs != ours && !is_confirmed).then(|| Difference {
            key,
            recorded: theirs.map(String::as_str),
            configured: ours.map(String::as_str),
        })
    };
    keys.into_iter().filter_map(compare).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Sources;

    fn config(settings: &[&str]) -> Config {
        let set = settings.iter().map(|setting| (*setting).to_owned()).collect();
        Sources { set, ..Sources::default() }.load().expect("valid settings").config
    }

    /// The keys for which `prune` refuses.
    fn refused(relay: Option<&[&str]>, init: &[&str], command: &[&str]) -> String {
        let relay = relay.map(|settings| config(settings).recorded);
        let record = Recorded { relay, init: config(init).recorded, ..Recorded::default() };
        let command = config(command);
        let found = differences(&command, &record, &[Subject::Rows, Subject::Archive]);
        found.iter().map(|difference| difference.key).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_recorded_form_is_stable_and_has_no_login() {
        let recorded = config(&[
            "postgres.url=postgres://hunter2@b/c",
            "rabbitmq.url=amqp://hunter2@b",
            "rabbitmq.lanes=2",
            "outbox.id=\"id\"",
            "outbox.only=\"State\"=new, live=true",
            "rabbitmq.routing_key=é.{event_type}",
            "message.own_headers=no",
            "prune.archive_table=archive",
        ])
        .recorded;
        let lines: Vec<_> = recorded.iter().map(|(key, value)| format!("{key} = {value}")).collect();
        let expected = [
            "message.own_headers = false",
            r#"outbox.only = ["State=new", "live=true"]"#,
            r#"prune.archive_table = "public.archive""#,
            r#"rabbitmq.routing_key = "\u{e9}.{event_type}""#,
        ];
        assert_eq!(lines, expected);
        assert_eq!(mapping(&config(&["prune.archive_table=a", "outbox.published_at=b"]).recorded), "{}");
    }

    #[test]
    fn a_command_may_follow_the_relay_or_a_later_init_but_never_omit_a_setting() {
        let (old, new): (&[&str], &[&str]) = (&["outbox.only=a=1"], &["outbox.only=a=2"]);
        assert_eq!(refused(Some(old), &[], old), "");
        assert_eq!(refused(Some(old), &[], new), "outbox.only");
        assert_eq!(refused(Some(&[]), &[], new), "outbox.only");
        assert_eq!(refused(Some(old), new, old), "");
        assert_eq!(refused(Some(old), new, new), "");
        assert_eq!(refused(Some(old), &["message.format=envelope"], &[]), "outbox.only");
        assert_eq!(refused(Some(&["message.format=envelope"]), &[], &[]), "");
        assert_eq!(refused(None, old, &[]), "outbox.only");
        assert_eq!(refused(None, old, new), "");
    }

    #[test]
    fn a_job_may_add_an_archive_but_not_replace_one() {
        let (first, second): (&[&str], &[&str]) = (&["prune.archive_table=a"], &["prune.archive_table=b"]);
        assert_eq!(refused(Some(&[]), &[], first), "");
        assert_eq!(refused(Some(first), &[], second), "prune.archive_table");
        assert_eq!(refused(Some(first), &[], &[]), "prune.archive_table");
    }

    #[test]
    fn a_setting_of_a_later_release_is_a_difference() {
        let relay = Some(Settings::from([("prune.later".to_owned(), "true".to_owned())]));
        let (record, command) = (Recorded { relay, ..Recorded::default() }, config(&[]));
        let expected = Difference { key: "prune.later", recorded: Some("true"), configured: None };
        assert_eq!(differences(&command, &record, &[Subject::Rows]), [expected]);
    }
}

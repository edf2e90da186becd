//! Generates the reference tables in `docs/` from the code, and checks that the committed pages are current.

use clap::{Arg, Command, CommandFactory as _};
use postrider_config as config;
use postrider_lookup::running_relay::Unacknowledged;
use postrider_operator::Cli;
use postrider_operator::findings_reference;
use postrider_relay::OutcomeKind;
use postrider_service::health::{Health, HealthState, LimitingAggregate, Paused, Pending, Source, sample};
use postrider_service::http::status::Status;
use postrider_service::metrics::{Kind, METRICS};
use serde_json::Value;

use super::pages;

const BEGIN: &str = "<!-- begin generated -->\n";
const END: &str = "<!-- end generated -->\n";

#[test]
fn generated_pages_are_current() {
    let mut outdated = Vec::new();
    for (name, generated) in [
        ("cli.md", cli_reference()),
        ("configuration.md", config::keys_reference()),
        ("doctor.md", findings_reference()),
        ("metrics.md", metrics_reference()),
    ] {
        let page = pages::read(name);
        let (before, rest) = page.split_once(BEGIN).expect("the begin marker");
        let (_, after) = rest.split_once(END).expect("the end marker");
        let expected = format!("{before}{BEGIN}\n{generated}\n{END}{after}");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(pages::path(name), expected).expect("write the page");
        } else if page != expected {
            outdated.push(name);
        }
    }
    assert!(
        outdated.is_empty(),
        "regenerate {outdated:?} with: UPDATE_GOLDEN=1 cargo test -p postrider --bin postrider reference"
    );
}

fn metrics_reference() -> String {
    let rows = METRICS.iter().map(|metric| {
        let kind = match metric.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram { .. } => "histogram",
        };
        let labels = metric.labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
        format!("| `{}` | {kind} | {labels} | {} |\n", metric.name, metric.help)
    });
    format!("| Name | Type | Labels | Description |\n| --- | --- | --- | --- |\n{}", rows.collect::<String>())
}

fn cli_reference() -> String {
    let mut cli = Cli::command().disable_help_subcommand(true);
    cli.build();
    let global = cli.get_arguments().filter(|arg| arg.is_global_set()).map(option_item);
    let commands: Vec<_> = cli.get_subcommands().collect();
    let sections: String = commands
        .iter()
        .enumerate()
        .map(|(index, command)| command_section(command, &commands[..index]))
        .collect();
    format!("## Global options\n{}{sections}", list(global))
}

/// A term and its description.
type Item = (String, String);

/// A command refers to an earlier one if they have at least this many options in common.
const SHARED_MIN: usize = 3;

/// Describes a top-level command and its subcommands.
fn command_section(command: &Command, earlier: &[&Command]) -> String {
    let mut subcommands = String::new();
    if command.has_subcommands() {
        let item = |command: &Command| (format!("`{}`", command.get_name()), about(command));
        subcommands = format!("{}\nOptions:\n", list(command.get_subcommands().map(item)));
    }
    let options = list(refer_to_earlier(options(command), earlier).into_iter());
    format!("\n## `postrider {}`\n\n{}\n{subcommands}{options}", command.get_name(), about(command))
}

/// Replaces the options that an earlier command has already described by one item that links to it.
fn refer_to_earlier(items: Vec<Item>, earlier: &[&Command]) -> Vec<Item> {
    for command in earlier {
        let known = options(command);
        let (shared, mut own): (Vec<_>, Vec<_>) =
            items.iter().cloned().partition(|item| known.contains(item));
        if shared.len() >= SHARED_MIN {
            let usages: Vec<_> = shared.into_iter().map(|(usage, _)| usage).collect();
            let name = command.get_name();
            own.push((usages.join(", "), format!("As for [`{name}`](#postrider-{name}).")));
            return own;
        }
    }
    items
}

fn options(command: &Command) -> Vec<Item> {
    if command.has_subcommands() { subcommand_options(command) } else { own_options(command).collect() }
}

/// Lists each option once, with the subcommands that take it unless all of them do.
fn subcommand_options(group: &Command) -> Vec<Item> {
    let mut options: Vec<(Item, Vec<&str>)> = Vec::new();
    for command in group.get_subcommands() {
        assert!(!command.has_subcommands(), "the page has only two levels of commands");
        for item in own_options(command) {
            match options.iter_mut().find(|(known, _)| *known == item) {
                Some((_, names)) => names.push(command.get_name()),
                None => options.push((item, vec![command.get_name()])),
            }
        }
    }
    options.sort_by_key(|(_, names)| std::cmp::Reverse(names.len()));
    let items = options.into_iter().map(|((usage, description), names)| {
        let is_common = names.len() == group.get_subcommands().count();
        (if is_common { usage } else { format!("{usage} ({})", names.join(", ")) }, description)
    });
    items.collect()
}

fn about(command: &Command) -> String {
    format!("{}.", command.get_about().expect("every command has a description"))
}

fn own_options(command: &Command) -> impl Iterator<Item = Item> {
    command.get_arguments().filter(|arg| !arg.is_global_set() && arg.get_id() != "help").map(option_item)
}

fn option_item(arg: &Arg) -> Item {
    let mut sentences = vec![arg.get_help().expect("every option has help text").to_string()];
    if arg.is_required_set() {
        sentences.push("Required".to_owned());
    }
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect();
        if !values.is_empty() && !arg.is_hide_possible_values_set() {
            sentences.push(format!("Values: `{}`", values.join("`, `")));
        }
        let default = arg.get_default_values().first().filter(|value| !value.is_empty());
        sentences.extend(default.map(|value| format!("Default: `{}`", value.display())));
    }
    (format!("`{arg}`"), format!("{}.", sentences.join(". ")))
}

/// Formats a Markdown list, or nothing if there are no items.
fn list(items: impl Iterator<Item = Item>) -> String {
    let lines: Vec<_> = items.map(|(term, description)| format!("\n- {term}: {description}")).collect();
    if lines.is_empty() { String::new() } else { lines.concat() + "\n" }
}

/// Returns the names in the first column of the table under a heading.
fn documented_names(page: &str, heading: &str) -> Vec<String> {
    let section = pages::section(page, heading);
    let cells = section.lines().filter_map(|row| row.strip_prefix('|')?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

#[test]
fn every_verdict_is_documented() {
    assert_eq!(documented_names("monitoring.md", "Following events"), OutcomeKind::WORDS);
}

#[test]
fn every_status_key_is_documented() {
    let mut documented = documented_names("json.md", "Status document");
    documented.sort();
    assert_eq!(documented, status_keys(), "the table in docs/json.md");
}

/// Returns the dotted paths of all keys of `/status`. Maps by reason are left empty, so each counts as one key.
fn status_keys() -> Vec<String> {
    fn add(path: &str, value: &Value, keys: &mut Vec<String>) {
        match value {
            Value::Object(inner) if !inner.is_empty() => {
                for (name, value) in inner {
                    add(&format!("{path}{}{name}", if path.is_empty() { "" } else { "." }), value, keys);
                }
            }
            _ => keys.push(path.to_owned()),
        }
    }
    let state = HealthState::new();
    let relay =
        postrider_relay::Snapshot { counters: postrider_relay::Counters::default(), ..sample::relay() };
    state.publish(Health {
        ready: Ok(()),
        detail: String::new(),
        relay: Some(relay),
        slot: Some(sample::slot()),
    });
    state.set_source(Source::Polling(Some(Pending::default())));
    state.set_limiting_aggregate(Some(LimitingAggregate::default()));
    state.set_paused(Some(Paused::default()));
    state.set_unacknowledged(Some(Unacknowledged::default()));
    state.set_waiting(Some(sample::waiting()));
    state.update_peers(|peers| peers.quarantine = Some(std::collections::BTreeMap::new()));
    let status = serde_json::to_value(Status::new("postrider", &state)).expect("serialise the status");
    let mut keys = Vec::new();
    add("", &status, &mut keys);
    keys.sort();
    keys
}

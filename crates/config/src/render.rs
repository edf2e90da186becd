//! Renders the configuration as an example file, as the effective values, and as reference documentation.

use std::fmt::Write;

use crate::key::{DefaultValue, Key, ValueType, split_list};
use crate::keys::KEYS;
use crate::load::Loaded;
use crate::origin::Origin;
use crate::{Consumer, document};

/// Returns a configuration file with every key's default and description.
pub fn example() -> String {
    let defaults = document::defaults();
    let mut text = String::from(
        "# Postrider configuration with the default values. Every key can also be set through the environment\n\
         # (POSTRIDER_POSTGRES_URL) or a flag (--set rabbitmq.lanes=4). Flags override the environment, which\n\
         # overrides this file.\n",
    );
    for (index, key) in KEYS.iter().enumerate() {
        open_section(index, key, &mut text);
        let line = match key.default {
            DefaultValue::Is(_) => format!("{} = {}", key.name, defaults[&key.path()].0),
            DefaultValue::Unset(example) if key.list => format!("# {} = {:?}", key.name, split_list(example)),
            DefaultValue::Unset(example) => format!("# {} = {example:?}", key.name),
        };
        write!(text, "\n# {}\n{line}\n", key.description).expect("writing to a String cannot fail");
    }
    text
}

/// Returns the effective values as TOML, with passwords masked and the source of each non-default value.
pub fn effective(loaded: &Loaded) -> String {
    let mut text = String::new();
    for (index, key) in KEYS.iter().enumerate() {
        open_section(index, key, &mut text);
        let line = match loaded.values.get(&key.path()) {
            Some((value, Origin::Default)) => format!("{} = {value}", key.name),
            Some((value, origin)) => format!("{} = {value}  # {origin}", key.name),
            None => format!("# {} is not set", key.name),
        };
        writeln!(text, "{line}").expect("writing to a String cannot fail");
    }
    for route in &loaded.routes {
        route.print(&mut text);
    }
    text.extend(loaded.config.consumers.iter().map(Consumer::printed));
    text
}

fn open_section(index: usize, key: &Key, text: &mut String) {
    if index == 0 || KEYS[index - 1].section != key.section {
        let gap = if text.is_empty() { "" } else { "\n" };
        writeln!(text, "{gap}[{}]", key.section).expect("writing to a String cannot fail");
    }
}

/// Returns each key's full name and description.
pub fn descriptions() -> impl Iterator<Item = (String, &'static str)> {
    KEYS.iter().map(|key| (key.path(), key.description))
}

/// Generates the Markdown tables for `docs/configuration.md`, one per section.
pub fn keys_reference() -> String {
    let row = |key: &Key| {
        let default = match key.default {
            DefaultValue::Is("") | DefaultValue::Unset(_) => String::new(),
            DefaultValue::Is(text) => format!("`{text}`"),
        };
        let allowed = match key.value_type {
            ValueType::Integer { min, max } => format!(" Range: {min} to {max}."),
            ValueType::OneOf(values) => format!(" Values: `{}`.", values.join("`, `")),
            _ => String::new(),
        };
        let list = if key.list { " (list)" } else { "" };
        format!("| `{}`{list} | {default} | {}{allowed} |\n", key.path(), key.description.replace('|', "\\|"))
    };
    let section = |keys: &[Key]| {
        let rows: String = keys.iter().map(row).collect();
        format!("## `[{}]`\n\n| Key | Default | Description |\n| --- | --- | --- |\n{rows}", keys[0].section)
    };
    KEYS.chunk_by(|a, b| a.section == b.section).map(section).collect::<Vec<_>>().join("\n")
}

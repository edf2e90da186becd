//! Parses TOML into values by key, applies defaults and presets, and converts the values to a [`Config`].

use serde::Deserialize;
use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::key::{DefaultValue, Key};
use super::keys::KEYS;
use super::origin::{Origin, Values};
use super::{Config, ConfigError, preset};

/// Returns the default value of every key that has one.
pub(super) fn defaults() -> Values {
    let with_default = KEYS.iter().filter_map(|key| match key.default {
        DefaultValue::Is(text) => {
            let value = key.parse_text(text).expect("defaults are valid");
            Some((key.path(), (value, Origin::Default)))
        }
        DefaultValue::Unset(_) => None,
    });
    with_default.collect()
}

/// Applies the selected presets to all keys that the user has not set.
///
/// If a message preset is selected, the `message.*` keys of the outbox preset are ignored, so that two
/// message formats are never mixed.
pub(super) fn apply_presets(values: &mut Values) {
    let has_message = values["message.preset"].0.as_str() != Some("none");
    for (key, presets) in preset::KEYS {
        let chosen = values[key].0.as_str().map(str::to_owned).unwrap_or_default();
        let Some(&(name, text)) = presets.iter().find(|(name, _)| *name == chosen) else { continue };
        let mut preset_values = Values::new();
        read_document(text, &|_| Origin::Preset { key, name }, &mut preset_values, &mut |_, _| Ok(()))
            .expect("built-in presets are valid");
        let is_superseded =
            |path: &str| key == "outbox.preset" && has_message && path.starts_with("message.");
        for (path, value) in preset_values.into_iter().filter(|(path, _)| !is_superseded(path)) {
            match (values.get_mut(&path), value) {
                // Merge this list: the user's default for one column must not remove the preset's other
                // defaults.
                (Some((Value::Array(user_items), origin)), (Value::Array(mut items), _))
                    if path == "outbox.defaults" && !is_default(origin) =>
                {
                    items.append(user_items);
                    *user_items = items;
                }
                (Some((_, origin)), _) if !is_default(origin) => {}
                (_, value) => drop(values.insert(path, value)),
            }
        }
    }
}

/// A user who sets the number or size of windows has chosen a limit on unconfirmed events, which the default
/// for extra lanes must not raise.
pub(super) fn limit_extra_lanes(values: &mut Values) {
    let is_set = |path: &str| !is_default(&values[path].1);
    if !is_set("rabbitmq.extra_lanes") && (is_set("rabbitmq.lanes") || is_set("rabbitmq.window_events")) {
        values.insert("rabbitmq.extra_lanes".to_owned(), (Value::Integer(0), Origin::Default));
    }
}

fn is_default(origin: &Origin) -> bool {
    matches!(origin, Origin::Default | Origin::Preset { .. })
}

/// Converts validated values to a [`Config`]. Panics if [`KEYS`] and the structs disagree.
pub(super) fn to_config(values: &Values) -> Config {
    let mut tables = Table::new();
    // The presets have already been expanded into the other values.
    for key in KEYS.iter().filter(|key| key.name != "preset") {
        let Value::Table(section) = tables.entry(key.section).or_insert_with(|| Value::Table(Table::new()))
        else {
            unreachable!("a section is a table");
        };
        if let Some((value, _)) = values.get(&key.path()) {
            section.insert(key.name.to_owned(), value.clone());
        }
    }
    let mut config = Config::deserialize(tables).expect("every value was validated against its key");
    config.outbox.normalize();
    if let (Value::String(id), Origin::Preset { name, .. }) = &values["message.id"] {
        config.message.uuid_preset = id.contains("|uuid").then_some(name);
    }
    if let Some(name) = values["outbox.preset"].0.as_str().filter(|name| *name != "none") {
        config.outbox.layout = Some(format!("outbox.preset = {name}"));
    }
    config
}

/// Parses a TOML document into `values`. `origin` maps a byte offset to its source, and `route` is called for
/// each `[[route]]`.
pub(super) fn read_document(
    text: &str,
    origin: &dyn Fn(usize) -> Origin,
    values: &mut Values,
    route: &mut dyn FnMut(&DeValue<'_>, Origin) -> Result<(), ConfigError>,
) -> Result<(), ConfigError> {
    // Use only the error's message. The full report quotes the line, which may contain a password.
    let document = DeTable::parse(text).map_err(|error| {
        let span = error.span().unwrap_or_default();
        let repeated =
            text.get(span.clone()).map(|word| word.trim_matches(['[', ']'])).filter(|word| is_section(word));
        let hint = repeated.map_or(String::new(), |name| {
            format!(
                ": an earlier line such as `{name}.KEY = …` already defines this section; move that line \
                 below [{name}] and remove the prefix `{name}.`"
            )
        });
        ConfigError(format!("read the configuration file {}: {}{hint}", origin(span.start), error.message()))
    })?;
    for (section, table) in document.get_ref() {
        if let ("route", DeValue::Array(tables)) = (&**section.get_ref(), table.get_ref()) {
            for table in tables {
                route(table.get_ref(), origin(table.span().start))?;
            }
            continue;
        }
        let at = origin(section.span().start).to_string();
        if !is_section(section.get_ref()) {
            return Err(unknown_section(section.get_ref()).within(&at));
        }
        let DeValue::Table(table) = table.get_ref() else {
            return Err(ConfigError(format!(
                "read {} from {at}: expected a table of keys",
                section.get_ref()
            )));
        };
        read_section(section.get_ref(), table, origin, values)?;
    }
    Ok(())
}

/// Reads the keys of one section.
pub(super) fn read_section(
    section: &str,
    table: &DeTable<'_>,
    origin: &dyn Fn(usize) -> Origin,
    values: &mut Values,
) -> Result<(), ConfigError> {
    for (name, value) in table {
        let at = origin(name.span().start);
        if is_section(name.get_ref()) && matches!(value.get_ref(), DeValue::Table(_)) {
            // TOML reads `message.preset = …` as a key of the enclosing section.
            return Err(ConfigError(format!(
                "read {at}: this line is inside the section [{section}]; move it above the first section \
                 of the file, or below [{}] without the prefix",
                name.get_ref()
            )));
        }
        let key = find(section, name.get_ref()).map_err(|error| error.within(&at.to_string()))?;
        insert(key, key.parse_toml(value.get_ref()), at, values)?;
    }
    Ok(())
}

pub(super) fn insert(
    key: &Key,
    read: Result<Value, String>,
    origin: Origin,
    values: &mut Values,
) -> Result<(), ConfigError> {
    let value =
        read.map_err(|problem| ConfigError(format!("read {} from {origin}: {problem}", key.path())))?;
    values.insert(key.path(), (value, origin));
    Ok(())
}

/// The minimum Jaro-Winkler similarity at which an unknown key is treated as a typo.
const TYPO_SIMILARITY: f64 = 0.75;

/// The error for an unknown key or section, before its location is added.
pub(super) struct UnknownName(String);

impl UnknownName {
    pub(super) fn within(self, place: &str) -> ConfigError {
        ConfigError(format!("read {place}: {}", self.0))
    }
}

pub(super) fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| key.section == name)
}

pub(super) fn find(section: &str, name: &str) -> Result<&'static Key, UnknownName> {
    if !is_section(section) {
        return Err(unknown_section(section));
    }
    let found = KEYS.iter().find(|key| key.section == section && key.name == name);
    found.ok_or_else(|| {
        // Prefer keys from the same section.
        let similarity = |key: &&Key| {
            let score = strsim::jaro_winkler(key.name, name);
            if key.section == section { score } else { score * 0.9 }
        };
        let nearest =
            KEYS.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).expect("there are keys");
        let hint = if similarity(&nearest) < TYPO_SIMILARITY {
            let all: Vec<_> = KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
            format!("the keys of {section} are {}", all.join(", "))
        } else {
            format!("did you mean {}?", nearest.path())
        };
        UnknownName(format!("there is no key {section}.{name}; {hint}"))
    })
}

pub(super) fn unknown_section(name: &str) -> UnknownName {
    if matches!(name, "route" | "routes") {
        return UnknownName(format!("there is no section {name}; write [[route]] for each additional route"));
    }
    let similarity = |key: &&Key| strsim::jaro_winkler(key.section, name);
    let nearest = KEYS.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).expect("there are keys");
    UnknownName(format!("there is no section {name}; did you mean {}?", nearest.section))
}

//! Parses TOML into values by key, applies defaults and presets, and converts the values to a [`Config`].

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::de::{DeTable, DeValue};
use toml::{Spanned, Table, Value};

use crate::key::{DefaultValue, Key};
use crate::keys::KEYS;
use crate::origin::{Origin, Values};
use crate::{Config, ConfigError, preset, recorded};

/// Returns the default value of every key that has one.
pub(crate) fn defaults() -> Values {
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
pub(crate) fn apply_presets(values: &mut Values) {
    let has_message = values["message.preset"].0.as_str() != Some("none");
    for (key, presets) in preset::KEYS {
        let chosen = values[key].0.as_str().map_or_default(str::to_owned);
        let Some(&(name, text)) = presets.iter().find(|(name, _)| *name == chosen) else { continue };
        let mut preset_values = Values::new();
        read_document(text, &|_| Origin::Preset { key, name }, &mut preset_values)
            .expect("built-in presets are valid");
        let is_superseded =
            |path: &str| key == "outbox.preset" && has_message && path.starts_with("message.");
        for (path, value) in preset_values.into_iter().filter(|(path, _)| !is_superseded(path)) {
            match (values.get_mut(&path), value) {
                // Merge this list: the user's default for one column must not remove the preset's other
                // defaults.
                (Some((Value::Array(user_items), origin)), (Value::Array(mut items), _))
                    if path == "outbox.defaults" && origin.is_user() =>
                {
                    items.append(user_items);
                    *user_items = items;
                }
                (Some((_, origin)), _) if origin.is_user() => {}
                (_, value) => drop(values.insert(path, value)),
            }
        }
    }
}

/// A user who sets the number or size of windows has chosen a limit on unconfirmed events, which the default
/// for extra lanes must not raise.
pub(crate) fn limit_extra_lanes(values: &mut Values) {
    let is_set = |path: &str| values[path].1.is_user();
    if !is_set("rabbitmq.extra_lanes") && (is_set("rabbitmq.lanes") || is_set("rabbitmq.window_events")) {
        values.insert("rabbitmq.extra_lanes".to_owned(), (Value::Integer(0), Origin::Default));
    }
}

/// Converts validated values to a [`Config`]. Panics if [`KEYS`] and the structs disagree.
pub(crate) fn to_config(values: &Values) -> Config {
    let mut sections = BTreeMap::<&str, Table>::new();
    // The presets have already been expanded into the other values.
    for key in KEYS.iter().filter(|key| key.name != "preset") {
        let section = sections.entry(key.section).or_default();
        if let Some((value, _)) = values.get(&key.path()) {
            section.insert(key.name.to_owned(), value.clone());
        }
    }
    let mut config = Config::deserialize(Value::from(sections)).expect("every value was validated");
    config.outbox.normalize();
    config.recorded = recorded::of_values(values, &defaults());
    if let (Value::String(id), Origin::Preset { name, .. }) = &values["message.id"] {
        config.message.uuid_preset = id.contains("|uuid").then_some(name);
    }
    if let Some(name) = values["outbox.preset"].0.as_str().filter(|name| *name != "none") {
        config.outbox.layout = Some(format!("outbox.preset = {name}"));
        config.outbox.framework_filter = crate::preset::outbox_filter(name);
    }
    config
}

/// The unparsed sections that a document may repeat.
#[derive(Default)]
pub(super) struct Repeated<'a> {
    pub(super) routes: Vec<Spanned<DeValue<'a>>>,
    pub(super) consumers: Vec<Spanned<DeValue<'a>>>,
}

/// Parses a TOML document into `values`. `origin` maps a byte offset to its source.
pub(crate) fn read_document<'a>(
    text: &'a str,
    origin: &dyn Fn(usize) -> Origin,
    values: &mut Values,
) -> Result<Repeated<'a>, ConfigError> {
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
    let mut repeated = Repeated::default();
    for (section, table) in document.get_ref() {
        if let (name @ ("route" | "consumer"), DeValue::Array(tables)) =
            (&**section.get_ref(), table.get_ref())
        {
            let list = if name == "route" { &mut repeated.routes } else { &mut repeated.consumers };
            list.extend(tables.iter().cloned());
            continue;
        }
        let at = origin(section.span().start);
        let section = section.get_ref();
        if !is_section(section) {
            return Err(unknown_section(section, &at));
        }
        let DeValue::Table(table) = table.get_ref() else {
            return Err(ConfigError(format!("read {section} from {at}: expected a table of keys")));
        };
        read_section(section, table, origin, values)?;
    }
    Ok(repeated)
}

/// Reads the keys of one section.
pub(crate) fn read_section(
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
        let key = find(section, name.get_ref(), &at)?;
        insert(key, key.parse_toml(value.get_ref()), at, values)?;
    }
    Ok(())
}

/// Stores a parsed value, or adds the key and the origin to the parse error.
pub(crate) fn insert(
    key: &Key,
    parsed: Result<Value, String>,
    origin: Origin,
    values: &mut Values,
) -> Result<(), ConfigError> {
    let value =
        parsed.map_err(|problem| ConfigError(format!("read {} from {origin}: {problem}", key.path())))?;
    values.insert(key.path(), (value, origin));
    Ok(())
}

/// The minimum Jaro-Winkler similarity at which an unknown key is treated as a typo.
const TYPO_SIMILARITY: f64 = 0.75;

pub(crate) fn is_section(name: &str) -> bool {
    KEYS.iter().any(|key| key.section == name)
}

/// Looks up a key that was named in `origin`. The error suggests a similar key.
pub(crate) fn find(section: &str, name: &str, origin: &Origin) -> Result<&'static Key, ConfigError> {
    if !is_section(section) {
        return Err(unknown_section(section, origin));
    }
    let found = KEYS.iter().find(|key| key.section == section && key.name == name);
    found.ok_or_else(|| {
        // Prefer keys from the same section.
        let similarity = |key: &Key| {
            let score = strsim::jaro_winkler(key.name, name);
            if key.section == section { score } else { score * 0.9 }
        };
        let nearest = most_similar(similarity);
        let hint = if similarity(nearest) < TYPO_SIMILARITY {
            let all: Vec<_> = KEYS.iter().filter(|key| key.section == section).map(|key| key.name).collect();
            format!("the keys of {section} are {}", all.join(", "))
        } else {
            format!("did you mean {}?", nearest.path())
        };
        ConfigError(format!("read {origin}: there is no key {section}.{name}; {hint}"))
    })
}

fn unknown_section(name: &str, origin: &Origin) -> ConfigError {
    let hint = match name {
        "consumer" | "consumers" => {
            "write [[consumer]] in the configuration file for each consumer".to_owned()
        }
        "route" | "routes" => "write [[route]] for each additional route".to_owned(),
        _ => format!("did you mean {}?", most_similar(|key| strsim::jaro_winkler(key.section, name)).section),
    };
    ConfigError(format!("read {origin}: there is no section {name}; {hint}"))
}

fn most_similar(similarity: impl Fn(&Key) -> f64) -> &'static Key {
    KEYS.iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b))).expect("there are keys")
}

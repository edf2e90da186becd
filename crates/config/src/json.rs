//! Converts the output of `postrider config` to JSON.

use serde_json::{Map, Value, json};

use crate::load::Loaded;
use crate::origin::Origin;
use crate::render;

/// Merges TOML documents into one object with a member for each section.
pub fn from_toml<'a>(documents: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Value> {
    let mut sections = Map::new();
    for document in documents {
        for (name, section) in toml::from_str::<Map<String, Value>>(document)? {
            match (sections.get_mut(&name), section) {
                (Some(Value::Object(earlier)), Value::Object(keys)) => earlier.extend(keys),
                (_, section) => drop(sections.insert(name, section)),
            }
        }
    }
    Ok(sections.into())
}

/// The effective values with passwords masked, and in `origins` the source of each that is not a default.
pub fn effective(loaded: &Loaded) -> anyhow::Result<Value> {
    let mut document = from_toml([&*render::effective(loaded)])?;
    let origins = loaded.values.iter().filter(|(_, (_, origin))| *origin != Origin::Default);
    document["origins"] =
        origins.map(|(key, (_, origin))| (key.clone(), json!(origin.to_string()))).collect();
    Ok(document)
}

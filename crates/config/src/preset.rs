//! Presets for other frameworks. Each is an embedded TOML file that replaces the defaults of ordinary keys.

#[cfg(test)]
mod tests;

use crate::ConfigError;

/// Pairs of a preset's name and its TOML text.
type Presets = &'static [(&'static str, &'static str)];

macro_rules! presets {
    ($folder:literal: $($name:literal),+ $(,)?) => {
        (
            &["none", $($name),+],
            &[$(($name, include_str!(concat!("../presets/", $folder, "/", $name, ".toml")))),+],
        )
    };
}

const OUTBOX_PRESETS: (&[&str], Presets) = presets!(
    "outbox": "axon", "brighter", "cap", "debezium", "eventuate", "masstransit", "modulith", "rebus", "watermill",
);
const MESSAGE_PRESETS: (&[&str], Presets) = presets!(
    "message": "axon", "brighter", "cap", "celery", "cloudevents", "cloudevents-structured", "debezium", "eventuate",
    "faststream", "masstransit", "masstransit-raw", "nestjs", "nservicebus", "rebus", "spring", "symfony", "watermill",
    "wolverine",
);

/// The valid values of `outbox.preset`.
pub const OUTBOX: &[&str] = OUTBOX_PRESETS.0;
/// The valid values of `message.preset`.
pub(crate) const MESSAGE: &[&str] = MESSAGE_PRESETS.0;

/// Returns a hint for frameworks that have a message preset but no outbox preset, and an empty string
/// otherwise.
pub(crate) fn unsupported_hint(name: &str) -> &'static str {
    match name {
        "nservicebus" | "wolverine" => {
            "this framework's outbox table is not supported: write to a Postrider outbox and set \
             message.preset to this name"
        }
        _ => "",
    }
}

/// The column and the text of the `outbox.only` that an outbox preset sets. It selects the rows that the framework has not
/// finished, so pruning takes any other value of that column for a mark.
pub(crate) fn outbox_filter(name: &str) -> Option<(String, String)> {
    let (_, text) = OUTBOX_PRESETS.1.iter().find(|(preset, _)| *preset == name)?;
    let document: toml::Table = text.parse().ok()?;
    let (column, text) = document.get("outbox")?.get("only")?.as_str()?.split_once('=')?;
    Some((column.to_owned(), text.to_owned()))
}

/// The keys that select a preset. If both presets set a key, the later one wins.
pub(crate) const KEYS: [(&str, Presets); 2] =
    [("outbox.preset", OUTBOX_PRESETS.1), ("message.preset", MESSAGE_PRESETS.1)];

/// Returns the TOML text of the outbox and message presets called `name`.
pub fn documents(name: &str) -> Result<Vec<String>, ConfigError> {
    let found = KEYS.into_iter().flat_map(|(key, presets)| {
        let texts = presets.iter().filter(|(preset, _)| *preset == name);
        texts.map(move |(_, text)| format!("# {key} = \"{name}\"\n{text}"))
    });
    let texts: Vec<_> = found.collect();
    if texts.is_empty() {
        let mut names: Vec<_> =
            KEYS.into_iter().flat_map(|(_, presets)| presets).map(|(name, _)| *name).collect();
        names.sort_unstable();
        names.dedup();
        return Err(ConfigError(format!("find the preset {name:?}: there are {}", names.join(", "))));
    }
    Ok(texts)
}

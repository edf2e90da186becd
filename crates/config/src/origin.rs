//! Tracks the source of each configuration value, for error messages and `postrider config`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use toml::Value;

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The built-in default.
    Default,
    /// The preset `name`, selected by `key`.
    Preset { key: &'static str, name: &'static str },
    /// A line of the file, counted from 1.
    File { path: PathBuf, line: usize },
    /// An environment variable.
    Variable(String),
    /// A `--set` flag.
    Set,
}

impl Origin {
    /// Whether the user has set the value, as opposed to a default or a preset.
    pub(super) fn is_user(&self) -> bool {
        !matches!(self, Origin::Default | Origin::Preset { .. })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Preset { key, name } => write!(f, "{key} = {name}"),
            Origin::File { path, line } => write!(f, "{} line {line}", path.display()),
            Origin::Variable(name) => f.write_str(name),
            Origin::Set => f.write_str("--set"),
        }
    }
}

/// The value and origin of each key that is set or has a default, by its full name.
pub(crate) type Values = BTreeMap<String, (Value, Origin)>;

//! The options `--config` and `--set`, for a printed command that must use the same configuration.

use std::path::Path;

use postrider_relay::ShellCommand;

use crate::{SecretUrl, keys};

#[derive(Debug)]
pub struct Options {
    file: Option<String>,
    /// Each `--set`, as its key and its value.
    set: Vec<(String, SecretUrl)>,
}

impl Options {
    pub(super) fn new(file: Option<&Path>, set: &[String]) -> Self {
        let set = set.iter().filter_map(|setting| setting.split_once('='));
        Self {
            file: file.map(|path| path.to_string_lossy().into_owned()),
            set: set.map(|(key, value)| (key.to_owned(), SecretUrl::new(value))).collect(),
        }
    }

    /// Whether [`Self::add_to`] hides a password.
    pub fn has_password(&self) -> bool {
        self.set.iter().any(|(key, value)| is_url(key) && value.has_password())
    }

    pub fn add_to(&self, command: ShellCommand) -> ShellCommand {
        let command = self.file.iter().fold(command, |command, file| command.option("--config", file));
        self.set.iter().fold(command, |command, (key, value)| {
            let value = if is_url(key) { value.to_string() } else { value.expose().to_owned() };
            command.option("--set", &format!("{key}={value}"))
        })
    }
}

fn is_url(key: &str) -> bool {
    keys::KEYS.iter().any(|known| known.secret() && known.path() == key.trim())
}

//! Loads the configuration from the file, the environment and `--set`. Later sources override earlier ones.
//!
//! Unknown names are errors, because ignoring a misspelt key would silently leave the default in effect. The
//! exceptions are unknown sections in the environment, and the variables that Kubernetes sets for services.

mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use postrider_credentials::{Password, libpq};
use toml::Value;

use crate::document::{
    apply_presets, defaults, find, insert, is_section, limit_extra_lanes, read_document, to_config,
};
use crate::keys::KEYS;
use crate::options::Options;
use crate::origin::{Origin, Values};
use crate::syntax::without_context;
use crate::{Config, ConfigError, Consumer, SecretUrl, check, consumer, route};

/// The prefix of the environment variables.
const PREFIX: &str = "POSTRIDER_";

/// Everything a configuration can be read from.
#[derive(Default)]
pub struct Sources {
    /// The `--config` argument, which overrides `POSTRIDER_CONFIG`.
    pub file: Option<PathBuf>,
    /// The environment.
    pub variables: Vec<(OsString, OsString)>,
    /// Each `--set`, as `section.key=value`.
    pub set: Vec<String>,
}

/// A validated configuration together with the sources of its values.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// The merged values, with passwords masked.
    pub(crate) values: Values,
    /// The `[[route]]` sections as written in the file.
    pub(crate) routes: Vec<route::RouteSection>,
    /// The value of `POSTRIDER_INBOX_URL`, which is an argument of `verify` and not a setting.
    pub inbox_url: Option<SecretUrl>,
    /// What the command line has contributed.
    pub options: Options,
    /// Warnings to log after the logger has been set up.
    pub warnings: Vec<String>,
}

impl Loaded {
    /// Whether the user has set `postgres.slot` or `postgres.publication`.
    pub fn names_relay(&self) -> bool {
        ["postgres.slot", "postgres.publication"].iter().any(|key| self.values[*key].1.is_user())
    }

    /// Sets those two keys for one command.
    pub fn name_relay(&mut self, slot: String, publication: Option<String>) {
        self.config.postgres.slot = slot;
        if let Some(publication) = publication {
            self.config.postgres.publication = publication;
        }
    }
}

impl Sources {
    /// Reads, merges and validates all sources.
    pub fn load(self) -> Result<Loaded, ConfigError> {
        self.read(true)
    }

    /// Like [`Self::load`], but opens no password file, certificate or key.
    pub fn load_without_secrets(self) -> Result<Loaded, ConfigError> {
        self.read(false)
    }

    fn read(self, has_secrets: bool) -> Result<Loaded, ConfigError> {
        let mut values = defaults();
        let (mut warnings, mut routes, mut consumers) = (Vec::new(), Vec::new(), Vec::new());
        let variables = prefixed(self.variables)?;
        let variable = |name: &str| {
            let text = variables.get(&format!("{PREFIX}{name}"))?;
            Some(variables::clean(text, None)).filter(|text| !text.is_empty())
        };
        let (named, inbox_url) =
            (variable("CONFIG").map(PathBuf::from), variable("INBOX_URL").map(SecretUrl::new));
        let options = Options::new(self.file.as_deref(), &self.set);
        let inboxes = variables.iter().filter(|(name, _)| consumer::is_inbox_variable(name));
        let inboxes: BTreeMap<_, _> =
            inboxes.map(|(name, text)| (name.as_str(), variables::clean(text, None))).collect();
        if let Some(path) = self.file.or(named) {
            (routes, consumers) = read_file(&path, &mut values, &inboxes)?;
        }
        consumer::check_variables(&inboxes, &consumers)?;
        let is_url_replaced =
            is_from_file(&values, "postgres.url") && variables.contains_key("POSTRIDER_POSTGRES_URL");
        read_variables(&variables, &mut values, &mut warnings)?;
        for setting in &self.set {
            read_set(setting, &mut values)?;
        }
        check_urls(&mut values, has_secrets)?;
        apply_presets(&mut values);
        limit_extra_lanes(&mut values);
        let mut config = to_config(&values);
        config.postgres.password =
            password(config.postgres.password_file.as_deref(), "postgres", has_secrets)?;
        config.rabbitmq.password =
            password(config.rabbitmq.password_file.as_deref(), "rabbitmq", has_secrets)?;
        check::check(&config, &values).map_err(|error| ConfigError(error.to_string()))?;
        config.routes = routes.iter().map(|route| route.to_config(&values)).collect::<Result<_, _>>()?;
        route::record(&mut config);
        if let Some(url) = &config.postgres.url {
            for consumer in &mut consumers {
                consumer.inbox.follow(url, config.postgres.password.as_ref(), is_url_replaced);
            }
        }
        config.consumers = consumers;
        mask(&mut values);
        Ok(Loaded { config, values, routes, inbox_url, options, warnings })
    }
}

/// Checks the URLs that are in effect. One that has been overridden may name files that only a service can open.
fn check_urls(values: &mut Values, has_secrets: bool) -> Result<(), ConfigError> {
    for key in KEYS.iter().filter(|key| key.secret()) {
        if let Some((value, origin)) = values.remove(&key.path()) {
            let checked = if has_secrets || key.section != "postgres" {
                key.check_urls(value)
            } else {
                libpq::check(value.as_str().unwrap_or_default()).map(|_| value).map_err(without_context)
            };
            insert(key, checked, origin, values)?;
        }
    }
    Ok(())
}

/// Masks the passwords in all URLs, so that the values can be displayed.
fn mask(values: &mut Values) {
    let mask_url =
        |url: &mut Value| *url = SecretUrl::new(url.as_str().expect("a string")).to_string().into();
    for key in KEYS.iter().filter(|key| key.secret()) {
        match values.get_mut(&key.path()) {
            Some((Value::Array(urls), _)) => urls.iter_mut().for_each(mask_url),
            Some((url, _)) => mask_url(url),
            None => {}
        }
    }
}

/// Selects the variables that start with [`PREFIX`].
fn prefixed(variables: Vec<(OsString, OsString)>) -> Result<BTreeMap<String, String>, ConfigError> {
    let mut prefixed = BTreeMap::new();
    for (name, value) in variables {
        let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else { continue };
        let value = value.into_string().map_err(|_| ConfigError(format!("read {name}: it is not UTF-8")))?;
        prefixed.insert(name.to_owned(), value);
    }
    Ok(prefixed)
}

fn read_variables(
    variables: &BTreeMap<String, String>,
    values: &mut Values,
    warnings: &mut Vec<String>,
) -> Result<(), ConfigError> {
    for (variable, text) in variables {
        let name = variable[PREFIX.len()..].to_ascii_lowercase();
        if name == "config" || name == "inbox_url" || consumer::is_inbox_variable(variable) {
            continue;
        }
        let ignored = |why| format!("the variable {variable} {why} and is ignored");
        // Split at the first underscore, since only key names contain more.
        let Some((section, name)) = name.split_once('_').filter(|(section, _)| is_section(section)) else {
            warnings.push(ignored("names no section of the configuration"));
            continue;
        };
        let origin = Origin::Variable(variable.clone());
        let key = match find(section, name, &origin) {
            Err(_) if variables::is_service_link(variable) => {
                warnings.push(ignored("looks like a Kubernetes service link"));
                continue;
            }
            key => key?,
        };
        let [url, urls, password] = ["url", "urls", "password_file"].map(|name| format!("{section}.{name}"));
        if name == "url" && (is_from_file(values, &url) || is_from_file(values, &urls)) {
            // The new URL may name another user, to whom the file's password does not belong.
            for replaced in [urls, password] {
                if is_from_file(values, &replaced) {
                    values.remove(&replaced);
                }
            }
        }
        insert(key, variables::parse(key, variables::clean(text, Some(key))), origin, values)?;
    }
    Ok(())
}

fn is_from_file(values: &Values, key: &str) -> bool {
    matches!(values.get(key), Some((_, Origin::File { .. })))
}

fn read_set(setting: &str, values: &mut Values) -> Result<(), ConfigError> {
    let parts = setting.split_once('=').and_then(|(path, text)| Some((path.trim().split_once('.')?, text)));
    let Some(((section, name), text)) = parts else {
        // Do not quote the argument, which may contain a secret.
        return Err(ConfigError("read --set: expected section.key=value".to_owned()));
    };
    if is_section(section) && name == "password" {
        return Err(ConfigError(format!(
            "read {section}.password from --set: passwords are not accepted in flags, because other users \
             can see them in the process list; use {section}.password_file"
        )));
    }
    let key = find(section, name, &Origin::Set)?;
    insert(key, variables::parse(key, text), Origin::Set, values)
}

/// Reads the configuration file into `values`, and returns its `[[route]]` and `[[consumer]]` sections.
fn read_file(
    path: &Path,
    values: &mut Values,
    inboxes: &BTreeMap<&str, &str>,
) -> Result<(Vec<route::RouteSection>, Vec<Consumer>), ConfigError> {
    let text = postrider_credentials::read_text(path)
        .map_err(|error| ConfigError(format!("read the configuration file {}: {error}", path.display())))?;
    let line = |offset: usize| text[..offset].matches('\n').count() + 1;
    let origin = |offset: usize| Origin::File { path: path.to_owned(), line: line(offset) };
    let repeated = read_document(&text, &origin, values)?;
    resolve_relative_paths(path, values);
    let routes = repeated
        .routes
        .iter()
        .map(|table| route::read(table.get_ref(), &origin(table.span().start), &origin));
    let folder = path.parent().unwrap_or(Path::new(""));
    Ok((routes.collect::<Result<_, _>>()?, consumer::read(repeated.consumers, folder, &origin, inboxes)?))
}

/// Resolves relative `*_file` paths against the directory of the configuration file. This lets systemd pass
/// all the files in one credentials directory, whose path is not known in advance.
fn resolve_relative_paths(path: &Path, values: &mut Values) {
    let folder = path.parent().unwrap_or(Path::new(""));
    for key in KEYS.iter().filter(|key| key.name.ends_with("_file")) {
        if let Some((Value::String(file), _)) = values.get_mut(&key.path()) {
            *file = folder.join(&*file).display().to_string();
        }
    }
}

/// Checks that the password file is readable now. It is read again at each login.
fn password(file: Option<&Path>, section: &str, has_secrets: bool) -> Result<Option<Password>, ConfigError> {
    let Some(file) = file else { return Ok(None) };
    let password = Password::File(file.to_owned());
    if has_secrets {
        password.read().map_err(|error| ConfigError(format!("read {section}.password_file {error}")))?;
    }
    Ok(Some(password))
}

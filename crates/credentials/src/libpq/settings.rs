//! Merges the connection string, the service file, the environment and the defaults.

use std::path::PathBuf;

use super::error::UrlError;
use super::hosts::{Host, hosts};
use super::parameters::{Environment, Parameters, parameter_names};
use super::tls::TlsSettings;
use super::{files, syntax};

/// Complete connection settings. They do not implement `Debug`, because they can contain a password.
#[derive(Clone)]
pub struct Settings {
    /// The servers to try. There is at least one.
    pub hosts: Vec<Host>,
    /// The role.
    pub user: String,
    /// The database.
    pub database: String,
    /// Encryption and certificates.
    pub tls: TlsSettings,
    password_file: Option<PathBuf>,
    has_own_password: bool,
    parameters: Parameters,
}

/// Checks a connection string without reading any file or variable. Returns whether it names a user, or a service that can.
pub fn check(text: &str) -> Result<bool, UrlError> {
    let parameters = own_parameters(text)?;
    hosts(&parameters)?;
    Ok(parameters.get("user").or(parameters.get("service")).is_some())
}

fn own_parameters(text: &str) -> Result<Parameters, UrlError> {
    let mut parameters = Parameters::default();
    // If the string repeats a parameter, the last value wins.
    for (name, value) in syntax::parse(text)?.iter().rev() {
        parameters.set_default(name, value, None)?;
    }
    Ok(parameters)
}

impl Settings {
    /// Parses a connection string and completes it from the service file and the `PG*` variables.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        Self::parse_in(text, &|name| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(|value| value.to_string_lossy().into_owned())
        })
    }

    /// Like [`Self::parse`], but ignores the user's variables and home directory. Tests use it.
    pub fn parse_isolated(text: &str) -> Result<Self, UrlError> {
        Self::parse_in(text, &|name| (name == "HOME").then(|| "/nonexistent".to_owned()))
    }

    fn parse_in(text: &str, env: Environment<'_>) -> Result<Self, UrlError> {
        let home = env("HOME").map(PathBuf::from).or_else(|| Some(account()?.home));
        let mut parameters = own_parameters(text)?;
        if let Some(service) = parameters.get("service").map(str::to_owned).or_else(|| env("PGSERVICE")) {
            files::apply_service(&mut parameters, &service, home.as_deref(), env)?;
        }
        let has_own_password = parameters.get("password").is_some();
        for (name, variable) in parameter_names() {
            if let Some(value) = variable.and_then(env) {
                parameters.set_default(name, &value, variable)?;
            }
        }
        let user = parameters.get("user").map(str::to_owned).or_else(|| Some(account()?.name));
        let user =
            user.ok_or(UrlError::Syntax("it names no user, and the operating system's user has no name"))?;
        Ok(Self {
            hosts: hosts(&parameters)?,
            database: parameters.get("dbname").unwrap_or(&user).to_owned(),
            user,
            tls: TlsSettings::new(&parameters, home.as_deref())?,
            password_file: parameters
                .get("passfile")
                .map(PathBuf::from)
                .or_else(|| Some(home?.join(".pgpass"))),
            has_own_password,
            parameters,
        })
    }

    /// The same server for another role, whose password comes from `PGPASSWORD` or the password file.
    #[must_use]
    pub fn for_user(&self, user: &str) -> Self {
        let mut settings = Self { user: user.to_owned(), has_own_password: false, ..self.clone() };
        settings.parameters.set_password(std::env::var("PGPASSWORD").unwrap_or_default());
        settings
    }

    /// Logs in as `user` instead of the operating system's user, unless a user is configured. `PGPASSWORD` is then not used,
    /// because it may be meant for that role on another server.
    #[must_use]
    pub fn or_user(&self, user: &str) -> Self {
        let mut settings = self.clone();
        if self.get("user").is_none() && self.user != user {
            user.clone_into(&mut settings.user);
            settings.parameters.set_password(self.own_password().unwrap_or_default().to_owned());
        }
        settings
    }

    /// The value of a libpq parameter, if it is set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name)
    }

    /// The value of a numeric parameter, if it is positive. Other values select the default.
    pub fn positive(&self, name: &str) -> Option<u32> {
        self.get(name)?.parse().ok().filter(|number| *number > 0)
    }

    /// `application_name`, or else `fallback_application_name`.
    pub fn application_name(&self) -> Option<&str> {
        self.get("application_name").or(self.get("fallback_application_name"))
    }

    /// The password of the connection string or its service. One from the environment may be meant for another role.
    pub fn own_password(&self) -> Option<&str> {
        self.get("password").filter(|_| self.has_own_password)
    }

    /// The configured password, or else the entry for `host` in the password file. Blocks while reading it.
    pub fn password(&self, host: &Host) -> Option<String> {
        let (name, port) = match host {
            Host::Tcp(name, _, port) => (name.as_str(), port),
            Host::Unix(folder, port) => match folder.to_str().unwrap_or_default() {
                // libpq looks up its default socket directory as `localhost`.
                "/var/run/postgresql" => ("localhost", port),
                folder => (folder, port),
            },
        };
        let key = [name, &port.to_string(), &self.database, &self.user];
        self.get("password")
            .map(str::to_owned)
            .or_else(|| files::find_password(self.password_file.as_ref()?, key))
    }
}

/// The operating system's user.
struct Account {
    name: String,
    home: PathBuf,
}

#[cfg(unix)]
fn account() -> Option<Account> {
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).ok()??;
    Some(Account { name: user.name, home: user.dir })
}

#[cfg(windows)]
fn account() -> Option<Account> {
    Some(Account { name: std::env::var("USERNAME").ok()?, home: std::env::home_dir()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lists_are_combined() {
        for (text, expected) in [
            ("postgres://u@a,b:6000/d", "a:5432 b:6000"),
            ("postgres://u@/d", "localhost:5432"),
            ("postgres://u:secret@[::1]:6000", "[::1]:6000"),
            ("host=/run/pg,h port=6000 user=u", "/run/pg:6000 h:6000"),
            ("hostaddr=127.0.0.1 user=u", "127.0.0.1:5432"),
        ] {
            let hosts = Settings::parse_in(text, &|_| None).expect(text).hosts;
            assert_eq!(hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn a_borrowed_user_name_does_not_take_the_environments_password() {
        let env = |name: &str| (name == "PGPASSWORD").then(|| "hunter2".to_owned());
        for (text, user, password) in [
            ("postgres://h/d", "relay", None),
            ("postgres://:own@h/d", "relay", Some("own")),
            ("postgres://ops@h/d", "ops", Some("hunter2")),
        ] {
            let settings = Settings::parse_in(text, &env).expect(text).or_user("relay");
            assert_eq!((&*settings.user, settings.get("password")), (user, password), "{text}");
        }
    }

    #[test]
    fn errors_name_the_parameter_but_not_its_value() {
        for query in [
            "sslmod=hunter2",
            "sslmode=hunter2",
            "port=hunter2",
            "port=1,2",
            "hostaddr=hunter2",
            "connect_timeout=hunter2",
            "target_session_attrs=standby",
            "channel_binding=hunter2",
            "channel_binding=require&sslmode=disable",
            "sslrootcert=system&sslmode=verify-ca",
            "sslfactory=hunter2",
            "sslidentity=hunter2",
        ] {
            let error = Settings::parse_in(&format!("postgres://u:hunter2@h/d?{query}"), &|_| None)
                .err()
                .expect(query)
                .to_string();
            let name = query.split('=').next().unwrap_or_default();
            assert!(error.contains(&format!("parameter {name:?}")) && !error.contains("hunter2"), "{error}");
        }
    }
}

//! The connection parameters of libpq 18 (PostgreSQL manual, "Parameter Key Words" and "Environment Variables").

use std::collections::BTreeMap;

use super::error::{UrlError, invalid};
use Accepts::{Any, Integer, Nothing, OneOf};

/// The values that Postrider supports for a parameter.
#[derive(Clone, Copy)]
enum Accepts {
    Any,
    Integer,
    OneOf(&'static [&'static str]),
    /// The feature is not implemented. The text suggests an alternative.
    Nothing(&'static str),
}

const FLAG: Accepts = OneOf(&["0", "1"]);
const OTHER_LOGIN: Accepts = Nothing("log in with a password or a client certificate");

/// Each parameter's name, environment variable (empty if it has none) and supported values.
const PARAMETERS: &[(&str, &str, Accepts)] = &[
    ("host", "PGHOST", Any),
    ("hostaddr", "PGHOSTADDR", Any),
    ("port", "PGPORT", Any),
    ("dbname", "PGDATABASE", Any),
    ("user", "PGUSER", Any),
    ("password", "PGPASSWORD", Any),
    ("passfile", "PGPASSFILE", Any),
    ("service", "PGSERVICE", Any),
    ("options", "PGOPTIONS", Any),
    ("application_name", "PGAPPNAME", Any),
    ("fallback_application_name", "", Any),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Integer),
    // Both the relay and the consumer write, so they cannot use a standby.
    ("target_session_attrs", "PGTARGETSESSIONATTRS", OneOf(&["read-write", "primary", "any"])),
    ("channel_binding", "PGCHANNELBINDING", OneOf(&["disable", "prefer", "require"])),
    ("sslmode", "PGSSLMODE", OneOf(&["disable", "allow", "prefer", "require", "verify-ca", "verify-full"])),
    ("requiressl", "PGREQUIRESSL", FLAG),
    ("sslnegotiation", "PGSSLNEGOTIATION", OneOf(&["postgres", "direct"])),
    ("sslrootcert", "PGSSLROOTCERT", Any),
    ("sslcrl", "PGSSLCRL", Any),
    ("sslcert", "PGSSLCERT", Any),
    ("sslkey", "PGSSLKEY", Any),
    ("sslcertmode", "PGSSLCERTMODE", OneOf(&["disable", "allow"])),
    ("sslsni", "PGSSLSNI", FLAG),
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        OneOf(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"]),
    ),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", OneOf(&["TLSv1.2", "TLSv1.3"])),
    ("keepalives", "", Integer),
    ("keepalives_idle", "", Integer),
    ("keepalives_interval", "", Integer),
    ("keepalives_count", "", Integer),
    ("tcp_user_timeout", "", Integer),
    // Only the consumer applies this. The relay always looks for the primary.
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", OneOf(&["disable", "random"])),
    // These have no effect. Sessions use UTF-8 and protocol 3.0, without GSSAPI, compression or encrypted keys.
    ("client_encoding", "PGCLIENTENCODING", Any),
    ("replication", "", Any),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", OneOf(&["3.0"])),
    ("max_protocol_version", "PGMAXPROTOCOLVERSION", OneOf(&["3.0", "3.2", "latest"])),
    ("gssencmode", "PGGSSENCMODE", OneOf(&["disable", "prefer"])),
    ("krbsrvname", "PGKRBSRVNAME", Any),
    ("gsslib", "PGGSSLIB", Any),
    ("gssdelegation", "PGGSSDELEGATION", FLAG),
    ("sslcompression", "PGSSLCOMPRESSION", FLAG),
    ("sslpassword", "", Any),
    // Ignoring these would give less protection than the user asked for, or another kind of login.
    ("require_auth", "PGREQUIREAUTH", Nothing("channel_binding=require enforces SCRAM")),
    ("requirepeer", "PGREQUIREPEER", Nothing("use a socket directory that only the server can write to")),
    ("sslcrldir", "PGSSLCRLDIR", Nothing("concatenate the lists into one file and set sslcrl")),
    ("sslkeylogfile", "", Nothing("session keys are never logged")),
    ("scram_client_key", "", OTHER_LOGIN),
    ("scram_server_key", "", OTHER_LOGIN),
    ("oauth_issuer", "", OTHER_LOGIN),
    ("oauth_client_id", "", OTHER_LOGIN),
    ("oauth_client_secret", "", OTHER_LOGIN),
    ("oauth_scope", "", OTHER_LOGIN),
];

/// Looks up an environment variable.
pub(super) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The name of every known parameter, with its environment variable.
pub fn parameter_names() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    PARAMETERS
        .iter()
        .map(|&(name, variable, _)| (name, Some(variable).filter(|variable| !variable.is_empty())))
}

/// Validated parameter values.
#[derive(Clone, Default)]
pub(super) struct Parameters(BTreeMap<&'static str, String>);

impl Parameters {
    /// The value, unless it is unset or empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Replaces the password. An empty one counts as unset.
    pub(super) fn set_password(&mut self, password: String) {
        self.0.insert("password", password);
    }

    /// Sets a parameter that has no value yet. `source` names its origin if that is not the connection string.
    pub(super) fn set_default(
        &mut self,
        name: &str,
        value: &str,
        source: Option<&str>,
    ) -> Result<(), UrlError> {
        let known = PARAMETERS.iter().find(|parameter| parameter.0 == name);
        let &(name, _, accepts) = known.ok_or_else(|| UrlError::Unknown(name.to_owned()))?;
        if self.0.contains_key(name) {
            return Ok(());
        }
        let value = accepts.check(value).map_err(|problem| match source {
            Some(source) => invalid(name, format!("{problem} (set in {source})")),
            None => invalid(name, problem),
        })?;
        if name == "requiressl" {
            return self.set_default("sslmode", if value == "1" { "require" } else { "prefer" }, source);
        }
        self.0.insert(name, value.to_owned());
        Ok(())
    }
}

impl Accepts {
    /// Returns the value in its standard spelling.
    fn check(self, value: &str) -> Result<&str, String> {
        match self {
            Integer if value.trim().parse::<i32>().is_err() => Err("expected a whole number".to_owned()),
            Integer => Ok(value.trim()),
            OneOf(choices) => {
                let found = choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(value));
                found.ok_or_else(|| format!("the supported values are {}", choices.join(", ")))
            }
            Nothing(alternative) if !value.is_empty() => Err(format!("it is not supported; {alternative}")),
            Any | Nothing(_) => Ok(value),
        }
    }
}

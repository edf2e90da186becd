//! Parses an AMQP URL into a broker address, credentials and connection parameters.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use lapin::uri::SASLMechanism;
use percent_encoding::percent_decode_str;
use postrider_credentials::{Password, Unusable};
use url::Url;

/// The largest frame size to request, in bytes. This is RabbitMQ's default; each lapin buffer holds 32
/// frames.
const FRAME_MAX: u32 = 131_072;
/// The smallest frame size that lapin and RabbitMQ 4.1 accept, although AMQP 0-9-1 allows 4096.
const FRAME_MIN: u32 = 8192;
/// The default timeout for each step of connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A broker's address and credentials, as defined by the RabbitMQ URI specification. `Display` and `Debug`
/// mask the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) vhost: String,
    pub(crate) user: String,
    pub(crate) password: Option<Password>,
    pub(crate) mechanism: SASLMechanism,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) heartbeat_s: Option<u16>,
    pub(crate) frame_max: u32,
    pub(crate) channel_max: u16,
    pub(crate) connect_timeout: Duration,
}

/// The TLS parameters of an `amqps` URL. The files are read again for every connection attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    /// A PEM file of trusted certificate authorities; `None` uses the system's.
    pub(crate) cacertfile: Option<PathBuf>,
    /// PEM files of the client certificate chain and its private key.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
    /// The name to verify in the server's certificate, if it differs from the host.
    pub(crate) server_name: Option<String>,
}

/// An invalid broker URL. The message never contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The text is not a URL.
    #[error(
        "read the broker's URL: {0}; in a user or a password write / as %2F, @ as %40, : as %3A and # as %23"
    )]
    Syntax(#[from] url::ParseError),
    /// The scheme is neither `amqp` nor `amqps`.
    #[error("read the broker's URL: its scheme is {0:?}, expected amqp or amqps")]
    Scheme(String),
    /// A component of the URL is invalid.
    #[error("read the broker's URL: its {part} {problem}")]
    Part {
        /// The component's name.
        part: &'static str,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// An unknown query parameter.
    #[error("read the broker's URL: parameter {0:?} is not known; expected one of {known}", known = PARAMETERS.join(", "))]
    Parameter(String),
    /// A query parameter has an invalid value.
    #[error("read the broker's URL: parameter {name} is {value:?}, expected {expected}")]
    Value {
        /// The parameter.
        name: &'static str,
        /// The value given.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
}

const PARAMETERS: [&str; 10] = [
    "auth_mechanism",
    "cacertfile",
    "certfile",
    "keyfile",
    "server_name_indication",
    "verify",
    "heartbeat",
    "frame_max",
    "channel_max",
    "connection_timeout",
];

impl Endpoint {
    /// Parses `amqp://user:password@host:port/vhost?parameter=value`, or the same with `amqps`. The defaults
    /// are user and password `guest`, host `localhost`, port 5672 (5671 with TLS) and vhost `/`.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text)?;
        let tls = match url.scheme() {
            "amqp" => false,
            "amqps" => true,
            other => return Err(UrlError::Scheme(other.to_owned())),
        };
        if url.cannot_be_a_base() {
            return Err(part("address", "does not begin with //"));
        }
        if url.fragment().is_some() {
            return Err(part("text", "contains a #, which must be written as %23"));
        }
        if url.query_pairs().any(|(name, _)| !PARAMETERS.contains(&&*name))
            && url.query().is_some_and(|query| query.contains('@'))
        {
            // The unknown parameter may be part of a password, so it must not be named.
            return Err(part("query", "has an unknown parameter and an @; in a password, write ? as %3F"));
        }
        if url.path().contains('@') {
            // An unescaped `/` in the password would make part of it the host name, which is logged.
            return Err(part(
                "text",
                "has an @ after the first /; in a password, write / as %2F and @ as %40",
            ));
        }
        let host = url.host_str().filter(|host| !host.is_empty()).unwrap_or("localhost");
        let vhost = decoded("vhost", url.path().strip_prefix('/').unwrap_or_default())?;
        let mut endpoint = Self {
            host: decoded("host", host.trim_start_matches('[').trim_end_matches(']'))?,
            port: url.port().unwrap_or(if tls { 5671 } else { 5672 }),
            vhost: if vhost.is_empty() { "/".to_owned() } else { vhost },
            user: decoded("user", url.username())?,
            password: url
                .password()
                .map(|password| decoded("password", password).map(Password::Known))
                .transpose()?,
            mechanism: SASLMechanism::Plain,
            tls: tls.then(TlsFiles::default),
            heartbeat_s: None,
            frame_max: FRAME_MAX,
            channel_max: 0,
            connect_timeout: CONNECT_TIMEOUT,
        };
        if endpoint.vhost.len() > 255 {
            return Err(part("vhost", "is longer than 255 bytes"));
        }
        if endpoint.vhost.contains('\0') {
            return Err(part("vhost", "contains a zero byte"));
        }
        endpoint.read_parameters(&url)?;
        Ok(endpoint)
    }

    /// Whether a password was given.
    pub fn has_password(&self) -> bool {
        self.password.is_some()
    }

    /// Sets the password. A password file is read again at each login.
    #[must_use]
    pub fn with_password(mut self, password: Password) -> Self {
        self.password = Some(password);
        self
    }

    /// The same broker for another user, who logs in with a password.
    #[must_use]
    pub fn for_user(self, user: &str, password: &str) -> Self {
        let password = Some(Password::Known(password.to_owned()));
        Self { user: user.to_owned(), password, mechanism: SASLMechanism::Plain, ..self }
    }

    /// Returns `host:port`.
    pub fn peer(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// Describes the TLS handshake for an error message.
    pub(crate) fn tls_step(&self) -> String {
        format!("agree on TLS with {}", self.peer())
    }

    /// Describes the login for an error message.
    pub(crate) fn login_step(&self) -> String {
        format!("log in to {} as {:?} on vhost {:?}", self.peer(), self.login(), self.vhost)
    }

    /// The name that the broker's certificate must contain.
    pub(crate) fn server_name(&self) -> &str {
        self.tls.as_ref().and_then(|files| files.server_name.as_ref()).unwrap_or(&self.host)
    }

    /// The heartbeat interval to request, in seconds. The URL takes precedence over `default`.
    pub(crate) fn requested_heartbeat_s(&self, default: Duration) -> u16 {
        self.heartbeat_s.unwrap_or_else(|| u16::try_from(default.as_secs()).unwrap_or(u16::MAX))
    }

    /// The virtual host.
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    /// The host's name and the port.
    pub fn host_name(&self) -> (&str, u16) {
        (&self.host, self.port)
    }

    /// The user to log in as.
    pub fn login(&self) -> &str {
        if self.user.is_empty() { "guest" } else { &self.user }
    }

    /// Whether the broker takes the user from the client's certificate.
    pub fn is_certificate_login(&self) -> bool {
        self.mechanism == SASLMechanism::External
    }

    /// The user, unless only the broker can tell it from the certificate.
    pub fn known_login(&self) -> Option<&str> {
        (!self.is_certificate_login() || !self.user.is_empty()).then(|| self.login())
    }

    /// Returns the password, reading its file if there is one. The default is `guest` for the user `guest`
    /// and empty for other users.
    pub fn password(&self) -> Result<String, Unusable> {
        let default = if self.login() == "guest" { "guest" } else { "" };
        self.password.as_ref().map_or_else(|| Ok(default.to_owned()), Password::read)
    }

    fn read_parameters(&mut self, url: &Url) -> Result<(), UrlError> {
        let (mut tls, mut certfile, mut keyfile) = (TlsFiles::default(), None, None);
        for (name, value) in url.query_pairs() {
            let Some(&name) = PARAMETERS.iter().find(|known| **known == name) else {
                return Err(UrlError::Parameter(name.into_owned()));
            };
            let refused = |expected| UrlError::Value { name, value: value.clone().into_owned(), expected };
            if matches!(name, "cacertfile" | "certfile" | "keyfile" | "server_name_indication" | "verify")
                && self.tls.is_none()
            {
                return Err(refused("to be absent unless the scheme is amqps"));
            }
            match name {
                "cacertfile" => tls.cacertfile = Some(value.as_ref().into()),
                "certfile" => certfile = Some(PathBuf::from(value.as_ref())),
                "keyfile" => keyfile = Some(PathBuf::from(value.as_ref())),
                "server_name_indication" => tls.server_name = Some(value.into_owned()),
                "verify" if value == "verify_peer" => {}
                "verify" => return Err(refused("verify_peer (name the authority with cacertfile)")),
                "auth_mechanism" => {
                    self.mechanism = match value.to_ascii_lowercase().as_str() {
                        "plain" => SASLMechanism::Plain,
                        "amqplain" => SASLMechanism::AMQPlain,
                        "external" => SASLMechanism::External,
                        _ => return Err(refused("plain, amqplain or external")),
                    }
                }
                "heartbeat" => {
                    let seconds = value.parse().map_err(|_| refused("seconds up to 65535"))?;
                    self.heartbeat_s = Some(seconds);
                }
                "frame_max" => {
                    let bytes = value.parse().ok().filter(|bytes| (FRAME_MIN..=FRAME_MAX).contains(bytes));
                    self.frame_max = bytes.ok_or_else(|| refused("bytes from 8192 to 131072"))?;
                }
                "channel_max" => {
                    self.channel_max = value.parse().map_err(|_| refused("a number up to 65535"))?;
                }
                "connection_timeout" => {
                    let ms = value.parse().ok().filter(|ms| *ms > 0);
                    self.connect_timeout =
                        Duration::from_millis(ms.ok_or_else(|| refused("milliseconds above 0"))?);
                }
                other => unreachable!("parameter {other} is listed and not read"),
            }
        }
        tls.identity = match (certfile, keyfile) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some((certificate, key)),
            _ => return Err(part("parameters", "name only one of certfile and keyfile")),
        };
        self.tls = self.tls.is_some().then_some(tls);
        Ok(())
    }
}

/// The address and login without the password and without parameters.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "amqps" } else { "amqp" };
        write!(f, "{scheme}://{}:***@{}/", encoded(self.login()), self.peer())?;
        if self.vhost == "/" { Ok(()) } else { write!(f, "{}", encoded(&self.vhost)) }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({self})")
    }
}

fn part(part: &'static str, problem: &'static str) -> UrlError {
    UrlError::Part { part, problem }
}

fn decoded(name: &'static str, text: &str) -> Result<String, UrlError> {
    let decoded = percent_decode_str(text).decode_utf8().map_err(|_| part(name, "is not UTF-8"))?;
    Ok(decoded.into_owned())
}

fn encoded(text: &str) -> percent_encoding::PercentEncode<'_> {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Endpoint {
        Endpoint::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn every_part_has_its_default() {
        for text in ["amqp://", "amqp://localhost", "amqp://localhost/", "amqp://guest@localhost:5672/%2f"] {
            let endpoint = parse(text);
            assert_eq!(
                (endpoint.login(), endpoint.host.as_str(), endpoint.port, endpoint.vhost.as_str()),
                ("guest", "localhost", 5672, "/"),
                "{text}"
            );
        }
        assert_eq!(parse("amqps://rabbit").port, 5671);
    }

    #[test]
    fn parts_are_decoded() {
        let endpoint = parse("amqp://us%40er:p%2Fw%3A@[::1]:5673/my%2Fshop");
        assert_eq!(endpoint.user, "us@er");
        assert_eq!(endpoint.password(), Ok("p/w:".to_owned()));
        assert_eq!((endpoint.host.as_str(), endpoint.peer().as_str()), ("::1", "[::1]:5673"));
        assert_eq!(endpoint.vhost, "my/shop");
    }

    #[test]
    fn parameters_are_read() {
        let endpoint = parse(
            "amqps://r/?auth_mechanism=external&cacertfile=/a.pem&certfile=/b.pem&keyfile=/c%20d.pem\
             &verify=verify_peer&server_name_indication=rabbit&heartbeat=5&frame_max=8192&channel_max=20\
             &connection_timeout=1500",
        );
        assert_eq!(endpoint.mechanism, SASLMechanism::External);
        assert_eq!(
            endpoint.tls,
            Some(TlsFiles {
                cacertfile: Some("/a.pem".into()),
                identity: Some(("/b.pem".into(), "/c d.pem".into())),
                server_name: Some("rabbit".to_owned()),
            })
        );
        assert_eq!((endpoint.heartbeat_s, endpoint.frame_max, endpoint.channel_max), (Some(5), 8192, 20));
        assert_eq!(endpoint.connect_timeout, Duration::from_millis(1500));
        assert_eq!(parse("amqp://r/?heartbeat=5").tls, None);
    }

    #[test]
    fn invalid_urls_are_rejected_without_showing_the_password() {
        let check = |text: &str, expected: &str| {
            let error = Endpoint::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains("s3cret"), "{error}");
        };
        check("http://u:s3cret@r", "expected amqp or amqps");
        check("amqp:u:s3cret@r", "does not begin with //");
        check("amqp://u:s3cret@r:99999", "port");
        check("amqp://u:s3cret#@r/", "");
        check("amqp://u:s3cret@r/v#w", "%23");
        check("amqp://u:s3cret@r/?hartbeat=1", "\"hartbeat\" is not known");
        check("amqp://u:s3cret@r/?heartbeat=soon", "seconds");
        check("amqp://u:s3cret@r/?frame_max=4096", "8192");
        check("amqp://u:s3cret@r/?cacertfile=/a", "amqps");
        check("amqps://u:s3cret@r/?verify=verify_none", "verify_peer");
        check("amqps://u:s3cret@r/?certfile=/a", "only one");
        check(&format!("amqp://u:s3cret@r/{}", "v".repeat(256)), "255");
        check("amqp://u:s3cret@r/a%00", "zero byte");
    }

    #[test]
    fn the_password_is_never_shown() {
        let endpoint = parse("amqps://u:s3cret@r/shop?heartbeat=3");
        assert_eq!(endpoint.to_string(), "amqps://u:***@r:5671/shop");
        assert_eq!(format!("{endpoint:?}"), "Endpoint(amqps://u:***@r:5671/shop)");
        assert!(endpoint.has_password() && !parse("amqp://u@r").has_password());
        let passwords = [parse("amqp://r"), parse("amqp://u@r")].map(|endpoint| endpoint.password());
        assert_eq!(passwords, [Ok("guest".to_owned()), Ok(String::new())]);
        let known = Password::Known("s3cret".to_owned());
        assert_eq!(parse("amqp://u@r").with_password(known).password(), Ok("s3cret".to_owned()));
    }
}

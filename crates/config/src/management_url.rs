//! Parses `rabbitmq.management_url`.

use std::path::PathBuf;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use postrider_credentials::{Roots, Trust};
use rustls::ClientConfig;
use url::Url;

/// The address of the API and the credentials for it.
#[derive(Clone)]
pub struct ManagementUrl {
    pub host: String,
    pub port: u16,
    /// The part of the path before `/api`.
    pub prefix: String,
    pub login: Option<(String, String)>,
    /// Set for HTTPS.
    pub tls: Option<TlsFiles>,
}

impl ManagementUrl {
    /// Parses `http[s]://user:password@host:port/prefix`, which may end in `/api`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let url = Url::parse(text).map_err(|error| error.to_string())?;
        let tls = match url.scheme() {
            "https" => Some(TlsFiles::parse(&url)?),
            "http" if url.query().is_some_and(|query| query.contains("file=")) => {
                return Err("certificate files need https".to_owned());
            }
            "http" => None,
            other => return Err(format!("its scheme is {other:?}, expected http or https")),
        };
        if url[url::Position::BeforePath..].contains('@') {
            // Otherwise part of the password would be parsed as the host and appear in error messages.
            return Err(
                "there is an @ after the first /: in a password write / as %2F and @ as %40".to_owned()
            );
        }
        let host = url.host_str().ok_or("it has no host")?.to_owned();
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = url.password().map(|password| (decoded(url.username()), decoded(password)));
        let port = url.port_or_known_default().ok_or("it has no port")?;
        let path = url.path().trim_end_matches('/');
        Ok(Self { host, port, prefix: path.strip_suffix("/api").unwrap_or(path).to_owned(), login, tls })
    }
}

/// The certificate files in the query of an HTTPS URL. They have the same names as in an AMQP URL.
#[derive(Clone, Default)]
pub struct TlsFiles {
    roots: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl TlsFiles {
    fn parse(url: &Url) -> Result<Self, &'static str> {
        let mut files = Self::default();
        for (name, value) in url.query_pairs() {
            let file = match &*name {
                "cacertfile" => &mut files.roots,
                "certfile" => &mut files.certificate,
                "keyfile" => &mut files.key,
                _ => return Err("the supported parameters are cacertfile, certfile and keyfile"),
            };
            *file = Some(PathBuf::from(&*value));
        }
        if files.certificate.is_some() == files.key.is_some() {
            Ok(files)
        } else {
            Err("certfile and keyfile must be set together")
        }
    }

    pub fn client_config(&self) -> Result<Arc<ClientConfig>, postrider_credentials::Unusable> {
        let trust = Trust::ChainAndName(self.roots.as_deref().map_or(Roots::System, Roots::File));
        postrider_credentials::client_config(trust, self.certificate.as_deref().zip(self.key.as_deref()))
    }
}

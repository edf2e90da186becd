//! Combines the comma-separated lists `host`, `hostaddr` and `port`.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;

use super::error::{UrlError, invalid};
use super::parameters::Parameters;

/// One server to try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    /// The name that a certificate must match, the address if `hostaddr` gives one, and the port.
    Tcp(String, Option<IpAddr>, u16),
    /// The socket directory, and the port in the socket's name.
    Unix(PathBuf, u16),
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Tcp(name, _, port) if name.contains(':') => write!(f, "[{name}]:{port}"),
            Host::Tcp(name, _, port) => write!(f, "{name}:{port}"),
            Host::Unix(folder, port) => write!(f, "{}:{port}", folder.display()),
        }
    }
}

pub(super) fn hosts(parameters: &Parameters) -> Result<Vec<Host>, UrlError> {
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(|name| {
        parameters.get(name).map_or_else(Vec::new, |list| list.split(',').map(str::trim).collect())
    });
    let count = names.len().max(addresses.len()).max(1);
    if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
        return Err(invalid("hostaddr", "expected as many addresses as hosts"));
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(invalid("port", "expected one port, or as many as hosts"));
    }
    let host = |i: usize| {
        let port = match ports.get(i).or(ports.first()).copied().unwrap_or_default() {
            "" => 5432,
            port => port
                .parse::<NonZeroU16>()
                .map_err(|_| invalid("port", "expected a number from 1 to 65535"))?
                .get(),
        };
        let address: Option<IpAddr> = match addresses.get(i).copied().unwrap_or_default() {
            "" => None,
            address => Some(address.parse().map_err(|_| invalid("hostaddr", "expected an IP address"))?),
        };
        Ok(match (names.get(i).copied().unwrap_or_default(), address) {
            (folder, None) if folder.starts_with('/') => Host::Unix(folder.into(), port),
            // libpq's default is a socket directory that is chosen when it is built.
            ("", None) => Host::Tcp("localhost".to_owned(), None, port),
            (name, Some(address)) if name.is_empty() || name.starts_with('/') => {
                Host::Tcp(address.to_string(), Some(address), port)
            }
            (name, _) if name.contains(['@', ';', '=']) => {
                return Err(invalid("host", "expected a host name, an address or a socket directory"));
            }
            (name, address) => Host::Tcp(name.to_owned(), address, port),
        })
    };
    (0..count).map(host).collect()
}

//! Builds the TLS configuration. The broker's certificate chain and host name are always verified.

use std::sync::Arc;

use postrider_credentials::{Purpose, Roots, Trust};
use rustls::ClientConfig;

use crate::endpoint::TlsFiles;
use crate::outage::{Outage, OutageKind};

/// Builds the configuration, reading the files with blocking I/O.
pub(crate) fn client_config(files: &TlsFiles) -> Result<Arc<ClientConfig>, Outage> {
    let roots = files.cacertfile.as_deref().map_or(Roots::System, Roots::File);
    let identity = files.identity.as_ref().map(|(certificate, key)| (&**certificate, &**key));
    postrider_credentials::client_config(Trust::ChainAndName(roots), identity).map_err(|file| {
        let parameter = match file.purpose {
            Purpose::Roots => "cacertfile",
            Purpose::Certificate => "certfile",
            Purpose::Key => "keyfile",
            Purpose::Password => "the password",
        };
        Outage::new(OutageKind::Tls, format!("read {parameter} {file}"))
    })
}

//! Reads the revocation lists of `sslcrl`, and chooses the ones that decide.
//!
//! A file can hold several lists of one issuer, for example if each new list is appended. As in OpenSSL, the newest
//! list that is valid now decides. webpki would use the first, so it is given only the lists that are chosen here.

use std::path::Path;

use rustls_pki_types::CertificateRevocationListDer;
use rustls_pki_types::pem::PemObject as _;
use webpki::OwnedCertRevocationList;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT;
use x509_parser::prelude::{CertificateRevocationList, ParsedExtension, X509Certificate, parse_x509_crl};

/// Reads all lists in a PEM file, which must contain at least one.
pub(crate) fn read(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let unreadable = || format!("{} is not a readable PEM revocation list", path.display());
    let text =
        crate::file::read_revocation_lists(path).map_err(|error| format!("{}: {error}", unreadable()))?;
    let lists = CertificateRevocationListDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    lists.ok().filter(|lists| !lists.is_empty()).ok_or_else(unreadable)
}

/// Checks that webpki supports a list.
pub(crate) fn check_format(list: &CertificateRevocationListDer<'_>) -> Result<(), String> {
    let what = match OwnedCertRevocationList::from_der(list) {
        Ok(_) => return Ok(()),
        Err(webpki::Error::UnsupportedDeltaCrl) => "is a delta list",
        Err(webpki::Error::UnsupportedIndirectCrl) => "is an indirect list",
        Err(_) if parse_x509_crl(list).is_ok_and(|(_, list)| list.version().is_none()) => {
            "has version 1 (`openssl ca` writes version 2 if `crlnumber` is configured)"
        }
        Err(_) => "is damaged or uses an unsupported feature",
    };
    Err(format!(
        "a revocation list in it {what}; only complete version 2 lists with a next update are supported"
    ))
}

/// A revocation list in both forms.
pub(crate) struct List<'a> {
    pub(crate) der: &'a CertificateRevocationListDer<'static>,
    pub(crate) parsed: CertificateRevocationList<'a>,
}

/// Returns the lists that decide about the certificates of `issuer`, newest first. There is more than one only if the
/// issuer divides its certificates among several distribution points.
pub(crate) fn deciding<'a>(
    lists: &'a [CertificateRevocationListDer<'static>],
    issuer: &X509Certificate<'_>,
    now: i64,
) -> Vec<List<'a>> {
    let lists = lists.iter().filter_map(|der| Some(List { der, parsed: parse_x509_crl(der).ok()?.1 }));
    let mut lists: Vec<_> = lists.filter(|list| list.names_issuer(issuer) && list.is_valid_at(now)).collect();
    // Times are given in seconds, so two lists can have the same one.
    lists.sort_by(|a, b| {
        let (a, b) = (&a.parsed, &b.parsed);
        (b.last_update(), b.crl_number()).cmp(&(a.last_update(), a.crl_number()))
    });
    let mut newest: Vec<List<'_>> = Vec::new();
    for list in lists {
        if newest.iter().all(|newer| newer.distribution_point() != list.distribution_point()) {
            newest.push(list);
        }
    }
    newest
}

impl List<'_> {
    pub(crate) fn revokes(&self, certificate: &X509Certificate<'_>) -> bool {
        self.parsed.iter_revoked_certificates().any(|entry| *entry.serial() == certificate.serial)
    }

    /// An authority can keep its name when it replaces its key, so the key identifier must also match.
    fn names_issuer(&self, issuer: &X509Certificate<'_>) -> bool {
        let wanted =
            self.parsed.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
                _ => None,
            });
        self.parsed.issuer().as_raw() == issuer.subject().as_raw()
            && wanted.zip(crate::legacy::key_identifier(issuer)).is_none_or(|(wanted, key)| wanted.0 == key)
    }

    fn is_valid_at(&self, now: i64) -> bool {
        self.parsed.last_update().timestamp() <= now
            && self.parsed.next_update().is_none_or(|next| now < next.timestamp())
    }

    fn distribution_point(&self) -> Option<&[u8]> {
        let extension = self.parsed.tbs_cert_list.find_extension(&OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
        extension.map(|extension| extension.value)
    }
}

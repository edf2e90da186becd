//! Builds the path from a server's certificate to a root, and checks it as OpenSSL does for libpq.
//!
//! webpki trusts every certificate that it is given as a root, whatever its dates, extensions or issuer, and it ignores
//! key usages. It is therefore given only the path that has passed the checks here.

use std::fmt;
use std::sync::Arc;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::{CertificateError, OtherError};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

use crate::unsupported::{self, SUPPORTED_ALGORITHMS};
use crate::{legacy, revocation};

/// The longest path, as in webpki. It also ends a cycle of certificates that have signed each other.
const LENGTH_MAX: usize = 8;

/// A certificate in both forms.
#[derive(Clone)]
pub(crate) struct Certificate<'a> {
    pub(crate) der: &'a CertificateDer<'a>,
    pub(crate) parsed: X509Certificate<'a>,
}

/// The trusted certificates and the rules for using them.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    /// Whether a path must end in a self-signed certificate. Otherwise it may end in any trusted one.
    pub(crate) needs_root: bool,
}

impl Store {
    /// Returns the checked path, from `leaf` to a trusted certificate. It does not check names, name constraints or
    /// revocation.
    pub(crate) fn path<'a>(
        &'a self,
        leaf: &'a CertificateDer<'a>,
        presented: &'a [CertificateDer<'a>],
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Vec<Certificate<'a>>, CertificateError> {
        let now = now.as_secs().cast_signed();
        let parse = |der: &'a CertificateDer<'a>| Some(Certificate { der, parsed: legacy::parse(der)? });
        let trusted: Vec<_> = self.trusted.iter().filter_map(parse).collect();
        let presented: Vec<_> = presented.iter().filter_map(parse).collect();
        let mut path = vec![parse(leaf).ok_or(CertificateError::BadEncoding)?];
        loop {
            let last = &path[path.len() - 1];
            let is_trusted = trusted.iter().any(|certificate| certificate.der == last.der);
            if is_trusted && last.is_self_signed() {
                break;
            }
            // A trusted issuer takes precedence, even if it has expired and the server presents its successor.
            let issuer = last.issuer_among(&trusted, now, algorithms);
            let issuer =
                issuer.or_else(|| last.issuer_among(&presented, now, algorithms).filter(|_| !is_trusted));
            match issuer.filter(|_| path.len() < LENGTH_MAX && !(self.needs_root && last.is_self_signed())) {
                Some(issuer) => path.push(issuer.clone()),
                None if is_trusted && !self.needs_root => break,
                None if is_trusted => return Err(last.refusal(NO_ROOT)),
                None => return Err(last.unknown_issuer(trusted.iter().chain(&presented), algorithms)),
            }
        }
        for (depth, certificate) in path.iter().enumerate() {
            certificate.check_dates(now, depth == 0)?;
            let is_last = depth + 1 == path.len();
            let problem = certificate.extension_problem(depth == 0).or_else(|| match depth {
                0 => None,
                _ => certificate.authority_problem(&path[1..depth], is_last).map(str::to_owned),
            });
            if let Some(problem) = problem {
                return Err(certificate.refusal(&problem));
            }
        }
        Ok(path)
    }

    /// Checks every certificate of `path` against its issuer's lists, and returns those lists. Unlike webpki, this also
    /// checks the root, and ignores lists that are not valid yet.
    pub(crate) fn check_revocation(
        &self,
        path: &[Certificate<'_>],
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, CertificateError> {
        let mut used = Vec::new();
        if self.revoked.is_empty() {
            return Ok(used);
        }
        for (depth, certificate) in path.iter().enumerate() {
            let issuer = path.get(depth + 1).unwrap_or(certificate);
            let lists = revocation::deciding(&self.revoked, &issuer.parsed, now.as_secs().cast_signed());
            if lists.is_empty() {
                return Err(issuer.refusal(NO_LIST));
            }
            for list in lists {
                let (signed, signature) =
                    (list.parsed.tbs_cert_list.as_ref(), &list.parsed.signature_value.data);
                if !legacy::is_signed_by(&issuer.parsed, algorithms.all, signed, signature) {
                    return Err(issuer.refusal(&format!("{UNSIGNED_LIST}; {SUPPORTED_ALGORITHMS}")));
                }
                if list.revokes(&certificate.parsed) {
                    return Err(certificate.refusal("is revoked"));
                }
                used.push(list.der.clone());
            }
        }
        Ok(used)
    }
}

impl<'a> Certificate<'a> {
    fn extensions(&self) -> impl Iterator<Item = &ParsedExtension<'a>> {
        self.parsed.extensions().iter().map(x509_parser::prelude::X509Extension::parsed_extension)
    }

    /// Whether the names and key identifiers designate `issuer`.
    fn names_issuer(&self, issuer: &Certificate<'_>) -> bool {
        let key = legacy::key_identifier(&issuer.parsed);
        self.parsed.issuer().as_raw() == issuer.parsed.subject().as_raw()
            && self.extensions().all(|extension| {
                let ParsedExtension::AuthorityKeyIdentifier(wanted) = extension else { return true };
                wanted.key_identifier.as_ref().zip(key).is_none_or(|(wanted, key)| wanted.0 == key)
                    && wanted.authority_cert_serial.is_none_or(|serial| serial == issuer.parsed.raw_serial())
            })
    }

    /// A root's own signature proves nothing, and often uses SHA-1, so it is not verified.
    fn is_self_signed(&self) -> bool {
        self.names_issuer(self)
    }

    /// The certificate that has signed this one, preferably one that is valid now.
    fn issuer_among<'c>(
        &self,
        candidates: &'c [Certificate<'a>],
        now: i64,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Option<&'c Certificate<'a>> {
        let (signed, signature) = (self.parsed.tbs_certificate.as_ref(), &self.parsed.signature_value.data);
        let issuers = candidates.iter().filter(|issuer| {
            self.names_issuer(issuer)
                && legacy::is_signed_by(&issuer.parsed, algorithms.all, signed, signature)
        });
        issuers.min_by_key(|issuer| issuer.check_dates(now, false).is_err())
    }

    /// Explains why none of `candidates` was accepted as the issuer.
    fn unknown_issuer<'c>(
        &self,
        candidates: impl Iterator<Item = &'c Certificate<'c>>,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> CertificateError {
        // A self-signed certificate only needs to be trusted, whatever its signature.
        let mut named = candidates.filter(|issuer| !self.is_self_signed() && self.names_issuer(issuer));
        match named.find_map(|issuer| unsupported::signature(&self.parsed, &issuer.parsed, algorithms)) {
            Some(signature) => {
                self.refusal(&format!("has an unsupported signature, {signature}; {SUPPORTED_ALGORITHMS}"))
            }
            None => refusal(UNKNOWN_ISSUER.to_owned()),
        }
    }

    fn check_dates(&self, now: i64, is_leaf: bool) -> Result<(), CertificateError> {
        let (from, to) = (self.parsed.validity().not_before, self.parsed.validity().not_after);
        if now < from.timestamp() {
            return Err(self.refusal(&format!("is not valid before {from}")));
        }
        if now > to.timestamp() {
            let advice = if is_leaf { "" } else { "; replace it in the trusted file or on the server" };
            return Err(self.refusal(&format!("expired on {to}{advice}")));
        }
        Ok(())
    }

    fn extension_problem(&self, is_leaf: bool) -> Option<String> {
        self.parsed.extensions().iter().find_map(|extension| {
            let allowed = match extension.parsed_extension() {
                ParsedExtension::ExtendedKeyUsage(usage) => usage.server_auth,
                ParsedExtension::KeyUsage(usage) if is_leaf => {
                    usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
                }
                ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                ParsedExtension::NSCertType(kind) => !is_leaf || kind.ssl_server(),
                ParsedExtension::BasicConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::PolicyConstraints(_)
                | ParsedExtension::PolicyMappings(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::CRLDistributionPoints(_) => true,
                _ => {
                    return extension
                        .critical
                        .then(|| unsupported_extension(&unsupported::name(&extension.oid)));
                }
            };
            (!allowed).then(|| "has a key usage that does not allow this purpose".to_owned())
        })
    }

    /// `below` holds the intermediate certificates between this one and the server's.
    fn authority_problem(&self, below: &[Certificate<'_>], is_last: bool) -> Option<&'static str> {
        let (is_authority, length_max) = match self.parsed.basic_constraints() {
            Ok(Some(constraints)) => (constraints.value.ca, constraints.value.path_len_constraint),
            // Old roots have no basic constraints.
            Ok(None) if is_last => (
                self.parsed.version() == X509Version::V1 || matches!(self.parsed.key_usage(), Ok(Some(_))),
                None,
            ),
            _ => (false, None),
        };
        let length =
            below.iter().filter(|c| c.parsed.subject().as_raw() != c.parsed.issuer().as_raw()).count();
        if !is_authority {
            return Some("has signed another certificate but is not a certificate authority");
        }
        length_max.is_some_and(|max| length > max as usize).then_some("does not allow a chain of this length")
    }

    pub(crate) fn refusal(&self, problem: &str) -> CertificateError {
        refusal(format!("the certificate {:?} {problem}", self.parsed.subject().to_string()))
    }
}

const UNKNOWN_ISSUER: &str = "UnknownIssuer: the certificate is not signed by a trusted authority; trust its issuer, \
    or configure the server to send its intermediate certificates";
const NO_ROOT: &str = "is trusted but is not a root; add the certificate of its issuer to sslrootcert";
const NO_LIST: &str = "has no revocation list in sslcrl that is valid now; add the current list of each authority \
    in the chain";
const UNSIGNED_LIST: &str = "has a revocation list in sslcrl whose signature is wrong or unsupported";

pub(crate) fn unsupported_extension(name: &str) -> String {
    format!(
        "has an unsupported critical extension, {name}; reissue it without marking that extension as critical"
    )
}

pub(crate) fn refusal(reason: String) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(Refusal(reason))))
}

#[derive(thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

/// rustls prints this kind of error with `Debug`.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

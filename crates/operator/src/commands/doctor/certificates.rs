//! Warns about TLS certificates that have expired or will expire soon.

use std::time::{SystemTime, UNIX_EPOCH};

use postrider_service::metrics::Side;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::finding::{Finding, Level};
use super::list::Code;

/// Automatic renewal normally happens 30 days before expiry, so an earlier warning would be noise.
const WARNING_PERIOD_S: i64 = 30 * 86_400;

/// Checks the server's and the client's chain.
pub(super) fn check(side: Side, server: &[impl AsRef<[u8]>], client: &[impl AsRef<[u8]>]) -> Vec<Finding> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let reload_command = match side {
        Side::Postgres => "select pg_reload_conf()",
        Side::Broker => "rabbitmqctl eval 'ssl:clear_pem_cache().'",
    };
    let server = describe_expiry(server, "the server", now).map(|what| {
        let why =
            "clients that verify it cannot connect after that date; install a new certificate and reload it";
        Finding::new(Code::ServerCertificate, side, Level::Warning, what, why.to_owned()).fix(reload_command)
    });
    let client = describe_expiry(client, "this relay", now).map(|what| {
        let why =
            "the server rejects the relay after that date; replace the certificate file named in the URL";
        Finding::new(Code::ClientCertificate, side, Level::Warning, what, why.to_owned())
    });
    server.into_iter().chain(client).collect()
}

/// Describes the certificate of the chain that expires first, if it expires soon.
///
/// Certificates that cannot be parsed here are skipped, since the TLS handshake accepted them.
fn describe_expiry(chain: &[impl AsRef<[u8]>], owner: &str, now: i64) -> Option<String> {
    let read = chain.iter().filter_map(|der| X509Certificate::from_der(der.as_ref()).ok());
    let (_, first) = read.min_by_key(|(_, certificate)| certificate.validity().not_after.timestamp())?;
    let (valid_from, valid_until) = (first.validity().not_before, first.validity().not_after);
    expires_soon(valid_from.timestamp(), valid_until.timestamp(), now).then(|| {
        let (subject, date) = (first.subject().to_string(), valid_until.to_datetime().date());
        let verb = if valid_until.timestamp() <= now { "expired" } else { "expires" };
        format!("the certificate {subject:?} of {owner} {verb} on {date}")
    })
}

/// Whether the remaining time is below both [`WARNING_PERIOD_S`] and a quarter of the validity period.
fn expires_soon(valid_from: i64, valid_until: i64, now: i64) -> bool {
    valid_until - now < WARNING_PERIOD_S.min((valid_until - valid_from) / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_period_scales_with_the_validity_period() {
        const DAY: i64 = 86_400;
        for (life, left, expected) in [
            (365, 31, false),
            (365, 29, true),
            (90, 23, false),
            (90, 22, true),
            (4, 2, false),
            (365, -1, true),
        ] {
            assert_eq!(expires_soon(0, life * DAY, (life - left) * DAY), expected, "{left} of {life} days");
        }
    }
}

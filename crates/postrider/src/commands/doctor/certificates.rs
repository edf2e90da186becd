//! Certificates that end soon.

use std::time::{SystemTime, UNIX_EPOCH};

use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::finding::{Finding, Level};
use super::list::Code;
use crate::http::metrics::Side;

/// Most authorities give 90 days or a year, and whatever renews by itself has done it by then.
const LEFT_MAX_S: i64 = 30 * 86_400;

/// One that ends, by its holder's name.
#[derive(Debug, PartialEq, Eq)]
struct Ending {
    subject: String,
    on: String,
    is_over: bool,
}

/// What is to be said of both chains; `renewed`: what lets the server take up a new one.
pub(super) fn judge(
    side: Side,
    server: &[impl AsRef<[u8]>],
    client: &[impl AsRef<[u8]>],
    renewed: &str,
) -> Vec<Finding> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let now = i64::try_from(now).unwrap_or(i64::MAX);
    let finding = |code, whose: &str, why: &str, Ending { subject, on, is_over }: Ending| {
        let verb = if is_over { "ended" } else { "ends" };
        Finding::new(
            code,
            side,
            Level::Warning,
            format!("the certificate {subject:?} {whose} {verb} on {on}"),
            why,
        )
    };
    let theirs = first_ending(server, now).map(|ending| {
        let why = "who checks it then does not connect any more; once there is a new one in its place, the server takes it up \
                   by this";
        finding(Code::ServerCertificate, "of the server", why, ending).cure(renewed)
    });
    let ours = first_ending(client, now).map(|ending| {
        let why =
            "the server will not let the relay in any more; put a new one into the file that the URL names";
        finding(Code::ClientCertificate, "of this relay", why, ending)
    });
    theirs.into_iter().chain(ours).collect()
}

/// The first to end, if that is soon. What cannot be read is not ours to judge: TLS has taken it.
fn first_ending(chain: &[impl AsRef<[u8]>], now: i64) -> Option<Ending> {
    let read = chain.iter().filter_map(|der| X509Certificate::from_der(der.as_ref()).ok());
    let (_, first) = read.min_by_key(|(_, certificate)| certificate.validity().not_after.timestamp())?;
    let (begins, ends) = (first.validity().not_before.timestamp(), first.validity().not_after.timestamp());
    is_soon(begins, ends, now).then(|| Ending {
        subject: first.subject().to_string(),
        on: first.validity().not_after.to_datetime().date().to_string(),
        is_over: ends <= now,
    })
}

/// Less than a quarter of its life is left, and less than [`LEFT_MAX_S`].
fn is_soon(begins: i64, ends: i64, now: i64) -> bool {
    ends - now < LEFT_MAX_S.min((ends - begins) / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lives_are_not_always_at_their_end() {
        const DAY: i64 = 86_400;
        for (life, left, expected) in [
            (365, 31, false),
            (365, 29, true),
            (90, 23, false),
            (90, 22, true),
            (4, 2, false),
            (365, -1, true),
        ] {
            assert_eq!(is_soon(0, life * DAY, (life - left) * DAY), expected, "{left} of {life} days");
        }
    }
}

//! Answers the authentication requests of a replication connection, without I/O.
//!
//! Only these sequences of requests are accepted, and only the last one if `channel_binding` is `require`:
//!
//! - `Ok`
//! - `CleartextPassword`, `Ok`
//! - `MD5Password`, `Ok`
//! - `SASL`, `SASLContinue`, `SASLFinal`, `Ok` with SCRAM-SHA-256
//! - the same with SCRAM-SHA-256-PLUS
//!
//! A server therefore cannot abandon SCRAM to ask for the password, or skip the proof that it knows the password.
//! tokio-postgres applies the same rules to the SQL connections.

use bytes::BytesMut;
use pgwire_replication::protocol::messages::auth::{
    CLEARTEXT_PASSWORD, MD5_PASSWORD, OK, SASL, SASL_CONTINUE, SASL_FINAL,
};
use pgwire_replication::protocol::{BackendMessage, parse_auth_request};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::frontend;
use tokio_postgres::config::ChannelBinding;

use super::sqlstate::NO_PASSWORD;
use super::wire::WireError;

/// The inputs of a login.
pub(super) struct Login<'a> {
    pub(super) user: &'a str,
    pub(super) password: Option<&'a str>,
    pub(super) channel_binding: ChannelBinding,
    /// The hash of the server's certificate, if the channel can be bound.
    pub(super) hash: Option<Vec<u8>>,
}

/// What the server must send next.
pub(super) enum Expected {
    Method,
    SaslContinue(ScramSha256),
    SaslFinal(ScramSha256),
    Ok,
}

impl Login<'_> {
    /// Appends the answer to a message, if it needs one, to `out`. Returns `None` once the login is complete.
    pub(super) fn answer(
        &self,
        expected: Expected,
        request: &BackendMessage,
        out: &mut BytesMut,
    ) -> Result<Option<Expected>, WireError> {
        let unexpected = || WireError::connection("the server sent an unexpected message during the login");
        if !request.is_auth_request() {
            return Err(unexpected());
        }
        let (code, data) = parse_auth_request(&request.payload)?;
        Ok(Some(match (expected, code) {
            (Expected::Method, SASL) => Expected::SaslContinue(self.start_scram(data, out)?),
            (Expected::Method, OK) => return self.allow_unbound().map(|()| None),
            (Expected::Method, CLEARTEXT_PASSWORD) => {
                self.allow_unbound()?;
                frontend::password_message(self.password()?, out)?;
                Expected::Ok
            }
            (Expected::Method, MD5_PASSWORD) => {
                self.allow_unbound()?;
                let salt = data.try_into().map_err(|_| unexpected())?;
                let hash = md5_hash(self.user.as_bytes(), self.password()?, salt);
                frontend::password_message(hash.as_bytes(), out)?;
                Expected::Ok
            }
            (Expected::Method, _) => return Err(unsupported()),
            (Expected::SaslContinue(mut scram), SASL_CONTINUE) => {
                scram.update(data)?;
                frontend::sasl_response(scram.message(), out)?;
                Expected::SaslFinal(scram)
            }
            (Expected::SaslFinal(mut scram), SASL_FINAL) => {
                scram.finish(data)?;
                Expected::Ok
            }
            (Expected::Ok, OK) => return Ok(None),
            _ => return Err(unexpected()),
        }))
    }

    fn start_scram(&self, mechanisms: &[u8], out: &mut BytesMut) -> Result<ScramSha256, WireError> {
        let offers = |name: &str| mechanisms.split(|&byte| byte == 0).any(|offer| offer == name.as_bytes());
        let hash = self.hash.clone().filter(|_| self.channel_binding != ChannelBinding::Disable);
        let (mechanism, binding) = match hash {
            Some(hash) if offers(SCRAM_SHA_256_PLUS) => {
                (SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash))
            }
            _ if !offers(SCRAM_SHA_256) => return Err(unsupported()),
            // This tells the server that the client could bind, so it notices if its offer was removed on the way.
            Some(_) => (SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
        };
        if mechanism != SCRAM_SHA_256_PLUS {
            self.allow_unbound()?;
        }
        let scram = ScramSha256::new(self.password()?, binding);
        frontend::sasl_initial_response(mechanism, scram.message(), out)?;
        Ok(scram)
    }

    fn allow_unbound(&self) -> Result<(), WireError> {
        if self.channel_binding == ChannelBinding::Require {
            return Err(WireError::connection("the server did not use channel binding"));
        }
        Ok(())
    }

    fn password(&self) -> Result<&[u8], WireError> {
        let missing = || WireError::Server { code: "28P01".to_owned(), message: NO_PASSWORD.to_owned() };
        self.password.map(str::as_bytes).ok_or_else(missing)
    }
}

fn unsupported() -> WireError {
    WireError::connection("the server asks for an unsupported authentication method")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every request that a server without the password can make.
    const REQUESTS: [&str; 9] =
        ["ok", "cleartext", "md5", "gss", "scram", "scram-plus", "continue", "wrong-final", "ready"];

    /// Returns whether the client considers itself logged in, and the requests that it has answered.
    fn play<'a>(login: &Login<'_>, requests: &[&'a str]) -> (bool, Vec<&'a str>) {
        let (mut expected, mut out, mut answered) = (Expected::Method, BytesMut::new(), Vec::new());
        for &request in requests {
            let sent = String::from_utf8_lossy(&out).into_owned();
            let nonce = sent.rsplit_once(",r=").map_or("", |(_, nonce)| nonce);
            let (tag, code, data) = match request {
                "ok" => (b'R', OK, String::new()),
                "cleartext" => (b'R', CLEARTEXT_PASSWORD, String::new()),
                "md5" => (b'R', MD5_PASSWORD, "salt".to_owned()),
                "gss" => (b'R', 7, String::new()),
                "scram" => (b'R', SASL, "SCRAM-SHA-256\0\0".to_owned()),
                "scram-plus" => (b'R', SASL, "SCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0".to_owned()),
                "continue" => (b'R', SASL_CONTINUE, format!("r={nonce}x,s=c2FsdA==,i=1")),
                "wrong-final" => (b'R', SASL_FINAL, "v=c2FsdA==".to_owned()),
                _ => (b'Z', OK, String::new()),
            };
            out.clear();
            let payload = [&code.to_be_bytes(), data.as_bytes()].concat().into();
            let result = login.answer(expected, &BackendMessage { tag, payload }, &mut out);
            if !out.is_empty() {
                answered.push(request);
            }
            match result {
                Ok(Some(next)) => expected = next,
                ended => return (ended.is_ok(), answered),
            }
        }
        (false, answered)
    }

    fn all_sequences() -> impl Iterator<Item = [&'static str; 4]> {
        let n = REQUESTS.len();
        (0..n.pow(4)).map(move |index| [0, 1, 2, 3].map(|digit| REQUESTS[index / n.pow(digit) % n]))
    }

    fn login(channel_binding: ChannelBinding, hash: Option<Vec<u8>>) -> Login<'static> {
        Login { user: "u", password: Some("secret"), channel_binding, hash }
    }

    #[test]
    fn required_channel_binding_answers_only_a_bound_exchange() {
        let (bindable, unbindable) =
            (login(ChannelBinding::Require, Some(vec![1; 32])), login(ChannelBinding::Require, None));
        for requests in all_sequences() {
            let allowed = requests.iter().zip(["scram-plus", "continue"]).take_while(|(a, b)| *a == b);
            let allowed = allowed.map(|(_, request)| request).collect();
            assert_eq!(play(&bindable, &requests), (false, allowed), "{requests:?}");
            assert_eq!(play(&unbindable, &requests), (false, Vec::new()), "{requests:?}");
        }
    }

    #[test]
    fn a_server_cannot_change_the_method_or_skip_its_proof() {
        let login = login(ChannelBinding::Prefer, Some(vec![1; 32]));
        for requests in all_sequences() {
            let expected = match requests {
                ["ok", ..] => (true, vec![]),
                [method @ ("cleartext" | "md5"), next, ..] => (next == "ok", vec![method]),
                [method @ ("scram" | "scram-plus"), "continue", ..] => (false, vec![method, "continue"]),
                [method @ ("scram" | "scram-plus"), ..] => (false, vec![method]),
                _ => (false, vec![]),
            };
            assert_eq!(play(&login, &requests), expected, "{requests:?}");
        }
    }
}

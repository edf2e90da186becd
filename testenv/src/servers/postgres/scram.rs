//! Stores passwords so that logging in is cheap.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::{digest, hmac, pbkdf2};

const SALT: &[u8] = b"postrider-tests!";

/// Returns a SCRAM-SHA-256 secret (RFC 5803) with one iteration, which `ALTER ROLE` accepts in place of `password`.
///
/// With the server's default of 4096 iterations, logins take a tenth of a typical test's CPU time. Use this only
/// for Rust clients and libpq, because other drivers may insist on that minimum.
pub fn fast_password(password: &str) -> String {
    let mut salted = [0; digest::SHA256_OUTPUT_LEN];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, NonZeroU32::MIN, SALT, password.as_bytes(), &mut salted);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let stored_key = digest::digest(&digest::SHA256, hmac::sign(&key, b"Client Key").as_ref());
    let server_key = hmac::sign(&key, b"Server Key");
    let [salt, stored_key, server_key] =
        [SALT, stored_key.as_ref(), server_key.as_ref()].map(|bytes| BASE64_STANDARD.encode(bytes));
    format!("SCRAM-SHA-256$1:{salt}${stored_key}:{server_key}")
}

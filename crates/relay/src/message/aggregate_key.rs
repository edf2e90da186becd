//! Identifies an aggregate, the unit within which events are delivered in order.

use std::str::FromStr;
use std::sync::Arc;

use sha2::{Digest, Sha256};

/// Keys up to this size are assembled on the stack, which saves an allocation.
const STACK_KEY_BYTES: usize = 128;

/// An aggregate's type and id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AggregateKey(Arc<str>);

impl AggregateKey {
    /// Joins the two parts with a NUL character, which PostgreSQL text cannot contain.
    pub fn new(aggregate_type: &str, aggregate_id: &str) -> AggregateKey {
        let bytes = aggregate_type.len() + 1 + aggregate_id.len();
        let mut buffer = [0; STACK_KEY_BYTES];
        let Some(key) = buffer.get_mut(..bytes) else {
            return AggregateKey(format!("{aggregate_type}\0{aggregate_id}").into());
        };
        key[..aggregate_type.len()].copy_from_slice(aggregate_type.as_bytes());
        key[aggregate_type.len() + 1..].copy_from_slice(aggregate_id.as_bytes());
        AggregateKey(std::str::from_utf8(key).expect("both parts are UTF-8").into())
    }

    /// All keys that have the same `TYPE/ID` text as this one. There are several if either part contains a
    /// slash.
    pub fn readings(&self) -> Vec<AggregateKey> {
        let text = self.0.replacen('\0', "/", 1);
        let slashes = text.match_indices('/').map(|(at, _)| at);
        slashes.map(|at| AggregateKey::new(&text[..at], &text[at + 1..])).collect()
    }

    /// The aggregate's type and id.
    pub fn parts(&self) -> (&str, &str) {
        self.0.split_once('\0').unwrap_or((&self.0, ""))
    }
}

/// A fixed-size aggregate key for the quarantine table: the first 16 bytes of the SHA-256 of the type, a NUL and
/// the id, in UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AggregateHash(pub [u8; 16]);

impl AggregateHash {
    /// Hashes `key`.
    pub fn of(key: &AggregateKey) -> Self {
        Self(*Sha256::digest(key.0.as_bytes()).first_chunk().expect("a SHA-256 digest has 32 bytes"))
    }

    pub(crate) fn from_hex(digits: &str) -> Option<Self> {
        hex::FromHex::from_hex(digits).ok().map(Self)
    }
}

/// Parses `TYPE/ID`, splitting at the first slash. [`AggregateKey::readings`] returns the other possible
/// splits.
impl FromStr for AggregateKey {
    type Err = AggregateKeyError;

    fn from_str(text: &str) -> Result<Self, AggregateKeyError> {
        let (aggregate_type, id) = text.split_once('/').ok_or(AggregateKeyError)?;
        Ok(AggregateKey::new(aggregate_type, id))
    }
}

/// The text has no slash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected TYPE/ID, such as order/42")]
pub struct AggregateKeyError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_type_and_id_apart() {
        assert_ne!(AggregateKey::new("a", "bc"), AggregateKey::new("ab", "c"));
        let all = "a/b/c".parse::<AggregateKey>().unwrap().readings();
        assert_eq!(all, [AggregateKey::new("a", "b/c"), AggregateKey::new("a/b", "c")]);
        let long = "é".repeat(STACK_KEY_BYTES);
        for (kind, id) in [("a", "bc"), ("", ""), ("é", "ü"), ("a", &*long), (&*long, "b")] {
            assert_eq!(AggregateKey::new(kind, id).parts(), (kind, id));
        }
    }

    #[test]
    fn the_type_of_an_aggregate_ends_at_the_first_slash() {
        assert_eq!("order/a/b".parse(), Ok(AggregateKey::new("order", "a/b")));
        assert_eq!("order/".parse(), Ok(AggregateKey::new("order", "")));
        assert_eq!("order".parse::<AggregateKey>(), Err(AggregateKeyError));
    }
}

//! The different ways in which an id or an aggregate that an operator names can be stored.

use postrider_relay::AggregateKey;
use postrider_relay::quarantine::AggregateHash;

/// The form in which PostgreSQL prints the UUID, if `text` is one.
pub fn canonical_uuid(text: &str) -> Option<String> {
    let digits = text.replace(['{', '-', '}'], "").to_ascii_lowercase();
    let is_uuid = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_uuid.then(|| [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]).join("-"))
}

/// The ids as they were given, and those that are UUIDs also as PostgreSQL prints them.
pub fn id_spellings(ids: &[String]) -> Vec<String> {
    ids.iter().cloned().chain(ids.iter().filter_map(|id| canonical_uuid(id))).collect()
}

/// The values of the column `aggregate_key` for [`aggregate_spellings`].
pub fn aggregate_hashes(keys: &[AggregateKey]) -> Vec<Vec<u8>> {
    aggregate_spellings(keys).map(|key| AggregateHash::of(&key).0.to_vec()).collect()
}

/// Each name under which the events of these aggregates can be stored.
pub fn aggregate_spellings(keys: &[AggregateKey]) -> impl Iterator<Item = AggregateKey> {
    keys.iter().flat_map(AggregateKey::readings).flat_map(|key| {
        let (kind, id) = key.parts();
        canonical_uuid(id).map(|id| AggregateKey::new(kind, &id)).into_iter().chain([key])
    })
}

//! Matches routing keys as a topic exchange does.

use std::collections::BTreeSet;

/// Whether a binding of a topic exchange matches a key. `*` stands for one word and `#` for any number.
pub fn matches_topic(pattern: &str, key: &str) -> bool {
    let words: Vec<_> = key.split('.').filter(|_| !key.is_empty()).collect();
    // The numbers of words that the pattern so far can have consumed.
    let mut consumed = BTreeSet::from([0]);
    for part in pattern.split('.').filter(|_| !pattern.is_empty()) {
        let Some(&least) = consumed.first() else { return false };
        let fits = |at: &usize| words.get(*at).is_some_and(|word| part == "*" || part == *word);
        consumed = if part == "#" {
            (least..=words.len()).collect()
        } else {
            consumed.into_iter().filter(fits).map(|at| at + 1).collect()
        };
    }
    consumed.contains(&words.len())
}

/// Whether `*` or `#` is part of a longer word, where a topic exchange treats it as an ordinary character.
pub fn has_literal_wildcard(pattern: &str) -> bool {
    pattern.split('.').any(|word| word.len() > 1 && word.contains(['*', '#']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_patterns_match_by_word() {
        for (pattern, key, expected) in [
            ("order.*", "order.placed", true),
            ("order.*", "order", false),
            ("order.*", "order.a.b", false),
            ("order.#", "order", true),
            ("#.paid.#", "a.b.paid", true),
            ("#.*.x", "x", false),
            ("#", "", true),
            ("*", "", false),
            ("order", "orders", false),
        ] {
            assert_eq!(matches_topic(pattern, key), expected, "{pattern} {key}");
        }
    }
}

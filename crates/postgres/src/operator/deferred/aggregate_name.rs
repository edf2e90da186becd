//! Converts between the commands' spelling of an aggregate, `TYPE/ID`, and its name in the inbox.
//!
//! The libraries put a backslash before each slash and backslash of the type. A caller in SQL may use any name.

use postrider_relay::AggregateKey;

/// All names in the inbox that are spelled like this aggregate.
pub(super) fn stored(aggregate: &AggregateKey) -> Vec<String> {
    let escaped = |reading: &AggregateKey| {
        let (kind, id) = reading.parts();
        format!("{}/{id}", kind.replace('\\', r"\\").replace('/', r"\/"))
    };
    let (kind, id) = aggregate.parts();
    let verbatim = Some(format!("{kind}/{id}")).filter(|text| spelled(text) == *text);
    aggregate.readings().iter().map(escaped).chain(verbatim).collect()
}

/// Removes the escapes from a name. A name that no library would have built is returned unchanged.
pub(super) fn spelled(name: &str) -> String {
    let mut kind = String::new();
    let mut rest = name.chars();
    while let Some(character) = rest.next() {
        match character {
            '/' => return format!("{kind}/{}", rest.as_str()),
            '\\' => match rest.next() {
                Some(escaped @ ('\\' | '/')) => kind.push(escaped),
                _ => break,
            },
            _ => kind.push(character),
        }
    }
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_selected_by_its_spelling() {
        for (name, spelling) in [
            ("order/42", "order/42"),
            ("shop/order/42", "shop/order/42"),
            (r"shop\/order/42", "shop/order/42"),
            (r"App\\Order/a\\b", r"App\Order/a\\b"),
            (r"App\Order/42", r"App\Order/42"),
            (r"a\/b", r"a\/b"),
        ] {
            assert_eq!(spelled(name), spelling);
            let selected = stored(&spelling.parse().expect("an aggregate"));
            assert!(selected.iter().any(|other| other == name), "{name}: {selected:?}");
            assert!(selected.iter().all(|other| spelled(other) == spelling), "{name}: {selected:?}");
        }
    }
}

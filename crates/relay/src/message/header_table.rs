//! A header table in AMQP 0-9-1 wire format (section 4.2.5.5, with RabbitMQ's errata). It is encoded once,
//! when the row is mapped, and the publisher copies it into the frame.

use super::header_value::HeaderValue;

/// An encoded header table without its length prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HeaderTable(Vec<u8>);

impl HeaderTable {
    /// Clears the table and keeps its allocation.
    pub(crate) fn emptied(mut self) -> HeaderTable {
        self.0.clear();
        self
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity()
    }

    /// Appends a header. The caller must have checked that `name` fits in 255 bytes.
    pub(crate) fn push(&mut self, name: &str, value: HeaderValue<&str>) {
        let length = u8::try_from(name.len()).expect("a header's name has at most 255 bytes");
        self.0.push(length);
        self.0.extend_from_slice(name.as_bytes());
        match value {
            HeaderValue::Text(text) => {
                let length = u32::try_from(text.len()).expect("a PostgreSQL value is at most 1 GiB");
                self.0.push(b'S');
                self.0.extend_from_slice(&length.to_be_bytes());
                self.0.extend_from_slice(text.as_bytes());
            }
            HeaderValue::Bool(value) => self.0.extend_from_slice(&[b't', u8::from(value)]),
            HeaderValue::Int(value) => {
                self.0.push(b'I');
                self.0.extend_from_slice(&value.to_be_bytes());
            }
            HeaderValue::Long(value) => {
                self.0.push(b'l');
                self.0.extend_from_slice(&value.to_be_bytes());
            }
            HeaderValue::Timestamp(value) => {
                self.0.push(b'T');
                self.0.extend_from_slice(&value.to_be_bytes());
            }
        }
    }

    /// Appends a header, removing any existing one with that name.
    pub(crate) fn set(&mut self, name: &str, value: HeaderValue<&str>) {
        let mut from = 0;
        while let Some((existing, _, rest)) = first(&self.0[from..]) {
            let to = self.0.len() - rest.len();
            if existing == name {
                self.0.drain(from..to);
                break;
            }
            from = to;
        }
        self.push(name, value);
    }
}

/// The headers of a table, in order.
pub(crate) fn read(mut table: &[u8]) -> impl Iterator<Item = (&str, HeaderValue<&str>)> {
    std::iter::from_fn(move || {
        let (name, value, rest) = first(table)?;
        table = rest;
        Some((name, value))
    })
}

/// Splits off the first header. The input is trusted, because only [`HeaderTable::push`] writes tables.
fn first(table: &[u8]) -> Option<(&str, HeaderValue<&str>, &[u8])> {
    let text = |bytes| std::str::from_utf8(bytes).expect("the bytes were copied from a str");
    let (length, rest) = table.split_first()?;
    let (name, rest) = rest.split_at(usize::from(*length));
    let (kind, rest) = rest.split_first()?;
    let (value, rest) = match kind {
        b'S' => {
            let (length, rest) = rest.split_first_chunk()?;
            let (value, rest) = rest.split_at(usize::try_from(u32::from_be_bytes(*length)).ok()?);
            (HeaderValue::Text(text(value)), rest)
        }
        b't' => {
            let (value, rest) = rest.split_first()?;
            (HeaderValue::Bool(*value != 0), rest)
        }
        b'I' => {
            let (value, rest) = rest.split_first_chunk()?;
            (HeaderValue::Int(i32::from_be_bytes(*value)), rest)
        }
        b'T' => {
            let (value, rest) = rest.split_first_chunk()?;
            (HeaderValue::Timestamp(u64::from_be_bytes(*value)), rest)
        }
        _ => {
            let (value, rest) = rest.split_first_chunk()?;
            (HeaderValue::Long(i64::from_be_bytes(*value)), rest)
        }
    };
    Some((text(name), value, rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn value() -> impl Strategy<Value = HeaderValue> {
        prop_oneof![
            any::<String>().prop_map(|text| HeaderValue::Text(text.into())),
            any::<bool>().prop_map(HeaderValue::Bool),
            any::<i32>().prop_map(HeaderValue::Int),
            any::<i64>().prop_map(HeaderValue::Long),
            any::<u64>().prop_map(HeaderValue::Timestamp),
        ]
    }

    proptest! {
        #[test]
        fn tables_round_trip_and_set_replaces_a_header(
            headers in proptest::collection::vec(("[a-cé]{0,2}", value()), 0..8),
        ) {
            let (mut all, mut set) = (HeaderTable::default(), HeaderTable::default());
            let mut expected: Vec<(&str, &HeaderValue)> = Vec::new();
            for (name, value) in &headers {
                all.push(name, value.borrowed());
                set.set(name, value.borrowed());
                expected.retain(|(existing, _)| existing != name);
                expected.push((name, value));
            }
            let found: Vec<_> = read(all.as_bytes()).map(|(name, value)| (name.to_owned(), value.owned())).collect();
            prop_assert_eq!(&found, &headers);
            let found: Vec<_> = read(set.as_bytes()).collect();
            let expected: Vec<_> = expected.into_iter().map(|(name, value)| (name, value.borrowed())).collect();
            prop_assert_eq!(found, expected);
        }
    }
}

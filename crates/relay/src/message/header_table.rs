//! A header table in AMQP 0-9-1 wire format (section 4.2.5.5, with RabbitMQ's errata). It is encoded once,
//! when the row is mapped, and the publisher copies it into the frame.

use bytes::Buf as _;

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
                self.push_tagged(b'S', length.to_be_bytes());
                self.0.extend_from_slice(text.as_bytes());
            }
            HeaderValue::Bool(value) => self.push_tagged(b't', [value.into()]),
            HeaderValue::Int(value) => self.push_tagged(b'I', value.to_be_bytes()),
            HeaderValue::Long(value) => self.push_tagged(b'l', value.to_be_bytes()),
            HeaderValue::Timestamp(value) => self.push_tagged(b'T', value.to_be_bytes()),
        }
    }

    fn push_tagged<const N: usize>(&mut self, type_tag: u8, value: [u8; N]) {
        self.0.push(type_tag);
        self.0.extend_from_slice(&value);
    }

    /// Appends a header, removing any existing one with that name.
    pub(crate) fn set(&mut self, name: &str, value: HeaderValue<&str>) {
        let (mut rest, mut from) = (self.as_bytes(), 0);
        while let Some((existing, _)) = take_header(&mut rest) {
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
pub(crate) fn read_headers(mut table: &[u8]) -> impl Iterator<Item = (&str, HeaderValue<&str>)> {
    std::iter::from_fn(move || take_header(&mut table))
}

/// Splits off the first header. The input is trusted, because only [`HeaderTable::push`] writes tables.
fn take_header<'a>(table: &mut &'a [u8]) -> Option<(&'a str, HeaderValue<&'a str>)> {
    let text = |bytes| std::str::from_utf8(bytes).expect("the bytes were copied from a str");
    let length = usize::from(*table.split_off_first()?);
    let name = text(table.split_off(..length)?);
    let value = match table.get_u8() {
        b'S' => {
            let length = table.get_u32() as usize;
            HeaderValue::Text(text(table.split_off(..length)?))
        }
        b't' => HeaderValue::Bool(table.get_u8() != 0),
        b'I' => HeaderValue::Int(table.get_i32()),
        b'T' => HeaderValue::Timestamp(table.get_u64()),
        _ => HeaderValue::Long(table.get_i64()),
    };
    Some((name, value))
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
            let found: Vec<_> = read_headers(all.as_bytes()).map(|(name, value)| (name.to_owned(), value.owned())).collect();
            prop_assert_eq!(&found, &headers);
            let found: Vec<_> = read_headers(set.as_bytes()).collect();
            let expected: Vec<_> = expected.into_iter().map(|(name, value)| (name, value.borrowed())).collect();
            prop_assert_eq!(found, expected);
        }
    }
}

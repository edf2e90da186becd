//! One value of a header table.

/// A value in the header table, by its AMQP 0-9-1 type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(untagged)]
pub enum HeaderValue<T = Box<str>> {
    /// `S`, long string (never a short string: RabbitMQ does not accept one in a table).
    Text(T),
    /// `t`, boolean.
    Bool(bool),
    /// `I`, signed 32-bit integer.
    Int(i32),
    /// `l`, signed 64-bit integer.
    Long(i64),
    /// `T`, whole seconds since the Unix epoch.
    Timestamp(u64),
}

impl HeaderValue {
    /// Borrows the text, if any.
    pub(crate) fn borrowed(&self) -> HeaderValue<&str> {
        match self {
            HeaderValue::Text(text) => HeaderValue::Text(text),
            HeaderValue::Bool(value) => HeaderValue::Bool(*value),
            HeaderValue::Int(value) => HeaderValue::Int(*value),
            HeaderValue::Long(value) => HeaderValue::Long(*value),
            HeaderValue::Timestamp(value) => HeaderValue::Timestamp(*value),
        }
    }
}

impl HeaderValue<&str> {
    /// Copies the text, if any.
    pub fn owned(self) -> HeaderValue {
        match self {
            HeaderValue::Text(text) => HeaderValue::Text(text.into()),
            HeaderValue::Bool(value) => HeaderValue::Bool(value),
            HeaderValue::Int(value) => HeaderValue::Int(value),
            HeaderValue::Long(value) => HeaderValue::Long(value),
            HeaderValue::Timestamp(value) => HeaderValue::Timestamp(value),
        }
    }
}

//! The body of a message while the message is being built.

use bytes::Bytes;

use super::reason::{MappingError, Reason};

#[derive(Clone, Debug)]
pub(crate) enum Body<'a> {
    /// A slice of a temporary buffer, such as the row's frame.
    Borrowed(&'a [u8]),
    Owned(Bytes),
}

impl Default for Body<'_> {
    fn default() -> Self {
        Body::Borrowed(&[])
    }
}

impl Body<'_> {
    /// Copies a borrowed body. Sharing the slice instead would keep the whole network buffer alive.
    pub(crate) fn into_bytes(self) -> Bytes {
        match self {
            Body::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Body::Owned(bytes) => bytes,
        }
    }
}

impl std::ops::Deref for Body<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Body::Borrowed(bytes) => bytes,
            Body::Owned(bytes) => bytes,
        }
    }
}

/// Checks a body size against the limit.
pub(crate) fn check_body_size(bytes: usize, max: usize) -> Result<(), MappingError> {
    if bytes <= max {
        return Ok(());
    }
    Err((Reason::MessageTooLarge, format!("the body has {bytes} bytes, the limit is {max}")))
}

//! The body of a message while the message is being built.

use bytes::Bytes;

use super::reason::{MappingError, Reason};

/// The frame of a body of this size has an allocation of its own.
const SHARED_BYTES_MIN: usize = 256 << 10;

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
    /// Keeps `frame` instead of copying the body out of it, if the body is large and the frame has little else.
    pub(crate) fn sharing(self, frame: Option<&Bytes>) -> Self {
        match (&self, frame) {
            (Body::Borrowed(body), Some(frame))
                if body.len() >= SHARED_BYTES_MIN
                    && body.len() >= frame.len() - frame.len() / 16
                    && frame.as_ptr_range().contains(&body.as_ptr()) =>
            {
                Body::Owned(frame.slice_ref(body))
            }
            _ => self,
        }
    }

    /// Copies a borrowed body. See [`Self::sharing`].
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

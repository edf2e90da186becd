//! AMQP 0-9-1 limits. They are checked before publishing, because a violation closes the channel or the
//! connection.

use super::reason::{MappingError, Reason};

/// The property `app_id` of every message.
pub const APP_ID: &str = "postrider";

/// The maximum length of a short string (AMQP 0-9-1 section 4.2.5.3).
pub(crate) const SHORT_STRING_BYTES_MAX: usize = 255;

/// Returns `text` if it fits in a short string. `what` names it in the error.
pub(crate) fn short_string<'a>(what: &str, text: &'a str) -> Result<&'a str, MappingError> {
    let bytes = text.len();
    if bytes <= SHORT_STRING_BYTES_MAX {
        return Ok(text);
    }
    let detail = format!("the {what} has {bytes} bytes, the limit is {SHORT_STRING_BYTES_MAX}");
    Err((Reason::ShortString, detail))
}

/// The most header data that one column may supply. The exact limit, the broker's `frame_max` (128 KiB by default),
/// is checked later. This one is checked before anything is copied, so that a huge row does not multiply in memory.
pub(crate) const HEADER_BYTES_MAX: usize = 1 << 20;

pub(crate) fn check_header_size(bytes: usize) -> Result<(), MappingError> {
    if bytes <= HEADER_BYTES_MAX {
        return Ok(());
    }
    Err((Reason::HeaderTooLarge, format!("its headers take more than {HEADER_BYTES_MAX} bytes")))
}

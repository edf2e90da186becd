//! Deprecated aliases for renamed items.

use crate::tools::parking::SendBackTo;

/// The former name of [`SendBackTo`].
#[deprecated(note = "renamed to `SendBackTo`")]
pub type Way = SendBackTo;

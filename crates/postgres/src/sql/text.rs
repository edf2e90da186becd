//! SQL text that is assembled from constants.

use std::fmt::{self, Display, Formatter};
use std::ops::Deref;
use std::sync::LazyLock;

/// A statement or fragment that is formatted at its first use. See [`sql`].
pub struct Sql(pub(crate) LazyLock<String>);

/// Like `format!`, for the value of a `static`.
macro_rules! sql {
    ($text:literal) => {
        $crate::sql::text::Sql(std::sync::LazyLock::new(|| format!($text)))
    };
}
pub(crate) use sql;

impl Deref for Sql {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Display for Sql {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

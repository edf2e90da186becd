//! Terminal output shared by the commands.

pub(crate) mod color;
pub(crate) mod payload;
pub(crate) mod progress;
pub(crate) mod screen;
pub(crate) mod shell;
pub(crate) mod table;

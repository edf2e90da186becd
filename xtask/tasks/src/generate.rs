//! Generators for files that are committed to the repository.

pub(crate) mod corpus;
pub(crate) mod dashboard;
pub(crate) mod picture;

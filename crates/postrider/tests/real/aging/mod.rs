//! The cost of a statement follows its work, and not the age of the database.

mod extended;
mod fixture;

//! A differential test of connection settings, with `psql` 18 as the reference.

mod extended;
mod fixture;

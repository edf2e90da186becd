//! Checks that the documentation and the alert rules match the code.

mod alert_rules;
mod markdown;
mod pages;
mod reference;
mod sql_reference;

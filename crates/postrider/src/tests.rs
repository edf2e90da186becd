//! Checks that the documentation, the suggested commands and the alert rules match the code.

mod alert_rules;
mod markdown;
mod pages;
mod printed_commands;
mod reference;
mod sql_reference;

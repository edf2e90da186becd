//! Undeliverable events and the `postrider quarantine` commands.

mod edited_rows;
mod end_to_end;
mod list_and_show;
mod operator;
mod ordering;
mod pause;
mod requests;
mod retries;
mod table_unavailable;
mod undeliverable;
mod unrouted;

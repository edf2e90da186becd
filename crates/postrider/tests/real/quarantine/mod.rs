//! Undeliverable events and the `postrider quarantine` commands.

mod blocked;
mod decisions;
mod edited_rows;
mod end_to_end;
mod erasures;
mod fired_timers;
mod list_and_show;
mod operator;
mod ordering;
mod paced_replay;
mod pause;
mod requests;
mod retries;
mod scheduled;
mod table_unavailable;
mod timers;
mod undeliverable;
mod unrouted;
mod waiting_rows;

//! Finds events in the outbox, the quarantine, a running relay and the consumers' inboxes, and compares the outbox with an inbox.
//!
//! The commands use it, and so does a relay before it prunes. Each module imports only earlier ones:
//!
//! | folder | purpose |
//! | --- | --- |
//! | `http_client` | sends HTTP requests, also to RabbitMQ's management API |
//! | `broker` | compares the configured broker with the recorded ones |
//! | `running_relay` | asks a relay what it has not completed |
//! | `events` | selects outbox rows and stored events, and maps rows to messages |
//! | `routes` | describes where a message goes |
//! | `evidence` | collects what the database knows about events |
//! | `states` | decides from that evidence where each event is |
//! | `served` | checks that an inbox serves this outbox |
//! | `consumers` | joins the `[[consumer]]` sections with the database's records |
//! | `inbox` | looks up messages in a consumer's inbox |
//! | `comparison` | judges whether a consumer has each event |
//! | `pruning` | keeps the rows that a consumer lacks |
//! | `watch` | reads the state of each described consumer |
//!
//! A row can have any size, so a query that returns content passes one row at a time to its caller, which keeps only a summary.

#![expect(missing_docs, reason = "the manual explains the states, the reasons and the JSON keys")]
// `println!` and `eprintln!` panic on a closed pipe. Use the functions of `postrider_terminal` instead.
#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod broker;
pub mod comparison;
pub mod consumers;
pub mod events;
pub mod evidence;
pub mod http_client;
pub mod inbox;
pub mod pruning;
pub mod routes;
pub mod running_relay;
pub mod served;
pub mod states;
pub mod watch;

//! HTTP endpoints, logs, the status page, traces, the canary and `postrider tail`.

mod canary;
mod endpoints;
mod headline;
mod lag;
mod limiting_aggregate;
mod secrets;
mod status_page;
mod tail;
mod traces;

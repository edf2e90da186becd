//! The driver for sqlx 0.9.

#![cfg_attr(
    feature = "sqlx",
    expect(clippy::duplicate_mod, reason = "the versions of sqlx share their source")
)]

#[path = "sqlx/adapter.rs"]
pub(crate) mod adapter;
#[path = "sqlx/handle.rs"]
mod handle;

pub use handle::HandleSqlx;
use sqlx_core_0_9::transaction::TransactionManager;

use super::Row::Sqlx0_9 as to_row;
use crate::sqlx_0_9 as version;

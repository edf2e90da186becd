//! The driver for sqlx 0.8.

pub(crate) mod adapter;
mod handle;

use ::sqlx::TransactionManager;
pub use handle::HandleSqlx;

use super::Row::Sqlx as to_row;
use crate::sqlx as version;

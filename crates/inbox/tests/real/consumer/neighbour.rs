//! The consumer beside an application that writes through the same pool, with sqlx 0.8.

#[cfg(feature = "sqlx-0_9")]
mod extended;
mod scenario;

use ::sqlx;
use postrider_inbox::Inbox;
use postrider_inbox::consumer::{Consumer, HandleSqlx};

use super::fixture::TestEnv;

fn consumer<H: HandleSqlx>(env: &TestEnv, pool: &sqlx::PgPool, handler: H) -> Consumer<sqlx::PgPool, H> {
    Consumer::with_pool(env.settings.clone(), Inbox::new("worker"), &env.urls.broker, pool.clone(), handler)
}

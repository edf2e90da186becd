//! The calls of the inbox and the outbox. This file is compiled once for each version of sqlx.

use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::query::{fetch_optional, known_error, query_for};
use super::sqlx::postgres::{PgArguments, PgRow};
use super::sqlx::query::Query;
use super::sqlx::{self, Connection as _, Executor as _, PgConnection, Postgres, Row as _, Transaction};
use crate::error::Error;
use crate::inbox::{CLAIM, Failed, Inbox, Message, SET_BASELINE, can_skip_baseline, storable_texts};
use crate::outbox::{Call, NewEvent, OutboxError};
use crate::routing::on_primary;

/// Returns the name of the verdict.
pub(super) async fn claim(
    inbox: &Inbox,
    connection: &mut PgConnection,
    message: Message<'_>,
) -> Result<String, sqlx::Error> {
    let (aggregate, seq) = message.sequence.unzip();
    query_for(connection, &on_primary(CLAIM))
        .bind(inbox.consumer())
        .bind(message.id)
        .bind(message.source)
        .bind(aggregate)
        .bind(seq)
        .bind(inbox.start_at_one)
        .bind(message.hash())
        .fetch_one(connection)
        .await?
        .try_get(0)
}

pub(super) async fn record_failure(
    inbox: &Inbox,
    connection: &mut PgConnection,
    message: Message<'_>,
    error: &str,
) -> Result<Option<Failed>, sqlx::Error> {
    set_baseline(inbox, connection, message).await?;
    let [error, ascii] = storable_texts(error);
    match record(inbox, connection, message, &error).await {
        Err(refusal) if matches!(known_error(&refusal), Some(Error::Argument(_))) && error != ascii => {
            record(inbox, connection, message, &ascii).await
        }
        recorded => recorded,
    }
}

async fn set_baseline(
    inbox: &Inbox,
    connection: &mut PgConnection,
    message: Message<'_>,
) -> Result<(), sqlx::Error> {
    let Some((aggregate, seq)) = inbox.baseline(message) else { return Ok(()) };
    let statement = on_primary(SET_BASELINE);
    let set = query_for(connection, &statement)
        .bind(inbox.consumer())
        .bind(message.id)
        .bind(aggregate)
        .bind(seq)
        .bind(message.source);
    match fetch_in_transaction(connection, set).await {
        Err(sqlx::Error::Database(error)) if error.code().is_some_and(|code| can_skip_baseline(&code)) => {
            Ok(())
        }
        result => result.map(drop),
    }
}

async fn record(
    inbox: &Inbox,
    connection: &mut PgConnection,
    message: Message<'_>,
    error: &str,
) -> Result<Option<Failed>, sqlx::Error> {
    // Reading the time as a number avoids depending on one of sqlx's date and time features.
    let statement = on_primary(
        "select attempts, extract(epoch from first_failed_at)::float8
         from postrider.inbox_record_failure($1, $2, $3, $4)",
    );
    let call = query_for(connection, &statement)
        .bind(inbox.consumer())
        .bind(message.id)
        .bind(error)
        .bind(message.source);
    let failed = fetch_in_transaction(connection, call).await?;
    Ok(match failed.try_get(0)? {
        Some(attempts) => {
            let first_at = UNIX_EPOCH + Duration::from_secs_f64(failed.try_get(1)?);
            Some(Failed { attempts, first_at })
        }
        None => None,
    })
}

async fn fetch_in_transaction(
    connection: &mut PgConnection,
    query: Query<'_, Postgres, PgArguments>,
) -> Result<PgRow, sqlx::Error> {
    let mut transaction = connection.begin().await?;
    match query.fetch_one(&mut *transaction).await {
        Ok(row) => transaction.commit().await.map(|()| row),
        Err(error) => {
            // Dropping the transaction would delay the rollback until the connection is used again.
            let _ = transaction.rollback().await;
            Err(error)
        }
    }
}

/// Like [`commit`](crate::commit), for sqlx, which does not detect an aborted transaction either.
///
/// # Errors
///
/// SQLSTATE 25P02 if the transaction was aborted, 25P01 if it has ended, or any error from the commit.
pub async fn commit(mut transaction: Transaction<'_, Postgres>) -> Result<(), sqlx::Error> {
    transaction.execute("savepoint postrider_commit").await?;
    transaction.commit().await
}

/// Like [`outbox::emit`](crate::outbox::emit), in an sqlx transaction.
pub async fn emit(
    transaction: &mut Transaction<'_, Postgres>,
    event: NewEvent,
) -> Result<String, OutboxError> {
    run(transaction, Call::emit(event)?).await
}

/// Like [`outbox::schedule`](crate::outbox::schedule), in an sqlx transaction.
pub async fn schedule(
    transaction: &mut Transaction<'_, Postgres>,
    event: NewEvent,
    due_at: impl Into<SystemTime>,
    name: Option<&str>,
) -> Result<String, OutboxError> {
    run(transaction, Call::schedule(event, due_at.into(), name)?).await
}

/// Like [`outbox::cancel`](crate::outbox::cancel), in an sqlx transaction.
pub async fn cancel(transaction: &mut Transaction<'_, Postgres>, id: &str) -> Result<(), OutboxError> {
    run(transaction, Call::cancel(id)).await.map(drop)
}

/// Like [`outbox::cancel_timer`](crate::outbox::cancel_timer), in an sqlx transaction.
pub async fn cancel_timer(
    transaction: &mut Transaction<'_, Postgres>,
    aggregate_type: &str,
    aggregate_id: &str,
    name: &str,
) -> Result<(), OutboxError> {
    cancel_timer_of(transaction, aggregate_type, aggregate_id, name).await
}

/// Like [`outbox::cancel_timer_of`](crate::outbox::cancel_timer_of), in an sqlx transaction.
pub async fn cancel_timer_of(
    transaction: &mut Transaction<'_, Postgres>,
    aggregate_type: &str,
    aggregate_id: impl Display,
    name: &str,
) -> Result<(), OutboxError> {
    run(transaction, Call::cancel_timer(aggregate_type, aggregate_id, name)).await.map(drop)
}

async fn run(connection: &mut PgConnection, call: Call) -> Result<String, OutboxError> {
    let row = fetch_optional(connection, &on_primary(&call.statement()), &call.parameters()).await?;
    Ok(row.ok_or(sqlx::Error::RowNotFound)?.try_get(0)?)
}

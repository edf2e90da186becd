//! The error of the functions that write to the outbox.

/// Why an event could not be written or cancelled.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OutboxError {
    /// The event cannot be encoded or published. Nothing was sent to the database, so the transaction is still usable.
    #[error("invalid event: {0}")]
    Invalid(String),
    /// The statement failed in tokio-postgres.
    #[error("cannot write to the outbox: {}", explain_postgres(.0))]
    Postgres(#[from] tokio_postgres::Error),
    /// The statement failed in sqlx 0.8.
    #[cfg(feature = "sqlx")]
    #[error("cannot write to the outbox: {}", explain_sqlx(.0))]
    Sqlx(#[from] sqlx::Error),
    /// The statement failed in sqlx 0.9.
    #[cfg(feature = "sqlx-0_9")]
    #[error("cannot write to the outbox: {}", explain_sqlx_0_9(.0))]
    Sqlx0_9(#[from] sqlx_0_9::Error),
}

fn explain_postgres(error: &tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(reported) => format!("{error}: {reported}{}", advice(reported.code().code())),
        None => error.to_string(),
    }
}

#[cfg(feature = "sqlx")]
fn explain_sqlx(error: &sqlx::Error) -> String {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    format!("{error}{}", advice(&code.unwrap_or_default()))
}

#[cfg(feature = "sqlx-0_9")]
fn explain_sqlx_0_9(error: &sqlx_0_9::Error) -> String {
    let code = error.as_database_error().and_then(sqlx_0_9::error::DatabaseError::code);
    format!("{error}{}", advice(&code.unwrap_or_default()))
}

fn advice(sqlstate: &str) -> &'static str {
    match sqlstate {
        // Undefined function; invalid schema name.
        "42883" | "3F000" => "; run `postrider init`",
        "42501" => {
            "; grant postrider_writer to the application's role, or postrider_writer_of_DATABASE if it exists"
        }
        _ => "",
    }
}

//! Runs this crate's statements through sqlx. This file is compiled once for each version of sqlx.
//!
//! Both drivers use PostgreSQL's binary format, so the parameters are encoded by tokio-postgres. Each statement is
//! then written only once, and needs none of sqlx's optional types.

use bytes::BytesMut;
use tokio_postgres::types::{self, ToSql, Type};

use super::sqlx::encode::IsNull;
use super::sqlx::error::BoxDynError;
use super::sqlx::postgres::types::Oid;
use super::sqlx::postgres::{PgArgumentBuffer, PgArguments, PgDatabaseError, PgRow, PgTypeInfo};
use super::sqlx::query::Query;
use super::sqlx::{self, Connection as _, Encode, PgConnection, Postgres};
use super::trusted;
use crate::error::Error;
use crate::inbox::Parameters;

/// Builds a query, which must run inside a transaction. sqlx prepares and executes in two exchanges, and a pooler could
/// otherwise change the server between them.
pub(super) fn query_for<'a>(
    connection: &PgConnection,
    statement: &'a str,
) -> Query<'a, Postgres, PgArguments> {
    // Some poolers cannot keep prepared statements, so they are used only if the application has some too.
    sqlx::query(trusted(statement)).persistent(connection.cached_statements_size() > 0)
}

/// Runs a statement inside a transaction, and returns its first row.
pub(crate) async fn fetch_optional(
    connection: &mut PgConnection,
    statement: &str,
    parameters: &Parameters<'_>,
) -> Result<Option<PgRow>, sqlx::Error> {
    let mut query = query_for(connection, statement);
    for (value, kind) in parameters {
        query = query.bind(Parameter(*value, kind));
    }
    query.fetch_optional(connection).await
}

/// Returns the inbox's own error, if the SQLSTATE has one.
pub(crate) fn known_error(error: &sqlx::Error) -> Option<Error> {
    let reported: &PgDatabaseError = error.as_database_error()?.try_downcast_ref()?;
    Error::by_code(reported.code(), reported.message(), [reported.detail(), reported.hint()])
}

/// Returns the SQLSTATE if `error` is the source of an [`sqlx::Error`]. Transparent wrappers hide that error itself.
#[cfg(feature = "consumer")]
pub(crate) fn sqlstate<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a str> {
    let reported = error.downcast_ref::<Box<dyn sqlx::error::DatabaseError>>()?;
    reported.try_downcast_ref().map(PgDatabaseError::code)
}

struct Parameter<'a>(&'a (dyn ToSql + Sync), &'a Type);

impl sqlx::Type<Postgres> for Parameter<'_> {
    /// [`Encode::produces`] overrides this for each value.
    fn type_info() -> PgTypeInfo {
        PgTypeInfo::with_oid(Oid(Type::UNKNOWN.oid()))
    }
}

impl Encode<'_, Postgres> for Parameter<'_> {
    fn encode_by_ref(&self, buffer: &mut PgArgumentBuffer) -> Result<IsNull, BoxDynError> {
        let mut bytes = BytesMut::new();
        if let types::IsNull::Yes = self.0.to_sql_checked(self.1, &mut bytes)? {
            return Ok(IsNull::Yes);
        }
        buffer.extend_from_slice(&bytes);
        Ok(IsNull::No)
    }

    fn produces(&self) -> Option<PgTypeInfo> {
        Some(PgTypeInfo::with_oid(Oid(self.1.oid())))
    }
}

//! Runs this crate's statements through sqlx.
//!
//! Both drivers use PostgreSQL's binary format, so the parameters are encoded by tokio-postgres. Each statement is
//! then written only once, and needs none of sqlx's optional types.

use bytes::BytesMut;
use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::postgres::types::Oid;
use sqlx::postgres::{PgArgumentBuffer, PgRow, PgTypeInfo};
use sqlx::{Connection as _, Encode, PgConnection, Postgres};
use tokio_postgres::types::{self, ToSql, Type};

use crate::inbox::Parameters;

/// Runs a statement inside a transaction, and returns its first row.
pub(crate) async fn fetch_optional(
    connection: &mut PgConnection,
    statement: &str,
    parameters: &Parameters<'_>,
) -> Result<Option<PgRow>, sqlx::Error> {
    // Some poolers cannot keep prepared statements, so they are used only if the application has some too.
    let mut query = sqlx::query(statement).persistent(connection.cached_statements_size() > 0);
    for (value, kind) in parameters {
        query = query.bind(Parameter(*value, kind));
    }
    query.fetch_optional(connection).await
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

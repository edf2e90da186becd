//! Detects managed PostgreSQL services, which do not allow `alter system`, and words fixes in their terms.

use serde::Deserialize;

/// A managed PostgreSQL service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Provider {
    /// Amazon RDS or Aurora.
    Rds,
    /// Google Cloud SQL.
    CloudSql,
    /// Azure Database for `PostgreSQL`.
    Azure,
}

/// An SQL expression that identifies the provider by its custom settings, or is NULL.
pub const PROVIDER: &str = "case
    when current_setting('rds.logical_replication', true) is not null then 'rds'
    when current_setting('cloudsql.logical_decoding', true) is not null then 'cloud_sql'
    when current_setting('azure.extensions', true) is not null then 'azure' end";

/// The steps that change a setting. `value` is an SQL literal.
pub fn set(provider: Option<Provider>, name: &str, value: &str) -> Vec<String> {
    let plain = value.trim_matches('\'');
    match provider {
        None => {
            vec![format!("alter system set {name} = {value}"), "select pg_reload_conf()".to_owned()]
        }
        Some(Provider::Rds) => vec![format!("set {name} = {plain} in the DB parameter group")],
        Some(Provider::CloudSql) => vec![format!("set the database flag {name} = {plain}")],
        Some(Provider::Azure) => vec![format!("set the server parameter {name} = {plain}")],
    }
}

/// The step that enables logical decoding at the next restart.
pub(crate) fn decode(provider: Option<Provider>) -> &'static str {
    match provider {
        None => "alter system set wal_level = 'logical'",
        Some(Provider::Rds) => "set rds.logical_replication = 1 in the DB parameter group",
        Some(Provider::CloudSql) => "set the database flag cloudsql.logical_decoding = on",
        Some(Provider::Azure) => "set the server parameter wal_level = logical",
    }
}

/// The statement that allows a role to replicate. `role` is already quoted.
pub fn replicate(provider: Option<Provider>, role: &str) -> String {
    match provider {
        Some(Provider::Rds) => format!("grant rds_replication to {role}"),
        None | Some(Provider::CloudSql | Provider::Azure) => format!("alter role {role} replication"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixes_use_the_terms_of_the_provider() {
        for (provider, expected) in [
            (None, "alter system set a = '1GB'"),
            (Some(Provider::Rds), "set a = 1GB in the DB parameter group"),
            (Some(Provider::CloudSql), "set the database flag a = 1GB"),
            (Some(Provider::Azure), "set the server parameter a = 1GB"),
        ] {
            assert_eq!(set(provider, "a", "'1GB'")[0], expected);
        }
    }
}

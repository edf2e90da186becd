//! The settings that Postrider's sessions override, whatever the server, database, role or URL specifies,
//! because they affect what is read, written or printed. [`super::server_timeouts`] has the settings that end
//! the session of a lost client.
//!
//! A test checks that every user-settable entry of `pg_settings` is either pinned here or listed in [`LEFT`].

use crate::connect::server::Writable;

/// A setting's name, its pinned value, and the reason.
type Pin = (&'static str, &'static str, &'static str);

/// Pinned in every session. `client_encoding` is a startup parameter of its own.
const EVERYWHERE: [Pin; 16] = [
    ("DateStyle", "ISO", "how dates are printed"),
    ("IntervalStyle", "postgres", "how intervals are printed"),
    // GMT has the same offset as UTC, and is the only name that PostgreSQL knows without the time zone files.
    ("TimeZone", "GMT", "how timestamps with time zone are printed"),
    ("extra_float_digits", "1", "the shortest text that reads back as the same number"),
    ("bytea_output", "hex", "how bytes are printed"),
    ("lc_monetary", "C", "how money is printed"),
    ("lc_numeric", "C", "how to_char prints numbers"),
    ("quote_all_identifiers", "off", "how the name of a type, a table or a function is printed"),
    ("search_path", "pg_catalog", "what a name means, and whether its schema is printed"),
    ("standard_conforming_strings", "on", "how string literals are parsed"),
    ("array_nulls", "on", "otherwise NULL in an array is read as text"),
    ("client_min_messages", "warning", "debug messages could contain payloads"),
    ("statement_timeout", "0", "the client applies its own timeouts"),
    ("idle_session_timeout", "0", "sessions can be idle for a long time"),
    (
        "default_transaction_isolation",
        "read committed",
        "statements must see commits made during a lock wait",
    ),
    ("default_transaction_deferrable", "off", "otherwise a transaction may wait for all others"),
];

/// Pinned in SQL sessions.
const STATEMENTS: [Pin; 7] = [
    ("constraint_exclusion", "off", "otherwise planning a query runs functions in check constraints"),
    ("jit", "off", "compiling a catalog query takes far longer than running it"),
    ("lock_timeout", "4s", "below the client's timeout, so that the server reports the cause"),
    ("transform_null_equals", "off", "otherwise `= null` matches rows"),
    ("row_security", "off", "otherwise a policy could silently hide quarantined events"),
    ("exit_on_error", "off", "otherwise a missing object ends the session"),
    ("default_table_access_method", "heap", "the tables that init creates need updates and decoding"),
];

/// Pinned in SQL sessions, unless the URL has `target_session_attrs=read-write`.
const WRITES: Pin = ("default_transaction_read_only", "off", "the relay writes to its own tables");

/// Pinned in replication sessions.
const REPLICATION: [Pin; 2] = [
    ("lock_timeout", "0", "slot creation waits for open transactions until --wait expires"),
    ("role", "none", "the REPLICATION attribute belongs to the login role"),
];

/// Pinned in replication sessions on PostgreSQL 17 and later.
const STREAMED: Pin =
    ("transaction_timeout", "0", "a transaction is streamed for as long as the broker takes");

/// Select-list items that pin two settings after login, because they cannot be startup options. Servers
/// before version 17 reject `transaction_timeout`. `synchronous_commit` is raised only if it is `off`, where
/// a crash could lose a write after the slot has advanced; stricter values are kept.
pub(crate) const AFTER_LOGIN: &str = "
    case when current_setting('transaction_timeout', true) <> '0'
      then set_config('transaction_timeout', '0', false) end,
    case current_setting('synchronous_commit') when 'off' then set_config('synchronous_commit', 'local', false) end";

/// Settings that are left to the administrator, by name prefix or `pg_settings` category, each with the
/// reason.
pub const LEFT: [(&str, &str); 44] = [
    ("Query Tuning", "changes how long an answer takes, not what it is"),
    ("Resource Usage", "belongs to the server's memory and disks"),
    ("Reporting and Logging", "what the server logs"),
    ("Statistics", "what the server counts"),
    ("Process Title", "what ps shows"),
    ("Vacuuming", "affects only vacuum"),
    ("vacuum_", "affects only vacuum"),
    ("Autovacuum", "affects only vacuum"),
    ("Developer Options", "for people who debug the server"),
    ("Customized Options", "belongs to an extension"),
    ("Lock Management", "how soon a deadlock is found"),
    ("Connections and Authentication", "only the detection of a lost client gets stricter defaults"),
    ("client_encoding", "both clients ask for UTF8 at their login, which wins"),
    ("lc_messages", "errors are classified by SQLSTATE"),
    ("lc_time", "no name of a month or day is printed"),
    ("default_text_search_config", "text search is not used"),
    ("timezone_abbreviations", "abbreviations are not used"),
    ("icu_validation_level", "no collation is created"),
    ("check_function_bodies", "only reports errors earlier"),
    ("createrole_self_grant", "role membership is the administrator's choice"),
    ("default_tablespace", "storage is the administrator's choice"),
    ("temp_tablespaces", "storage is the administrator's choice"),
    ("default_toast_compression", "the value is the same"),
    ("event_triggers", "belongs to the owner of the triggers"),
    ("gin_", "no GIN index is used"),
    ("output_plugin_libraries", "the allowed plugins are the administrator's choice"),
    ("session_replication_role", "the polling triggers fire in every mode"),
    ("restrict_nonsystem_relation_kind", "we read tables"),
    ("xmlbinary", "bytea is never converted to XML"),
    ("xmloption", "XML is never parsed"),
    ("dynamic_library_path", "belongs to extensions"),
    ("extension_control_path", "belongs to extensions"),
    ("local_preload_libraries", "belongs to extensions"),
    ("session_preload_libraries", "belongs to extensions"),
    ("backslash_quote", "a quote is doubled in our constants"),
    ("escape_string_warning", "only a warning"),
    ("lo_compat_privileges", "no large object is used"),
    ("synchronize_seqscans", "queries that need an order use ORDER BY"),
    ("Replication", "only wal_sender_timeout gets a stricter default"),
    ("Write-Ahead Log", "only synchronous_commit = off is overridden"),
    ("transaction_isolation", "each transaction begins with its default"),
    ("transaction_deferrable", "each transaction begins with its default"),
    ("transaction_read_only", "each transaction begins with its default"),
    ("File Locations", "belongs to the server's packages"),
];

/// The names of all settings that are pinned on any server version.
pub fn pinned() -> impl Iterator<Item = &'static str> {
    let always = EVERYWHERE.iter().chain(&STATEMENTS).chain([&WRITES]).map(|(name, ..)| *name);
    always.chain([STREAMED.0, "synchronous_commit", "idle_in_transaction_session_timeout"])
}

/// The startup options of an SQL session.
pub(crate) fn for_statements(writable: Writable) -> String {
    // `read-write` selects a host by this setting, so pinning it would match every host.
    let writes = (writable == Writable::Primary).then_some(&WRITES);
    options(EVERYWHERE.iter().chain(&STATEMENTS).chain(writes))
}

/// Begins a transaction with the settings of an SQL session, none of which outlasts the transaction.
pub(crate) fn begin_with_local_settings() -> String {
    let settings =
        EVERYWHERE.iter().chain(&STATEMENTS).map(|(name, value, _)| format!("set local {name} = '{value}'"));
    let after_login = AFTER_LOGIN.replace("false)", "true)");
    format!(
        "begin isolation level read committed read write; {}; select {after_login}",
        settings.collect::<Vec<_>>().join("; ")
    )
}

/// The startup options of a replication session on this major version.
pub(crate) fn for_replication(version: u32) -> String {
    options(EVERYWHERE.iter().chain(&REPLICATION).chain((version >= 17).then_some(&STREAMED)))
}

/// Formats settings for libpq's `options` parameter, in which spaces must be escaped.
fn options<'a>(settings: impl Iterator<Item = &'a Pin>) -> String {
    let words: Vec<String> =
        settings.map(|(name, value, _)| format!("-c {name}={}", value.replace(' ', "\\ "))).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_formatted_as_command_line_arguments() {
        let options = for_statements(Writable::Primary);
        assert!(options.starts_with("-c DateStyle=ISO -c "), "{options}");
        assert!(options.contains("-c default_transaction_isolation=read\\ committed -c "), "{options}");
        assert!(options.ends_with("-c default_transaction_read_only=off"), "{options}");
    }

    #[test]
    fn conditional_settings_are_pinned_only_where_they_apply() {
        assert!(!for_statements(Writable::ReadWrite).contains("read_only"));
        assert!(!for_replication(16).contains("transaction_timeout"));
        assert!(for_replication(17).contains("-c transaction_timeout=0"));
    }

    #[test]
    fn the_sql_functions_pin_the_same_time_zone() {
        let (_, zone, _) = EVERYWHERE.iter().find(|(name, ..)| *name == "TimeZone").expect("it is pinned");
        for file in [
            include_str!("../../../../sql/polling.sql"),
            include_str!("../../../../sql/outbox_partitioned.sql"),
        ] {
            let pins = file.matches("set timezone").count();
            assert!(pins > 0);
            assert_eq!(file.matches(&format!("set timezone = '{zone}'")).count(), pins);
        }
    }

    #[test]
    fn no_setting_is_both_pinned_and_left() {
        for name in pinned() {
            assert!(!LEFT.iter().any(|(left, _)| *left == name), "{name}");
        }
    }
}

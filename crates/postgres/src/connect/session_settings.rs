//! What our sessions pin, whatever the role, the database, the server or the URL's `options` prefer: the one list of
//! settings that change what is read, written or printed, and of those that we leave alone (PostgreSQL manual, "Client
//! Connection Defaults"; `pg_settings` of PostgreSQL 14 to 18).

use crate::connect::server::Writable;

/// A setting's name, the value that we pin, and why.
type Pin = (&'static str, &'static str, &'static str);

/// Of every session. `client_encoding` is not here: both clients ask for UTF8 themselves, after these.
const EVERYWHERE: [Pin; 17] = [
    ("DateStyle", "ISO", "how dates are printed"),
    ("IntervalStyle", "postgres", "how intervals are printed"),
    ("TimeZone", "UTC", "how timestamps with time zone are printed"),
    ("extra_float_digits", "1", "the shortest text that reads back as the same number"),
    ("bytea_output", "hex", "how bytes are printed"),
    ("lc_monetary", "C", "how money is printed"),
    ("lc_numeric", "C", "how to_char prints numbers"),
    ("quote_all_identifiers", "off", "how the name of a type, a table or a function is printed"),
    ("search_path", "pg_catalog", "what a name means, and whether its schema is printed"),
    ("standard_conforming_strings", "on", "how our constants are read"),
    ("array_nulls", "on", "else an array's NULL is read as a text"),
    ("client_min_messages", "warning", "else the server's log may come with each answer, payloads included"),
    ("statement_timeout", "0", "every statement has a limit of ours; a stream has none"),
    ("idle_session_timeout", "0", "a session may wait for the next statement as long as it likes"),
    ("idle_in_transaction_session_timeout", "0", "who holds a lock for us sets a limit of its own"),
    ("default_transaction_isolation", "read committed", "we see what others committed while we waited"),
    ("default_transaction_deferrable", "off", "else a transaction may wait for all others"),
];

/// Of sessions for statements. A slot is created by the other kind, which waits for transactions without a limit.
const STATEMENTS: [Pin; 5] = [
    ("lock_timeout", "4s", "less than our own limit, so that the server says what it was"),
    ("transform_null_equals", "off", "else = null finds rows"),
    (
        "row_security",
        "off",
        "else a policy hides rows without a word, and what waits in quarantine is overtaken",
    ),
    ("exit_on_error", "off", "else an object that is missing costs the session"),
    ("default_table_access_method", "heap", "init makes tables whose rows are updated and decoded"),
];

/// Of sessions for statements, but where the URL asks for a server whose sessions may write by default.
const WRITES: Pin = ("default_transaction_read_only", "off", "we write: the record, the quarantine");

/// Of replication sessions.
const REPLICATION: [Pin; 2] = [
    ("lock_timeout", "0", "a new slot waits for every open transaction, as long as init was told to"),
    ("role", "none", "the attribute REPLICATION is the login's own"),
];

/// Where the server has it, from PostgreSQL 17 on.
const STREAMED: Pin =
    ("transaction_timeout", "0", "a transaction is streamed for as long as the broker takes");

/// Columns of the first statement after a login: what cannot stand in its options. An older server would refuse an
/// unknown name; and commits that a role does not wait for would be lost by a crash after the slot has moved on, while
/// any stricter word than `off` is the administrator's to choose.
pub(crate) const AFTER_LOGIN: &str = "
    case when current_setting('transaction_timeout', true) <> '0'
      then set_config('transaction_timeout', '0', false) end,
    case current_setting('synchronous_commit') when 'off' then set_config('synchronous_commit', 'local', false) end";

/// What we leave to the administrator, and why: how the names of settings begin, or their categories in `pg_settings`.
pub const LEFT: [(&str, &str); 44] = [
    ("Query Tuning", "changes how long an answer takes, not what it is"),
    ("Resource Usage", "belongs to the server's memory and disks"),
    ("Reporting and Logging", "what the server logs"),
    ("Statistics", "what the server counts"),
    ("Process Title", "what ps shows"),
    ("Vacuuming", "when dead rows go"),
    ("vacuum_", "when dead rows go"),
    ("Autovacuum", "when dead rows go"),
    ("Developer Options", "for people who debug the server"),
    ("Customized Options", "belongs to an extension"),
    ("Lock Management", "how soon a deadlock is found"),
    ("Connections and Authentication", "how soon a dead peer is noticed, and how new passwords are kept"),
    ("client_encoding", "both clients ask for UTF8 at their login, which wins"),
    ("lc_messages", "errors are told by SQLSTATE, whatever the language"),
    ("lc_time", "no name of a month or day is printed"),
    ("default_text_search_config", "nothing is searched by words"),
    ("timezone_abbreviations", "no time is written with one"),
    ("icu_validation_level", "no collation is created"),
    ("check_function_bodies", "only says earlier what is wrong"),
    ("createrole_self_grant", "no role is created by our sessions"),
    ("default_tablespace", "where tables lie is the administrator's choice"),
    ("temp_tablespaces", "where sorts lie is the administrator's choice"),
    ("default_toast_compression", "the value is the same"),
    ("event_triggers", "belongs to who made the triggers"),
    ("gin_pending_list_limit", "no index of ours is of this kind"),
    ("gin_fuzzy_search_limit", "no index of ours is of this kind"),
    ("session_replication_role", "no table of ours has a trigger"),
    ("restrict_nonsystem_relation_kind", "we read tables"),
    ("xmlbinary", "only for what makes XML of bytes"),
    ("xmloption", "only for what reads XML, and a column is XML already"),
    ("dynamic_library_path", "belongs to extensions"),
    ("extension_control_path", "belongs to extensions"),
    ("local_preload_libraries", "belongs to extensions"),
    ("session_preload_libraries", "belongs to extensions"),
    ("backslash_quote", "a quote is doubled in our constants"),
    ("escape_string_warning", "only a warning"),
    ("lo_compat_privileges", "no large object is used"),
    ("synchronize_seqscans", "what needs an order asks for it"),
    ("wal_sender_timeout", "read from the same role's session, and answered in time"),
    ("Write-Ahead Log", "but synchronous_commit = off, see above"),
    ("transaction_isolation", "each transaction begins with its default"),
    ("transaction_deferrable", "each transaction begins with its default"),
    ("transaction_read_only", "each transaction begins with its default"),
    ("File Locations", "belongs to the server's packages"),
];

/// The names of all that is pinned, on whatever server.
pub fn pinned() -> impl Iterator<Item = &'static str> {
    let always = EVERYWHERE.iter().chain(&STATEMENTS).chain([&WRITES]).map(|(name, ..)| *name);
    always.chain([STREAMED.0, "synchronous_commit"])
}

/// The startup options of a session for statements; the user's own come before them.
pub(crate) fn for_statements(writable: Writable) -> String {
    // Whether sessions may write by default is what `read-write` asks: a pin would answer it.
    let writes = (writable == Writable::Primary).then_some(&WRITES);
    options(EVERYWHERE.iter().chain(&STATEMENTS).chain(writes))
}

/// The same of a replication session on a server of this major version.
pub(crate) fn for_replication(version: u32) -> String {
    options(EVERYWHERE.iter().chain(&REPLICATION).chain((version >= 17).then_some(&STREAMED)))
}

/// A space in a value is escaped (PostgreSQL manual, "libpq", `options`).
fn options<'a>(settings: impl Iterator<Item = &'a Pin>) -> String {
    let words: Vec<String> =
        settings.map(|(name, value, _)| format!("-c {name}={}", value.replace(' ', "\\ "))).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_words_of_a_command_line() {
        let options = for_statements(Writable::Primary);
        assert!(options.starts_with("-c DateStyle=ISO -c "), "{options}");
        assert!(options.contains("-c default_transaction_isolation=read\\ committed -c "), "{options}");
        assert!(options.ends_with("-c default_transaction_read_only=off"), "{options}");
    }

    #[test]
    fn what_a_server_is_chosen_by_or_does_not_know_is_not_pinned() {
        assert!(!for_statements(Writable::ReadWrite).contains("read_only"));
        assert!(!for_replication(16).contains("transaction_timeout"));
        assert!(for_replication(17).contains("-c transaction_timeout=0"));
    }

    #[test]
    fn a_setting_is_pinned_or_left() {
        for name in pinned() {
            assert!(!LEFT.iter().any(|(left, _)| *left == name), "{name}");
        }
    }
}

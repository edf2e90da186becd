//! Quotes identifiers and literals, and builds lists of them.

/// Quotes an SQL identifier if necessary.
pub fn quoted(name: &str) -> String {
    let mut bytes = name.bytes();
    let starts_plain = bytes.next().is_some_and(|b| b.is_ascii_lowercase() || b == b'_');
    let plain = starts_plain && bytes.all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
    if plain && !RESERVED.split_whitespace().any(|word| word == name) {
        name.to_owned()
    } else {
        double_quoted(name)
    }
}

/// Quotes an SQL identifier unconditionally.
pub fn double_quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes an SQL string literal.
pub fn literal(text: &str) -> String {
    let escape = if text.contains('\\') { "E" } else { "" };
    format!("{escape}'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Formats whole seconds as the input of an `interval`. Before PostgreSQL 15, each number in that text must fit into 32 bits.
pub(crate) fn interval_text(duration: std::time::Duration) -> String {
    format!("{} hours {} seconds", duration.as_secs() / 3600, duration.as_secs() % 3600)
}

/// Quotes each item, and builds an SQL array of type `text[]`.
pub fn text_array(items: impl IntoIterator<Item: ToString>) -> String {
    format!("array[{}]::text[]", comma_list(items.into_iter().map(|item| literal(&item.to_string()))))
}

/// Joins the items with commas, without quoting them.
pub fn comma_list(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Key words that must be quoted as identifiers (PostgreSQL manual, "SQL Key Words").
const RESERVED: &str = "\
    all analyse analyze and any array as asc asymmetric authorization between binary bigint bit \
    boolean both case cast char character check coalesce collate collation column concurrently \
    constraint create cross current_catalog current_date current_role current_schema current_time \
    current_timestamp current_user dec decimal default deferrable desc distinct do else end except \
    exists extract false fetch float for foreign freeze from full grant greatest group grouping \
    having ilike in initially inner inout int integer intersect interval into is isnull join lateral \
    leading least left like limit localtime localtimestamp national natural nchar none normalize not \
    notnull null nullif numeric offset on only or order out outer overlaps overlay placing position \
    precision primary real references returning right row select session_user setof similar smallint \
    some substring symmetric system_user table tablesample then time timestamp to trailing treat \
    trim true union unique user using values varchar variadic verbose when where window with \
    xmlattributes";

//! Compares the settings that select rows with the rows that a table has, so that no unsent row is left out unnoticed.

use postrider_config::Outbox;
use postrider_postgres::{Admin, Error, Marking, RelayTarget, TableName, TypeClass, findings, marking};
use postrider_relay::filter_matches;
use postrider_terminal::table::{count, escape};

use super::column_values::{DeclaredValues, count_values, declared_values};
use super::sample::{Rows, TableColumn, TableSample, describe_table};
use super::status_column::{self, Counts};

/// How many of a column's values a message lists.
const LISTED_MAX: usize = 5;

/// A reason to believe that the settings leave out rows that are to be sent, or mark them wrongly.
pub(crate) struct Doubt {
    pub(crate) what: String,
    pub(crate) why: String,
    /// The evidence is strong enough to refuse the setting up of a new relay.
    pub(crate) is_serious: bool,
}

impl std::fmt::Display for Doubt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", escape(&self.what), escape(&self.why))
    }
}

/// Fails if a filter or a status has a value that its column cannot hold.
pub(crate) async fn check_types(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    findings::check_filter_values(admin, target).await?;
    findings::check_further_marks(admin, target).await?;
    findings::check_status_values(admin, target).await
}

/// Examines the tables that the role may read. With `scans`, it counts the values of a status column in the whole table.
pub(crate) async fn doubts(admin: &Admin, target: &RelayTarget, outbox: &Outbox, scans: bool) -> Vec<Doubt> {
    let (marking, mut doubts) = (outbox.marking(), doubts_about_marks(admin, target, outbox).await);
    // A preset's filter is known to be right, also if no row matches it.
    let mut filtered: Vec<&str> = outbox.filtered().filter(|_| outbox.layout.is_none()).collect();
    filtered.sort_unstable();
    filtered.dedup();
    if filtered.is_empty() && marking.as_ref().and_then(Marking::column).is_none() {
        return doubts;
    }
    for name in &outbox.table {
        // Other checks report a missing table or privilege.
        let Ok(table) = describe_table(admin, name).await else { continue };
        let mut sample = table.narrowed(&filtered);
        let _ = sample.keep(admin, Rows::Last).await;
        let counts = async |column: &str| {
            if scans { count_values(admin, &table, column).await.unwrap_or_default() } else { Vec::new() }
        };
        let declared = async |column: &str| declared_values(admin, &table, column).await.unwrap_or_default();
        for column in &filtered {
            let wanted: Vec<&str> =
                outbox.filters().filter(|(other, _)| other == column).map(|(_, text)| text).collect();
            if table.column(column).is_some_and(status_column::is_status) && marking.is_none() {
                doubts.push(filter_on_status(name, column, &wanted, &counts(column).await));
            }
            let by_catalog = filter_against_catalog(name, column, &wanted, &declared(column).await);
            doubts.extend(by_catalog.or_else(|| filter_without_match(name, &sample, column, &wanted)));
        }
        if let Some(Marking::Status { column, published, unpublished }) = &marking {
            doubts.extend(unlisted_values(name, column, published, unpublished, &counts(column).await));
            doubts.extend(status_against_catalog(
                name,
                column,
                published,
                unpublished,
                &declared(column).await,
            ));
        } else if let Some(column) =
            marking.as_ref().and_then(Marking::column).and_then(|name| table.column(name))
        {
            doubts.extend(filled_at_insert(name, column, &declared(&column.name).await));
        }
    }
    doubts
}

/// Finds marks that would be sent as events, and items of `outbox.published_also` that look like several.
pub(crate) async fn doubts_about_marks(admin: &Admin, target: &RelayTarget, outbox: &Outbox) -> Vec<Doubt> {
    let repeated = marking::check_partition_keys(admin, target).await.unwrap_or_default().into_iter();
    let repeated = repeated.map(|problem| Doubt { what: problem.what, why: problem.why, is_serious: true });
    let joined =
        outbox.joined_marks().map(|(what, why)| Doubt { what, why: why.to_owned(), is_serious: false });
    repeated.chain(joined).collect()
}

/// Finds a filter that a constraint rules out, or that misspells the column's default.
fn filter_against_catalog(
    table: &TableName,
    column: &str,
    wanted: &[&str],
    declared: &DeclaredValues,
) -> Option<Doubt> {
    let is_wanted = |value: Option<&str>| wanted.iter().any(|text| filter_matches(0, value, text));
    let mut allowed = declared.allowed.iter().map(|value| Some(value.as_str())).chain([None]);
    let why = if !declared.allowed.is_empty() && !allowed.any(is_wanted) {
        format!("a constraint allows only {} in the column {column:?}", declared.allowed.join(", "))
    } else {
        // A boolean has several spellings.
        let default = declared
            .default
            .as_deref()
            .filter(|value| value.parse::<bool>().is_err() && !is_wanted(Some(value)))?;
        wanted.iter().find(|text| text.trim().eq_ignore_ascii_case(default))?;
        format!("a filter names one exact value; did you mean {column}={default}?")
    };
    Some(Doubt { what: format!("outbox.only would ignore the new rows of {table}"), why, is_serious: true })
}

/// Finds status values that a constraint rules out, and a default that is not among those to send.
fn status_against_catalog(
    table: &TableName,
    column: &str,
    published: &str,
    unpublished: &[Option<String>],
    declared: &DeclaredValues,
) -> Option<Doubt> {
    let listed: Vec<&str> = unpublished.iter().flatten().map(String::as_str).collect();
    let is_refused =
        |value: &str| !declared.allowed.is_empty() && declared.allowed.iter().all(|allowed| allowed != value);
    let is_misspelled = |value: &str| {
        declared
            .allowed
            .iter()
            .any(|allowed| is_similar(value, allowed) && !listed.contains(&allowed.as_str()))
    };
    if let Some(value) = [published].iter().chain(&listed).find(|value| is_refused(value)) {
        return Some(Doubt {
            what: format!("no row of {table} can have {column}={value}"),
            why: format!(
                "a constraint allows only {}; correct outbox.published_value or outbox.unpublished_values",
                declared.allowed.join(", ")
            ),
            is_serious: *value == published
                || is_misspelled(value)
                || unpublished.iter().all(|value| value.as_deref().is_some_and(is_refused)),
        });
    }
    // A boolean has several spellings.
    let default = declared
        .default
        .as_deref()
        .filter(|value| value.parse::<bool>().is_err() && !listed.contains(value))?;
    Some(Doubt {
        what: format!(
            "a new row of {table} has {column}={default} by default, which outbox.unpublished_values does not list"
        ),
        why: "the relay sends such a row but does not mark it, and a backfill leaves it out; add the value"
            .to_owned(),
        is_serious: status_column::looks_unsent(default, &listed, Some(published))
            || listed.iter().any(|text| is_similar(text, default)),
    })
}

/// Finds a timestamp or a boolean that already has the mark when its row is inserted.
fn filled_at_insert(table: &TableName, column: &TableColumn, declared: &DeclaredValues) -> Option<Doubt> {
    let is_flag = column.class == TypeClass::Bool;
    let is_filled = if is_flag {
        declared.default.as_deref() == Some("true")
    } else {
        column.not_null || declared.has_default
    };
    is_filled.then(|| Doubt {
what: format!("a new row of {table} already counts as published, because its column {:?} is filled at the insert", column.name),
why: "a backfill or a recovery leaves such rows out; set outbox.published_at to the column that your poller writes".to_owned(),
is_serious: column.not_null && !is_flag,
})
}

/// A filter is the obvious way to select a poller's unsent rows, but it misses those that the poller has claimed.
fn filter_on_status(table: &TableName, column: &str, wanted: &[&str], counts: &Counts) -> Doubt {
    let is_wanted = |value: &str| wanted.iter().any(|text| filter_matches(0, Some(value), text));
    let others: Vec<_> =
        counts.iter().filter(|(value, _)| !value.as_deref().is_some_and(is_wanted)).cloned().collect();
    let published = status_column::guess_published(&others, &DeclaredValues::default());
    let is_unsent = |value: &str| status_column::looks_unsent(value, wanted, published.as_deref());
    let missed: Vec<_> =
        others.into_iter().filter(|(value, _)| value.as_deref().is_some_and(is_unsent)).collect();
    let what = if missed.is_empty() {
        format!("outbox.only tests the column {column:?} of {table}, which looks like a poller's status")
    } else {
        format!("outbox.only leaves out rows of {table} that look unsent: {}", describe(column, &missed))
    };
    let why = "a filter never sends a row that a poller has claimed, and the relay marks no row as sent; to take over \
        from a poller, replace the filter with the settings that postrider config --from-table proposes";
    Doubt { what, why: why.to_owned(), is_serious: !missed.is_empty() }
}

fn filter_without_match(
    name: &TableName,
    table: &TableSample,
    column: &str,
    wanted: &[&str],
) -> Option<Doubt> {
    let (type_id, mut values) = table.values_of(column)?;
    let matches =
        |value: &Option<String>| wanted.iter().any(|text| filter_matches(type_id, value.as_deref(), text));
    if values.is_empty() || values.iter().any(matches) {
        return None;
    }
    let what =
        format!("outbox.only matches none of the last {} of {name}", count(values.len() as u64, "row"));
    values.sort();
    values.dedup();
    let similar = values.iter().flatten().find(|value| wanted.iter().any(|text| is_similar(text, value)));
    let has_operator = wanted.iter().any(|text| has_operator(text));
    let why = if let Some(value) = similar {
        format!("a filter names one exact value; did you mean {column}={value}?")
    } else if has_operator {
        "a filter names one exact value, and has no patterns or operators; write one filter for each value"
            .to_owned()
    } else {
        let values: Vec<_> =
            values.iter().take(LISTED_MAX).map(|value| value.as_deref().unwrap_or("null")).collect();
        format!("in those rows, the column {column:?} has values such as {}", values.join(", "))
    };
    Some(Doubt { what, why, is_serious: similar.is_some() || has_operator })
}

/// Whether the text of a filter looks like a pattern, a negation or a piece of SQL.
fn has_operator(text: &str) -> bool {
    let text = text.trim();
    text.contains(['*', '%']) || text.contains("'::") || text.starts_with(['!', '~']) || text.ends_with(';')
}

/// Whether the text of a filter was probably meant to match `value`. It may be in another case, or a part of a list.
fn is_similar(text: &str, value: &str) -> bool {
    let (text, value) = (text.to_lowercase(), value.to_lowercase());
    let number = |text: &str| text.parse::<f64>().ok();
    let text = text.replace(" or ", ",").replace(" and ", ",");
    let mut parts = text.split([',', '|']).map(|part| part.trim_matches(|it| " '\"()[]{}%*".contains(it)));
    parts.any(|part| {
        !part.is_empty() && (part == value || number(part).is_some() && number(part) == number(&value))
    })
}

/// Finds the rows whose status is neither the published value nor one of those to send.
fn unlisted_values(
    table: &TableName,
    column: &str,
    published: &str,
    unpublished: &[Option<String>],
    counts: &Counts,
) -> Option<Doubt> {
    let is_listed =
        |value: &Option<String>| value.as_deref() == Some(published) || unpublished.contains(value);
    let others: Vec<_> = counts.iter().filter(|(value, _)| !is_listed(value)).cloned().collect();
    let listed: Vec<&str> = unpublished.iter().flatten().map(String::as_str).collect();
    let is_unsent = |value: &str| {
        status_column::looks_unsent(value, &listed, Some(published))
            || listed.iter().any(|text| is_similar(text, value))
    };
    (!others.is_empty()).then(|| Doubt {
        what: format!("{table} has rows that a backfill would not send: {}", describe(column, &others)),
        why: "if they still have to be sent, add their values to outbox.unpublished_values before the backfill; \
            otherwise give the rows a final status"
            .to_owned(),
        is_serious: others.iter().any(|(value, _)| value.as_deref().is_some_and(is_unsent)),
    })
}

fn describe(column: &str, counts: &Counts) -> String {
    let item = |(value, rows): &(Option<String>, u64)| {
        format!("{rows} with {column}={}", value.as_deref().unwrap_or("null"))
    };
    counts.iter().take(LISTED_MAX).map(item).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(items: &[(&str, u64)]) -> Vec<(Option<String>, u64)> {
        items.iter().map(|(value, rows)| (Some((*value).to_owned()), *rows)).collect()
    }

    #[test]
    fn a_filter_that_misses_claimed_rows_is_serious() {
        for (wanted, rows, expected) in [
            ("new", &[("sent", 90), ("claimed", 27), ("new", 3)][..], true),
            ("new", &[("sent", 90), ("failed", 2), ("new", 3)], false),
            ("0", &[("2", 90), ("1", 27), ("0", 3)], true),
            ("0", &[("1", 90), ("0", 3)], false),
        ] {
            let doubt = filter_on_status(&TableName::default_outbox(), "status", &[wanted], &counts(rows));
            assert_eq!(doubt.is_serious, expected, "{doubt}");
        }
    }

    #[test]
    fn lists_and_other_spellings_are_similar_to_their_values() {
        for text in ["NEW", "new,claimed", "('claimed', 'new')", "claimed|new", "new and tries=0", "new%"] {
            assert!(is_similar(text, "new"), "{text}");
        }
        assert!(is_similar("1", "1.00") && !is_similar("renewed", "new") && !is_similar("a,", ""));
    }
}

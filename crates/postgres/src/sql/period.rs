//! The SQL conditions for `--since` and `--until`.

use super::quote::literal;

/// A period whose bounds are in any format that PostgreSQL accepts.
#[derive(Clone, Copy)]
pub struct Period<'a> {
    /// The earliest time (inclusive).
    pub since: Option<&'a str>,
    /// The latest time (exclusive).
    pub until: Option<&'a str>,
}

impl Period<'_> {
    /// SQL conditions on the later of two times, written so that an index on each of them applies.
    ///
    /// Without `until`, a period that has begun ends now. It would otherwise include every pending timer.
    pub fn terms(self, time: &str, due: Option<&str>) -> Vec<String> {
        let timestamp = |text: &str| format!("{}::timestamptz", literal(text));
        let since = self.since.map(timestamp).map(|since| match due {
            None => format!("{time} >= {since}"),
            Some(due) if self.until.is_some() => format!("({time} >= {since} or {due} >= {since})"),
            Some(due) => format!(
                "({time} >= {since} or {due} between {since} and case when {since} > now() then 'infinity' else now() end)"
            ),
        });
        let until = self.until.map(timestamp).map(|until| match due {
            None => format!("{time} < {until}"),
            Some(due) => format!("{time} < {until} and ({due} < {until}) is not false"),
        });
        since.into_iter().chain(until).collect()
    }

    /// The conditions on the quarantine row `q`. They apply to its commit, or to a later due time.
    pub fn stored_terms(self) -> Vec<String> {
        self.terms("q.committed_at", Some("q.due_at"))
    }
}

//! Keeps the library's statements on the primary when Pgpool-II balances reads.
//!
//! The libraries of all languages mark the same statements. The cases are in `tests/commits.json`.

/// Marks a query, which Pgpool-II could otherwise send to a standby even inside a transaction.
pub(crate) fn on_primary(statement: &str) -> String {
    let is_query = ["select", "with"].iter().any(|keyword| statement.trim_start().starts_with(keyword));
    if is_query { format!("/*NO LOAD BALANCE*/ {statement}") } else { statement.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_queries_are_marked() {
        let table: serde_json::Value = serde_json::from_str(include_str!("../tests/commits.json")).unwrap();
        for case in table["routing"].as_array().unwrap() {
            assert_eq!(on_primary(case["statement"].as_str().unwrap()), case["sent"]);
        }
    }
}

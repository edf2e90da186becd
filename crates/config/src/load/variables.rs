//! Handles what shells, env files and Kubernetes add to the environment.

use crate::key::{Key, ValueType, split_list};

/// Removes a trailing line break and enclosing quotes, which `docker --env-file` passes on literally.
pub(super) fn clean<'a>(text: &'a str, key: Option<&Key>) -> &'a str {
    let text = text.trim_end_matches(['\r', '\n']);
    // In table and column names, double quotes are SQL syntax. An empty name is never quoted.
    let is_sql = text != "\"\""
        && key.is_some_and(|key| {
            matches!(key.value_type, ValueType::Text { .. })
                && (key.name.ends_with("table")
                    || key.section == "outbox" && key.name != "message_prefix" && !text.contains('='))
        });
    unquote(text, '\'').or_else(|| unquote(text, '"').filter(|_| !is_sql)).unwrap_or(text)
}

fn unquote(text: &str, quote: char) -> Option<&str> {
    text.strip_prefix(quote)?.strip_suffix(quote).filter(|inner| !inner.contains(quote))
}

/// Explains the problem if a row filter has a quoted value. In a variable, the quotes may have been meant for a shell.
fn quoted_filter(filter: &str) -> Option<String> {
    let (column, value) = filter.split_once('=')?;
    let bare = unquote(value.trim(), '"').or_else(|| unquote(value.trim(), '\''))?;
    Some(format!("{filter} has quotes around its value; did you mean {column}={bare}?"))
}

/// Parses the value of a variable or of `--set`.
pub(super) fn parse(key: &Key, text: &str) -> Result<toml::Value, String> {
    if key.path() == "outbox.only"
        && let Some(problem) = split_list(text).into_iter().find_map(quoted_filter)
    {
        return Err(format!("{problem} If the quotes are intended, set the key in the configuration file"));
    }
    key.parse_text(text)
}

/// Whether the name has the form of a variable that Kubernetes sets for a service, such as `postrider-postgres`.
pub(super) fn is_service_link(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.split('_').any(|word| word == "PORT")
}

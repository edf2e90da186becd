//! Explains errors that were raised in a function of the application, such as an audit trigger.
//!
//! Such a function runs inside Postrider's statement, with its role and its session settings. The SQLSTATE then says
//! nothing about Postrider's own objects, so none of the usual advice applies.

use tokio_postgres::error::{DbError, SqlState};

use crate::error::{Error, FIX_PREFIX};
use crate::sql::quote::quoted;
use crate::sql::schema;

/// The errors for a name that was not found.
const UNDEFINED: [SqlState; 3] =
    [SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_FUNCTION, SqlState::UNDEFINED_OBJECT];

/// The function of the server that raises the error about row-level security, in every language.
pub(super) const ROW_SECURITY_ROUTINE: &str = "check_enable_rls";

/// The routine that PostgreSQL reports with the error "operator does not exist".
const UNDEFINED_OPERATOR_ROUTINE: &str = "op_error";

/// Returns the SQL that lets the function $1 find the object $2. There is a result only if the function has no search
/// path of its own and exactly one schema contains the object. The new path also includes the function's own schema and
/// `public`. If the role lacks USAGE on the object's schema, the result also grants it, because PostgreSQL ignores such
/// a schema in a search path.
pub(super) const SEARCH_PATH_FIX: &str = "
select format('alter function %s set search_path = %s, pg_temp', min(p.oid::regprocedure::text), (
    select string_agg(n.oid::regnamespace::text, ', ' order by n.oid <> min(o.schema), n.nspname) from pg_namespace n
    where n.oid in (min(o.schema), min(p.pronamespace)) or n.nspname = 'public'))
  || case when bool_or(p.prosecdef) or has_schema_privilege(min(o.schema), 'usage') then ''
    else format('; grant usage on schema %s to %I', min(o.schema)::regnamespace, current_user) end
from pg_proc p, (
    select relnamespace from pg_class where relname = $2
    union select pronamespace from pg_proc where proname = $2
    union select typnamespace from pg_type where typname = $2) o (schema)
where $1 in (p.oid::regprocedure::text, p.proname, substr(p.oid::regprocedure::text, length(p.pronamespace::regnamespace::text) + 2))
  and o.schema <> 'pg_catalog'::regnamespace
  and not exists (select from unnest(p.proconfig) setting where starts_with(setting, 'search_path='))
having count(*) = 1";

/// An error and the function of the application that has raised it.
pub(crate) struct ForeignError<'a> {
    error: &'a DbError,
    pub(super) function: &'a str,
}

impl<'a> ForeignError<'a> {
    pub(crate) fn of(error: &'a DbError) -> Option<Self> {
        Some(Self { error, function: foreign_function(error.where_()?)? })
    }

    /// The result is an outage, so a relay continues once the function is corrected. `search_path_fix` is the result of
    /// [`SEARCH_PATH_FIX`].
    pub(super) fn explain(&self, what: &str, role: &str, search_path_fix: Option<String>) -> Error {
        let Self { error, function } = self;
        let (message, code) = (error.message(), error.code().code());
        let mut text = format!(
            "{what}: {message}, in the function {function}, which is not part of Postrider and ran as role {}",
            quoted(role)
        );
        let mut fix = search_path_fix;
        // PostgreSQL prints a type with its schema only if that schema is outside the search path. The operators of a
        // type are usually in the same schema.
        let is_hidden_operator = error.routine() == Some(UNDEFINED_OPERATOR_ROUTINE) && message.contains('.');
        if self.unqualified_name().is_some() || is_hidden_operator {
            text += "; Postrider's sessions pin search_path to pg_catalog, so the function must name the schema of each \
                object or have a search_path of its own";
        } else if error.routine() == Some(ROW_SECURITY_ROUTINE) {
            text += "; Postrider's sessions turn row_security off";
            fix = Some(format!("alter function {function} set row_security = on"));
        }
        match fix {
            Some(fix) => Error::Outage(format!("{text} (SQLSTATE {code}){FIX_PREFIX}{fix}").into()),
            None => Error::reported(text, code),
        }
    }

    /// The name that the function could not resolve, if it has no schema.
    pub(crate) fn unqualified_name(&self) -> Option<&'a str> {
        UNDEFINED.contains(self.error.code()).then(|| missing_name(self.error.message()))?
    }
}

/// The innermost function in an error's context that is not Postrider's.
fn foreign_function(context: &str) -> Option<&str> {
    context.lines().filter_map(function_of_frame).find(|function| {
        let name = function.split('(').next().unwrap_or_default();
        match name.split_once('.') {
            Some((schema, name)) => {
                !(schema.starts_with("pg_") || (schema == "postrider" && schema::defines("function", name)))
            }
            None => name != "inline_code_block" && !schema::defines("function", name),
        }
    })
}

/// The function in one line of a context. PL/pgSQL prints a signature, and other languages print a quoted name.
fn function_of_frame(line: &str) -> Option<&str> {
    if line.contains("PL/pgSQL") {
        // For an error during compilation, the context contains the quoted name instead of a signature.
        let Some(open) = line.find('(') else { return line.split('"').nth(1) };
        let mut in_quotes = false;
        let space = line[..open].rfind(|character| {
            in_quotes ^= character == '"';
            character == ' ' && !in_quotes
        })?;
        return Some(&line[space + 1..=open + line[open..].find(')')?]).filter(|name| !name.starts_with('('));
    }
    (line.starts_with("SQL function ") || line.starts_with("PL/")).then(|| line.split('"').nth(1))?
}

/// The object of a message such as `relation "log" does not exist` or `function log(text) does not exist`, in any
/// language, unless its name has a schema.
fn missing_name(message: &str) -> Option<&str> {
    let name = match message.split_once('(') {
        Some((before, _)) => before.rsplit(' ').next(),
        None => message.split(['"', '«', '»']).nth(1),
    };
    name.map(str::trim).filter(|name| !name.contains('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_function_of_the_application_is_found() {
        let own = "SQL statement \"delete from postrider.captured\"\nPL/pgSQL function postrider.poll(text,text) line 9";
        for (context, expected) in [
            ("PL/pgSQL function public.audit() line 3 at SQL statement", Some("public.audit()")),
            ("PL/pgSQL-Funktion audit(text,integer) Zeile 3 bei SQL-Anweisung", Some("audit(text,integer)")),
            ("fonction PL/pgSQL \"my app\".\"Audit\"(), ligne 3", Some("\"my app\".\"Audit\"()")),
            ("PL/pgSQL function postrider.audit() line 3 at RAISE", Some("postrider.audit()")),
            ("SQL function \"audit\" statement 1", Some("audit")),
            ("compilation of PL/pgSQL function \"audit\" near line 1", Some("audit")),
            ("compilation of PL/pgSQL function \"inline_code_block\" near line 1", None),
            (&format!("PL/Python function \"audit\"\n{own}"), Some("audit")),
            (own, None),
            ("SQL function \"erase\" statement 1", None),
            ("PL/pgSQL function inline_code_block line 3 at IF", None),
            ("PL/pgSQL function pg_temp_3.postrider_time(text) line 3 at RETURN", None),
            ("while locking tuple (0,1) in relation \"relay\"", None),
        ] {
            assert_eq!(foreign_function(context), expected, "{context}");
        }
    }

    #[test]
    fn only_a_name_without_a_schema_depends_on_the_search_path() {
        for (message, expected) in [
            ("relation \"audit log\" does not exist", Some("audit log")),
            ("la relation « log » n'existe pas", Some("log")),
            ("function hstore(shop.events) does not exist", Some("hstore")),
            ("relation \"audit.log\" does not exist", None),
            ("function audit.log() does not exist", None),
            ("operator does not exist: text = integer", None),
        ] {
            assert_eq!(missing_name(message), expected, "{message}");
        }
    }
}

//! Parses the files in `sql/` into objects, each with the catalog facts that show it to be up to date.
//!
//! Most steps in those files are `if` blocks that state their own test and name, and may contain any SQL. Beyond those, this
//! module knows the statements that lock no table: schemas, tables, privileges, and functions with their comments. A test
//! fails if a file contains anything else.

use std::collections::HashSet;

use super::object::{Definition, Fact, Kind, Object, PUBLIC, Privilege};
use crate::sql::schema::statements;

/// An `if` block of a script.
struct Block<'a> {
    /// The condition. That of a step is true if there is something to do.
    test: &'a str,
    /// The kind and name of the object, if the block is a step. Other blocks only make grants conditional, and the
    /// planner decides by itself which of those apply.
    step: Option<&'a str>,
    body: &'a str,
}

impl<'a> Block<'a> {
    fn parse(sql: &'a str) -> Option<Self> {
        let block = sql.strip_prefix("if ")?.strip_suffix("end if")?;
        let (test, step, body) = if let Some((head, rest)) = block.split_once("step :=") {
            let (name, body) = rest.split_once(';')?;
            (head.trim_end().strip_suffix("then")?, Some(name.trim().trim_matches('\'')), body)
        } else {
            let (test, body) = block.split_once("then\n")?;
            (test, None, body)
        };
        Some(Self { test: test.trim(), step, body })
    }
}

/// Removes the indentation of the first line from all lines, for the output of `init --dry-run`.
fn unindent(text: &str) -> String {
    let text = text.trim_start_matches('\n').trim_end();
    let indentation = &text[..text.len() - text.trim_start().len()];
    text.lines().map(|line| line.strip_prefix(indentation).unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// The tests of a script's steps. Each is a Boolean expression that needs no privileges.
pub(super) fn step_tests(script: &str) -> impl Iterator<Item = &str> {
    let blocks = statements(script).into_iter().filter_map(Block::parse);
    blocks.filter(|block| block.step.is_some()).map(|block| block.test)
}

/// The objects of a script, in order. `due` has those of its [`step_tests`] that are true.
pub(super) fn objects(script: &str, due: &HashSet<&str>) -> Vec<Object> {
    let mut objects = Vec::new();
    for sql in statements(script) {
        let added = match Block::parse(sql) {
            Some(Block { test, step: Some(step), body }) => {
                add_step(&mut objects, step, unindent(body).trim_end_matches(';'), due.contains(test))
            }
            Some(Block { body, .. }) => grants_in(&unindent(body)).map(|grants| objects.extend(grants)),
            None => add(&mut objects, sql),
        };
        added.unwrap_or_else(|| panic!("this statement must be a step with a test of its own: {sql}"));
    }
    objects
}

fn add_step(objects: &mut Vec<Object>, step: &str, sql: &str, is_due: bool) -> Option<()> {
    let (kind, name) = step.rsplit_once(' ')?;
    let name = first_name(name);
    let kind = match kind {
        "index" => Kind::Index,
        "role" => Kind::Role(sql[sql.find("create role ")?..].split(';').next()?.to_owned()),
        "columns of the table" => Kind::Columns,
        "function" if !is_due => return Some(()),
        "function" => Kind::Function,
        "comment on the table" => Kind::Comment,
        _ => Kind::Upgrade(step.to_owned()),
    };
    push(objects, Object { is_due, ..Object::new(kind, name, sql, Vec::new()) });
    Some(())
}

/// Appends an object. A step with the name of a function is joined with the definition next to it.
fn push(objects: &mut Vec<Object>, object: Object) {
    match objects.last_mut() {
        Some(last)
            if (&last.kind, &last.name) == (&object.kind, &object.name) && (last.is_due || object.is_due) =>
        {
            last.merge(object);
        }
        _ => objects.push(object),
    }
}

fn add(objects: &mut Vec<Object>, sql: &str) -> Option<()> {
    let object = |kind, name, fact| Object::new(kind, name, sql, vec![fact]);
    let name_after = |prefix| sql.strip_prefix(prefix).map(first_name);
    let creations = [
        ("create schema if not exists ", Kind::Schema),
        ("create table if not exists ", Kind::Table { is_logged: true }),
        ("create unlogged table if not exists ", Kind::Table { is_logged: false }),
    ];
    if let Some((name, kind)) =
        creations.into_iter().find_map(|(prefix, kind)| Some((name_after(prefix)?, kind)))
    {
        objects.push(object(kind, name, Fact::Exists));
    } else if let Some(name) = name_after("create or replace function ") {
        push(objects, object(Kind::Function, name, Fact::Definition(definition(sql)?)));
    } else if let Some(name) = name_after("comment on function ") {
        let text = sql.split_once('\'')?.1.strip_suffix('\'')?.replace("''", "'");
        objects.push(object(Kind::Comment, name, Fact::Comment(text)));
    } else if let Some(rest) = sql.strip_prefix("revoke execute on function ") {
        // The revocation is part of the function's step, so the function never exists without it.
        for name in split_list(rest.strip_suffix("from public")?) {
            let function = find_function(objects, first_name(name))?;
            function.append(&format!("revoke execute on function {name} from public"));
            // A restore without privileges makes the function public again.
            function.facts.push(Fact::NotPublic);
        }
    } else {
        for grant in grants(sql)? {
            // A grant on a function, or a grant to PUBLIC, is part of the step that creates the object.
            let is_public = grant.kind == Kind::Grant(PUBLIC.to_owned());
            match objects
                .iter_mut()
                .find(|one| one.name == grant.name && (is_public || one.kind == Kind::Function))
            {
                Some(target) => target.merge(grant),
                None => objects.push(grant),
            }
        }
    }
    Some(())
}

/// Parses a `create or replace function` statement.
fn definition(sql: &str) -> Option<Definition> {
    let mut parts = sql.split("$$");
    let (header, body) = (parts.next()?, parts.next()?);
    let words = words(header);
    let pairs = || words.windows(2).map(|pair| (pair[0], pair[1]));
    let settings = pairs().filter(|(before, _)| *before == "set").map(|(_, name)| name);
    // A word may hold other code before the call. The word after `function` is the name that is being defined.
    let calls = pairs().filter(|(before, _)| *before != "function");
    let calls = calls.filter_map(|(_, word)| word.split_once("()")?.0.rsplit(['(', ',']).next());
    Some(Definition {
        body: body.to_owned(),
        is_definer: pairs().any(|pair| pair == ("security", "definer")),
        settings: settings.map(str::to_owned).collect(),
        default_calls: calls.map(str::to_owned).collect(),
    })
}

/// The parameters of a function as `alter function` takes them, which is without defaults and results.
pub(super) fn parameters(function: &Object) -> Option<Vec<String>> {
    let (_, rest) =
        function.sql.split_once(&format!("create or replace function postrider.{}(", function.name))?;
    let code = words(rest).join(" ");
    let mut depth = 1;
    let end = code.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth == 0
    })?;
    let inputs =
        split_list(&code[..end]).filter(|parameter| !parameter.is_empty() && !parameter.starts_with("out "));
    Some(inputs.filter_map(|parameter| parameter.split(" default ").next()).map(str::to_owned).collect())
}

/// Splits code at white space, and leaves out its comments.
fn words(code: &str) -> Vec<&str> {
    code.lines().filter_map(|line| line.split("--").next()).flat_map(str::split_whitespace).collect()
}

fn find_function<'a>(objects: &'a mut [Object], name: &str) -> Option<&'a mut Object> {
    objects.iter_mut().find(|object| object.kind == Kind::Function && object.name == name)
}

/// The objects of a script that consists of GRANT statements.
fn grants_in(script: &str) -> Option<Vec<Object>> {
    statements(script).into_iter().map(grants).collect::<Option<Vec<_>>>().map(|grants| grants.concat())
}

/// Parses a GRANT statement, and returns one [`Object`] for each combination of a database object and a role.
fn grants(sql: &str) -> Option<Vec<Object>> {
    let sql = sql.split_whitespace().collect::<Vec<_>>().join(" ");
    let (privileges, rest) = sql.strip_prefix("grant ")?.split_once(" on ")?;
    let (targets, roles) = rest.split_once(" to ")?;
    let class = ["schema ", "function "].into_iter().find(|class| targets.starts_with(class)).unwrap_or("");
    let mut grants = Vec::new();
    for target in split_list(&targets[class.len()..]) {
        let name = first_name(target);
        let overload = target.split_once('(').map(|(_, arguments)| arguments.split(',').count());
        for role in split_list(roles) {
            let granted =
                |action, column| Fact::Granted { privilege: Privilege::new(action, column, role), overload };
            let facts = split_list(privileges).flat_map(|privilege| match privilege.split_once(" (") {
                Some((action, columns)) => split_list(columns.trim_end_matches(')'))
                    .map(|column| granted(action, Some(column)))
                    .collect(),
                None => vec![granted(privilege, None)],
            });
            let sql = format!("grant {privileges} on {class}{target} to {role}");
            grants.push(Object::new(Kind::Grant(role.to_owned()), name, &sql, facts.collect()));
        }
    }
    Some(grants)
}

/// Splits at commas outside parentheses.
fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let is_separator = move |c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        c == ',' && depth == 0
    };
    list.split(is_separator).map(str::trim)
}

/// The identifier at the start of `text`, without the schema.
fn first_name(text: &str) -> &str {
    text.trim_start_matches("postrider.").split([' ', '(', '\n']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::schema::{INBOX_SCRIPTS, SQL_FILES};

    fn objects(script: &str) -> Vec<Object> {
        super::objects(script, &step_tests(script).collect())
    }

    #[test]
    fn a_step_is_due_if_its_own_test_is_true() {
        let script = "create or replace function postrider.f() as $$b$$;
if one then\n    step := 'function postrider.f';\n    anything;\n    at all;\nend if;
if two then\n    step := 'check of the table postrider.t';\n    alter table t add constraint c;\nend if;";
        assert_eq!(step_tests(script).collect::<Vec<_>>(), ["one", "two"]);
        let [function, check] = &super::objects(script, &["one"].into())[..] else { panic!("two objects") };
        assert!(function.is_due && function.sql.ends_with("$$;\nanything;\nat all"), "{function:?}");
        assert_eq!((check.is_due, &*check.name, &*check.sql), (false, "t", "alter table t add constraint c"));
        assert!(super::objects(script, &["two"].into())[0].sql.ends_with("$$"));
    }

    #[test]
    fn a_definition_has_the_clauses_of_its_function() {
        let sql = "create or replace function postrider.f(a uuid default h(1,g())) -- set x = y()
            security definer set jit = off as $$b$$";
        let (settings, default_calls) = (["jit".to_owned()].into(), ["g".to_owned()].into());
        let expected = Definition { body: "b".to_owned(), is_definer: true, settings, default_calls };
        assert_eq!(definition(sql), Some(expected));
    }

    #[test]
    fn parameters_are_listed_without_defaults_and_results() {
        let script = "create or replace function postrider.f(
            a uuid default g(1, 2),  -- a comment, with (a parenthesis
            b numeric(9, 2), out c text
        ) language sql as $$b$$;
        create or replace function postrider.g() returns table (a text) language sql as $$b$$;";
        let [f, g] = &objects(script)[..] else { panic!("two objects") };
        assert_eq!(parameters(f).expect("a function"), ["a uuid", "b numeric(9, 2)"]);
        assert_eq!(parameters(g), Some(Vec::new()));
    }

    #[test]
    fn a_step_does_not_depend_on_its_indentation() {
        for (outer, inner) in [("", ""), ("", "  "), ("", "\t"), ("    ", "        ")] {
            let script = format!(
                "{outer}if t then\n{inner}step := 'index postrider.i';\n{inner}a;\n{inner}b;\n{outer}end if;"
            );
            let [index] = &super::objects(&script, &["t"].into())[..] else { panic!("one object") };
            assert_eq!(
                (&index.kind, &*index.name, &*index.sql, index.is_due),
                (&Kind::Index, "i", "a;\nb", true)
            );
        }
    }

    #[test]
    fn every_sql_file_is_embedded_and_understood() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql")).expect("list sql/");
        let folder = folder.flatten().filter(|file| file.file_name() != "README.md");
        assert_eq!(folder.count(), SQL_FILES.len());
        for (name, script) in SQL_FILES {
            let functions = objects(script).iter().filter(|object| object.kind == Kind::Function).count();
            assert_eq!(functions, script.matches("\ncreate or replace function ").count(), "{name}");
        }
    }

    #[test]
    fn inbox_functions_are_never_public() {
        let inbox = INBOX_SCRIPTS.iter().flat_map(|script| objects(script));
        for function in inbox.filter(|object| object.kind == Kind::Function) {
            let revoke = format!("revoke execute on function postrider.{} from public", function.name);
            assert!(function.sql.contains(&revoke), "{}", function.name);
        }
    }

    #[test]
    fn grants_are_split_by_role_and_column() {
        let grants = objects("grant select, update (a, b)\n on postrider.t to x, y;");
        let to_x = |action, column, overload| Fact::Granted {
            privilege: Privilege::new(action, column, "x"),
            overload,
        };
        assert_eq!(
            grants[0].facts,
            [to_x("select", None, None), to_x("update", Some("a"), None), to_x("update", Some("b"), None)]
        );
        assert_eq!(grants[1].sql, "grant select, update (a, b) on postrider.t to y");
        let overloads = objects("grant execute on function postrider.f(text), postrider.f(text, text) to x;");
        assert_eq!(overloads[1].facts, [to_x("execute", None, Some(2))]);
        assert_eq!(overloads[1].sql, "grant execute on function postrider.f(text, text) to x");
    }
}

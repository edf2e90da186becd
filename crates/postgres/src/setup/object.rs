//! An object that the files in `sql/` install, and the facts that show it to be up to date.

use std::collections::BTreeSet;

use serde::Deserialize;

use crate::connect::roles::RoleNames;

/// The grantee that stands for every role.
pub(super) const PUBLIC: &str = "public";

/// One object, and the SQL that creates or updates it.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) kind: Kind,
    /// The unqualified name. For upgrades, grants and comments, the name of the object that they belong to.
    pub(super) name: String,
    /// What the catalog says about that name if the object is up to date.
    pub(super) facts: Vec<Fact>,
    /// Whether the test of one of its steps has found something to do.
    pub(super) is_due: bool,
    pub(super) sql: String,
    /// The quoted name of the role to which `sql` gives the object.
    pub(super) new_owner: Option<String>,
}

impl Object {
    pub(super) fn new(kind: Kind, name: &str, sql: &str, facts: Vec<Fact>) -> Self {
        Self { kind, name: name.to_owned(), facts, is_due: false, sql: sql.to_owned(), new_owner: None }
    }

    /// Adds a statement to the object's SQL.
    pub(super) fn append(&mut self, sql: &str) {
        self.sql = format!("{};\n{sql}", self.sql);
    }

    /// Makes `other` a part of this object, so that one is never installed without the other.
    pub(super) fn merge(&mut self, other: Self) {
        self.append(&other.sql);
        self.facts.extend(other.facts);
        self.is_due |= other.is_due;
    }

    /// Replaces the standard roles with those of the database. The body of a function is the same in every database.
    pub(super) fn rename_roles(&mut self, names: &RoleNames) {
        match &mut self.kind {
            Kind::Role(statement) => {
                *statement = names.apply(statement);
                self.name = names.apply(&self.name);
                self.sql = names.apply(&self.sql);
                return;
            }
            Kind::Grant(role) => *role = names.apply(role),
            _ => {}
        }
        for fact in &mut self.facts {
            if let Fact::Granted { privilege, .. } = fact {
                privilege.role = names.apply(&privilege.role);
            }
        }
        let rename =
            |line: &str| if line.starts_with("grant ") { names.apply(line) } else { line.to_owned() };
        self.sql = self.sql.split_inclusive('\n').map(rename).collect();
    }

    /// Whether this is a function that returns the version of the files, or the comment on one.
    pub(super) fn is_version(&self) -> bool {
        matches!(&*self.name, "schema_version" | "inbox_schema_version")
    }

    pub(super) fn definition(&self) -> Option<&Definition> {
        self.facts.iter().find_map(|fact| match fact {
            Fact::Definition(definition) => Some(definition),
            _ => None,
        })
    }
}

/// The kind of an [`Object`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Schema,
    Table {
        is_logged: bool,
    },
    Index,
    /// The columns that a table of an earlier release lacks.
    Columns,
    /// Any other change to an object of an earlier release, with the name of its step.
    Upgrade(String),
    Function,
    /// A role, with its plain `create role` statement.
    Role(String),
    /// Privileges for this role.
    Grant(String),
    /// The comment on a table or a function.
    Comment,
}

/// A property of the schema, of a relation or of a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    Exists,
    Definition(Definition),
    /// The function has this comment.
    Comment(String),
    /// PUBLIC may not execute the function.
    NotPublic,
    Granted {
        privilege: Privilege,
        /// The number of arguments, which tells the variants of an overloaded function apart.
        overload: Option<usize>,
    },
}

/// A function's body, and what a release may change without changing the body.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Definition {
    pub(super) body: String,
    /// Whether the function runs as its owner.
    pub(super) is_definer: bool,
    /// The names of the settings in its SET clauses.
    pub(super) settings: BTreeSet<String>,
    /// The functions without arguments that the defaults of its parameters call.
    pub(super) default_calls: BTreeSet<String>,
}

impl Definition {
    /// Whether this installed function has all that `wanted` has. An administrator may have added settings.
    pub(super) fn satisfies(&self, wanted: &Self) -> bool {
        self.body == wanted.body
            && self.is_definer == wanted.is_definer
            && self.settings.is_superset(&wanted.settings)
            && self.default_calls == wanted.default_calls
    }

    /// The result of a version function. It is read from the body, because a call would need a privilege.
    pub(super) fn version(&self) -> Option<u32> {
        self.body.split_whitespace().last()?.parse().ok()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Privilege {
    /// The key word in lower case, such as `select`.
    pub(super) action: String,
    /// The column, if the privilege is limited to one.
    pub(super) column: Option<String>,
    pub(super) role: String,
}

impl Privilege {
    pub(super) fn new(action: &str, column: Option<&str>, role: &str) -> Self {
        Self { action: action.to_owned(), column: column.map(str::to_owned), role: role.to_owned() }
    }
}

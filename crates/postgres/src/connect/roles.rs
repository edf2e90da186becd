//! The names of Postrider's roles in one database.
//!
//! Roles belong to the whole server. The first database that needs one gets the standard name, and each further database a
//! role of its own, such as `postrider_writer_of_orders`. No name needs quotes.

use tokio_postgres::types::Type;

use super::admin::{Admin, QUERY_TIMEOUT};
use super::sqlstate::Operation;
use crate::error::{Error, Reason};

/// The standard name of the operators' role.
pub const OPERATOR: &str = "postrider_operator";
/// The standard name of the consumers' role.
pub const CONSUMER: &str = "postrider_consumer";
/// The standard name of the relay's login.
pub const RELAY: &str = "postrider_relay";

const STANDARD: [&str; 4] = [RELAY, "postrider_writer", OPERATOR, CONSUMER];

/// One role of a database. It need not exist yet.
#[derive(Debug)]
pub struct RoleName {
    /// The name in the SQL files.
    pub standard: String,
    /// The name in this database.
    pub name: String,
    /// The name to use instead if that role is shared with another database.
    pub private: String,
}

/// The roles of a database.
#[derive(Debug)]
pub struct RoleNames {
    /// One for each standard name.
    pub roles: Vec<RoleName>,
    /// Whether the setting `postrider.shared_roles` is on.
    pub is_sharing_allowed: bool,
}

impl RoleNames {
    /// Asks the database. This needs no privileges.
    pub async fn read(admin: &Admin) -> Result<Self, Error> {
        let (what, statement, standard) =
            ("look up the roles", include_str!("roles/names.sql"), STANDARD.to_vec());
        let rows = admin
            .query_within(
                what,
                Operation::Connect,
                QUERY_TIMEOUT,
                statement,
                &[(&standard, Type::TEXT_ARRAY)],
            )
            .await?;
        let roles = rows.iter().map(|row| RoleName {
            standard: row.get("standard"),
            name: row.get("name"),
            private: row.get("private"),
        });
        Ok(Self {
            roles: roles.collect(),
            is_sharing_allowed: rows.iter().any(|row| row.get("is_sharing_allowed")),
        })
    }

    /// The name of a standard role in this database. Any other word is returned as it is.
    pub fn of<'a>(&'a self, standard: &'a str) -> &'a str {
        self.roles.iter().find(|role| role.standard == standard).map_or(standard, |role| &role.name)
    }

    /// Replaces each standard name in `text`.
    pub(crate) fn apply(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        let pieces = text.split_inclusive(is_separator).flat_map(|piece| {
            let word = piece.trim_end_matches(is_separator);
            [self.of(word), &piece[word.len()..]]
        });
        pieces.collect()
    }
}

impl Admin {
    /// Adapts the advice of a failed operation to the names of this database's roles.
    pub(super) async fn with_own_roles(&self, operation: Operation, error: Error) -> Error {
        match operation {
            Operation::Operate => correct_advice(self, error, OPERATOR).await,
            Operation::CallInbox => correct_advice(self, error, CONSUMER).await,
            Operation::Relay | Operation::Poll => advise_own_login(self, error).await,
            _ => error,
        }
    }
}

/// Replaces the role `standard` in an error's fix with this database's, because the standard one may give access to
/// another database. The failure may have aborted a transaction, so this uses a second connection.
pub async fn correct_advice(admin: &Admin, mut error: Error, standard: &str) -> Error {
    if let Error::Stop(problem) = &mut error
        && problem.cure.iter().any(|step| step.contains(standard))
        && let Ok(second) = admin.second_connection().await
        && let Ok(mut names) = RoleNames::read(&second).await
    {
        names.roles.retain(|role| role.standard == standard);
        problem.why = names.apply(&problem.why);
        problem.cure = problem.cure.iter().map(|step| names.apply(step)).collect();
    }
    error
}

/// Replaces a grant to the standard role of the relay, if this database has its own. The grant would share the role again.
async fn advise_own_login(admin: &Admin, mut error: Error) -> Error {
    if let Error::Stop(problem) = &mut error
        && problem.reason == Reason::Rights
        && admin.server().user == RELAY
        && let Ok(second) = admin.second_connection().await
        && let Some(advice) = own_login_advice(&second).await
    {
        problem.why = advice;
        problem.cure.clear();
    }
    error
}

/// Names this database's own role for the relay, if the session has logged in with the standard one.
pub async fn own_login_advice(admin: &Admin) -> Option<String> {
    if admin.server().user != RELAY {
        return None;
    }
    let names = RoleNames::read(admin).await.ok()?;
    let own = names.of(RELAY);
    (own != RELAY).then(|| {
        format!("{RELAY} belongs to another database; log in as {own} instead, which postrider init --roles creates")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_are_replaced() {
        let role = RoleName { standard: RELAY.to_owned(), name: "own".to_owned(), private: String::new() };
        let names = RoleNames { roles: vec![role], is_sharing_allowed: false };
        assert_eq!(
            names.apply("'postrider_relay', postrider_relay_2, postrider_writer to postrider_relay"),
            "'own', postrider_relay_2, postrider_writer to own"
        );
    }
}

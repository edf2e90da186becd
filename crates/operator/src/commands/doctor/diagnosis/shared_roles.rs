//! Finds the roles that this database shares with another, as all databases of a server did before release 0.14.

use postrider_postgres::connect::roles::{RELAY, RoleName, RoleNames};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error, FatalProblem, Reason};

/// Returns a problem for each role through which a login can use two databases. Its fix keeps all logins working until the
/// last steps.
pub(crate) async fn shared_roles(admin: &Admin) -> Result<Vec<FatalProblem>, Error> {
    let (names, mut problems) = (RoleNames::read(admin).await?, Vec::new());
    if names.is_sharing_allowed {
        return Ok(problems);
    }
    for RoleName { standard, private, .. } in &names.roles {
        let (statement, parameters) = (include_str!("shared_roles/find.sql"), [&**standard, &**private]);
        for row in admin.query("look for shared roles", Operation::Relay, statement, &parameters).await? {
            let (name, attributes): (&str, &str) = (row.get("name"), row.get("attributes"));
            let list = |column: &str| row.get::<_, Vec<String>>(column);
            let what = format!(
                "the role {name} has privileges in this database and in another, and these logins can use both: {}",
                list("logins").join(", ")
            );
            let why = "one service can read, delete and forge the events of another; the fix gives this database a role \
                of its own; if the databases are meant to share their roles, set postrider.shared_roles = on for each";
            let mut steps = Vec::new();
            if !row.get::<_, bool>("has_replacement") {
                steps.push(format!("create role {private} {attributes}"));
            }
            steps.extend(list("moves").iter().map(|privileges| format!("grant {privileges} to {private}")));
            steps.push(if standard == RELAY {
                format!("give {private} a password, and restart this database's relays with that login")
            } else {
                format!("make this database's logins members of {private} instead of {name}")
            });
            steps
                .extend(list("objects").iter().map(|objects| format!("revoke all on {objects} from {name}")));
            problems.push(FatalProblem::new(Reason::Rights, what, why).fixes(steps));
        }
    }
    Ok(problems)
}

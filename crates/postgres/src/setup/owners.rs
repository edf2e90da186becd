//! Finds objects in the schema `postrider` whose owners differ in a way that makes a function fail.
//!
//! Releases up to 0.6.0 left such a mixture if another role than the owner ran an upgrade. `init` does not undo it, because an
//! administrator may also have chosen an owner on purpose.

use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;

/// The most objects that a problem names.
const NAMES_MAX: usize = 3;

/// Lists the harmful mixtures of owners. It reads only the catalog, so every role may call it.
pub async fn mixed_owners(admin: &Admin) -> Result<Vec<FatalProblem>, Error> {
    let statement = include_str!("owners/denied.sql");
    let mut rows = admin.query("compare the owners", Operation::Create, statement, &[]).await?;
    // The checks of the polling tables print another fix for the same cause.
    if !rows.is_empty() && !preflight::own_table_problems(admin).await?.is_empty() {
        rows.retain(|row| row.get("is_inbox"));
    }
    let problems = rows.iter().map(|row| {
        let (role, owners, names): (&str, &str, Vec<&str>) = (row.get("role"), row.get("owners"), row.get("names"));
        let (part, victims) =
            if row.get("is_inbox") { ("inbox", "consumers") } else { ("relay", "the relay or its commands") };
        let more = if names.len() > NAMES_MAX { ", …" } else { "" };
        let names = names[..names.len().min(NAMES_MAX)].join(", ");
        let what = format!("functions of the {part} run as {role}, which may not use objects of {owners} ({names}{more})");
        let why = format!("{victims} can fail with \"permission denied\"; run the fix as a superuser or a member of both roles");
        FatalProblem::new(Reason::Rights, what, why).fixes(row.get::<_, Vec<String>>("cure"))
    });
    Ok(problems.collect())
}

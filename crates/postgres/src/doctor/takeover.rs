//! The checks that decide whether a standby relay could use PostgreSQL if it became the active one.

use tokio::time::timeout;

use super::Severity;
use crate::connect::admin::Admin;
use crate::connect::privileges;
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::doctor::polling::lacks_polling_privilege;
use crate::doctor::server_facts::server_facts;
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight;
use crate::preflight::cloud;
use crate::preflight::source_kind::Source;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

const WHAT: &str = "connect for replication";

/// Checks the privileges and the replication login, which a relay first uses when it has the slot or the lease.
pub async fn check_takeover(admin: &Admin, target: &RelayTarget) -> Result<(), Error> {
    let facts = server_facts(admin, target, &[]).await?;
    if let Some(finding) =
        facts.check_privileges().into_iter().find(|found| found.severity == Severity::Error)
    {
        return Err(FatalProblem::new(Reason::Rights, finding.what, finding.why).fixes(finding.cure).into());
    }
    let (server, role) = (&admin.0.server, quoted(&facts.role));
    if preflight::source(admin, target.slot()).await? == Source::Polling {
        if lacks_polling_privilege(admin).await? {
            let what = format!("role {role} lacks a privilege for polling");
            let why = "the relay keeps its lease and reads its events in the schema postrider";
            return Err(FatalProblem::new(Reason::Rights, what, why)
                .fixes(privileges::polling_grants(&role))
                .into());
        }
        return Ok(());
    }
    let error = match timeout(server.connect_timeout, ReplicationConnection::open(admin)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => WireError::connection("no answer in time"),
    };
    // The active relay may be using the last walsender, which it frees when it stops.
    if matches!(&error, WireError::Server { code, .. } if code == "53300") {
        let may = "select from pg_roles where rolname = session_user and (rolreplication or rolsuper)";
        if facts.provider.is_some() || admin.exists(WHAT, Operation::Relay, may, &[]).await? {
            return Ok(());
        }
    }
    let fix = cloud::replicate(facts.provider, &quoted(&server.user));
    Err(sqlstate::replication(WHAT, &error, server).if_denied(|problem| problem.cure.fill(fix)))
}

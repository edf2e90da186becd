//! Checks whether a standby relay could become the active one.

use tokio::time::timeout;

use super::Severity;
use super::role::{RoleFacts, lacks_polling_privilege};
use crate::connect::admin::Admin;
use crate::connect::privileges;
use crate::connect::replication::ReplicationConnection;
use crate::connect::sqlstate::{self, Operation};
use crate::connect::wire::WireError;
use crate::error::{Error, FatalProblem, Reason};
use crate::marking::require_receipts;
use crate::preflight::source_kind::Source;
use crate::preflight::{self, cloud};
use crate::source::watch::Room;
use crate::sql::quote::quoted;
use crate::sql::target::RelayTarget;

/// The step that an error of [`try_replication`] names.
pub const CONNECT: &str = "connect for replication";

/// Checks that a standby relay could use PostgreSQL if it became the active one. A relay first uses some privileges and the
/// replication login when it has the slot or the lease.
pub async fn check_takeover(admin: &Admin, target: &RelayTarget) -> Result<Room, Error> {
    let facts = RoleFacts::read(admin).await?;
    if let Some(finding) =
        facts.check_privileges().into_iter().find(|found| found.severity == Severity::Error)
    {
        return Err(FatalProblem::new(Reason::Rights, finding.what, finding.why).fixes(finding.cure).into());
    }
    if target.marking.is_some() {
        // A relay that cannot write its receipts acknowledges nothing.
        require_receipts(admin).await?;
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
        return Ok(Room::Enough);
    }
    let Err(error) = try_replication(admin).await else { return Ok(Room::Enough) };
    // The active relay may be using the last walsender, which it frees when it stops.
    if let WireError::Server { code, message } = &error
        && code == "53300"
    {
        let may = "select from pg_roles where rolname = session_user and (rolreplication or rolsuper)";
        if facts.provider.is_some() || admin.exists(CONNECT, Operation::Relay, may, &[]).await? {
            // The setting's name is not translated.
            return Ok(if message.contains("max_wal_senders") { Room::Enough } else { Room::AtLimit });
        }
    }
    let fix = cloud::replicate(facts.provider, &quoted(&server.user));
    Err(sqlstate::replication(CONNECT, &error, server).if_denied(|problem| problem.cure.fill(fix)))
}

/// Opens and closes a replication connection. Managed servers grant replication in ways that the catalog does not show.
pub async fn try_replication(admin: &Admin) -> Result<(), WireError> {
    let connecting = timeout(admin.0.server.connect_timeout, ReplicationConnection::open(admin));
    connecting.await.map_err(|_| WireError::connection("no answer in time"))?.map(drop)
}

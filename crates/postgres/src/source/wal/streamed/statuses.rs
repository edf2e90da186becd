//! Asks the server how transactions have ended, because it can omit their abort messages.

use std::collections::BTreeSet;

use tokio_postgres::types::Type;

use crate::connect::admin::{Admin, QUERY_TIMEOUT};
use crate::connect::client::Parameter;
use crate::connect::sqlstate::Operation;
use crate::error::Error;

/// The result of `pg_xact_status` for the transactions and subtransactions that the server knows.
pub(super) struct Statuses(Vec<(u32, String)>);

impl Statuses {
    /// No id is known unless the server was started at `started`, if that is given.
    pub(super) async fn read(admin: &Admin, started: Option<&str>, xids: &[u32]) -> Result<Self, Error> {
        let (what, statement) = ("read the status of a transaction", include_str!("statuses.sql"));
        let parameters: [Parameter<'_>; 2] = [(&xids, Type::OID_ARRAY), (&started, Type::TEXT)];
        let rows = admin.query_within(what, Operation::Relay, QUERY_TIMEOUT, statement, &parameters).await?;
        let known =
            rows.iter().filter_map(|row| Some((row.get("xid"), row.get::<_, Option<String>>("status")?)));
        Ok(Self(known.collect()))
    }

    pub(super) fn known(&self) -> usize {
        self.0.len()
    }

    pub(super) fn rolled_back(&self) -> BTreeSet<u32> {
        self.0.iter().filter(|(_, status)| status == "aborted").map(|(xid, _)| *xid).collect()
    }
}

/// Whether none of these transactions is open or prepared.
pub async fn have_transactions_ended(admin: &Admin, xids: &[u32]) -> Result<bool, Error> {
    let Statuses(statuses) = Statuses::read(admin, None, xids).await?;
    Ok(statuses.iter().all(|(_, status)| status != "in progress"))
}

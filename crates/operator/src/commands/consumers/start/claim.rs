//! The record of a start that has not finished. To the relay, its row in `postrider.command` is a pause without a length.

use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::{Admin, Error};
use serde::{Deserialize, Serialize};

use super::decision::Purpose;

const CLAIMS: &str =
    "from postrider.command where verb = 'pause' and argument ->> 'slot' = $1 and argument ->> 'queue' = $2";

/// What a repeated command must know about the first attempt. A claim of 0.14.0 has none of these fields.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Claim {
    pub(super) purpose: Purpose,
    /// The value of `--since`. A relative time would be later in the next attempt.
    pub(super) since: Option<String>,
    /// The oldest transaction that was open before the patterns were unbound.
    pub(super) oldest_xid: Option<i64>,
    /// The inbox has forgotten the events. The consumer may have handled some of them again since.
    pub(super) has_forgotten: bool,
}

impl Claim {
    pub(super) async fn read(admin: &Admin, slot: &str, queue: &str) -> anyhow::Result<Option<Self>> {
        let statement = format!("select argument::text {CLAIMS} order by id desc limit 1");
        let rows = admin
            .query("look for an unfinished start", Operation::Operate, &statement, &[slot, queue])
            .await?;
        Ok(rows.first().map(|row| serde_json::from_str(row.get(0))).transpose()?)
    }

    /// Replaces the queue's claim.
    pub(super) async fn write(&self, admin: &Admin, slot: &str, queue: &str) -> anyhow::Result<()> {
        let statement = format!(
            "with replaced as (delete {CLAIMS})
             insert into postrider.command (verb, argument)
             values ('pause', $3::jsonb || jsonb_build_object('slot', $1, 'ms', 0, 'queue', $2))"
        );
        let parameters = [slot, queue, &serde_json::to_string(self)?];
        admin.query("record the start", Operation::Operate, &statement, &parameters).await?;
        Ok(())
    }

    pub(super) async fn release(admin: &Admin, slot: &str, queue: &str) -> Result<(), Error> {
        admin
            .query("finish the start", Operation::Operate, &format!("delete {CLAIMS}"), &[slot, queue])
            .await
            .map(drop)
    }
}

//! Findings about changes to Postrider's own objects.

use super::{Finding, FindingCode};
use crate::connect::admin::Admin;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, Reason};
use crate::setup;
use crate::sql::target::RelayTarget;

/// The unlogged tables among those that hold events, cancellations or positions.
const UNLOGGED: &str = "
select c.relname::text from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = 'postrider' and c.relname in ('relay', 'quarantine', 'cancellation', 'existing') and c.relpersistence <> 'p'
order by 1";

/// The most objects that a finding names.
const NAMES_MAX: usize = 5;

pub(super) async fn schema_findings(admin: &Admin, target: &RelayTarget) -> Result<Vec<Finding>, Error> {
    let mut findings = Vec::new();
    for row in admin.query("examine the schema", Operation::Relay, UNLOGGED, &[]).await? {
        let table = format!("postrider.{}", row.get::<_, &str>(0));
        let finding = Finding::error(
            FindingCode::NotDurable,
            format!("{table} is unlogged"),
            "a crash or failover would empty it",
        );
        findings.push(finding.fix(format!("alter table {table} set logged")));
    }
    let changed = setup::changed_objects(admin, target).await?;
    if !changed.is_empty() {
        let names = changed[..changed.len().min(NAMES_MAX)].join(", ");
        let more = if changed.len() > NAMES_MAX { ", …" } else { "" };
        let what = format!(
            "objects in the schema postrider are missing, or they or their privileges were changed: {names}{more}"
        );
        let why =
            "the relay or the application's commits can fail; init --dry-run shows what the fix restores";
        findings.push(Finding::warning(FindingCode::Stop(Reason::NoSchema), what, why).fix("postrider init"));
    }
    Ok(findings)
}

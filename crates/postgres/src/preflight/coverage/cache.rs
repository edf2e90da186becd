//! Skips the coverage check while the rows that it depends on are unchanged.
//!
//! A busy relay checks many times per second, and a standby relay opens a new connection for every check. The
//! full check is several times as expensive as reading the versions of its inputs.

use std::sync::PoisonError;

use super::{Coverage, Mode, parse};
use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::coverage::coverage_json;
use crate::sql::target::RelayTarget;

/// An SQL expression that changes whenever the slot's record, the publication or a recorded table does. Both names
/// are SQL literals. It is null if an outbox table is itself a partition, because its ancestors are not included.
///
/// A partition is published through its root and has no children unless it is partitioned, so most partitions cost one
/// look-up. Only polling depends on triggers.
pub(crate) fn version_expression(server_version: u32, slot: &str, publication: &str) -> String {
    let schemas = if server_version >= 15 {
        "array(select n.oid from pg_publication_namespace n where n.pnpubid = p.oid)"
    } else {
        "null"
    };
    let exclusions = if server_version >= 19 {
        "case when p.puballtables then array[pg_stat_get_tuples_inserted('pg_publication_rel'::regclass),
           pg_stat_get_tuples_deleted('pg_publication_rel'::regclass)] end"
    } else {
        "null"
    };
    format!(
        "(select case when not t.nested then concat_ws(' ', pg_postmaster_start_time(),
              hashtextextended((j.record - array['acknowledged_lsn', 'delivered_lsn', 'resume', 'replays', 'written_at'])::text, 0), p.oid, p.xmin,
              {schemas}, {exclusions}, t.versions) end
          from postrider.relay r left join pg_publication p on p.pubname = {publication},
            lateral (select to_jsonb(r) offset 0) j (record), lateral (
            select bool_or(c.relispartition and e.value ->> 'root' = e.key) as nested,
              string_agg(concat_ws(':', e.key, c.xmin,
                case when not c.relispartition then (select n.xmin from pg_namespace n where n.oid = c.relnamespace) end,
                case when not c.relispartition then
                  (select m.xmin from pg_publication_rel m where m.prrelid = c.oid and m.prpubid = p.oid) end,
                case when j.record ->> 'source' = 'polling' then array(select g.xmin from pg_trigger g where g.tgrelid = c.oid) end,
                case when not c.relispartition or c.relkind = 'p' then
                  array(select i.xmin from pg_inherits i where i.inhparent = c.oid) end), ' ') as versions
            from jsonb_each(j.record #> '{{coverage,relations}}') e,
              lateral (select oid, xmin, relnamespace, relispartition, relkind from pg_class where oid = e.key::oid limit 1) c) t
          where r.slot = {slot})"
    )
}

/// Checks coverage without storing anything. `version` is the value of [`version_expression`], read before
/// this call. Only a result without findings is reused.
pub(crate) async fn cached_coverage(
    admin: &Admin,
    target: &RelayTarget,
    version: Option<&str>,
) -> Result<Option<Coverage>, Error> {
    let cache = || admin.0.server.last_coverage.lock().unwrap_or_else(PoisonError::into_inner);
    let key = version.map(|version| format!("{} {:?} {version}", target.slot(), target.tables()));
    if let Some((cached_key, json)) = &*cache()
        && key.as_ref() == Some(cached_key)
    {
        return parse(json).map(Some);
    }
    let Some(json) = coverage_json(admin, target, Mode::Read).await? else { return Ok(None) };
    let coverage = parse(&json)?;
    if !coverage.changed && coverage.gaps.is_empty() && coverage.children.is_empty() {
        *cache() = key.map(|key| (key, json));
    }
    Ok(Some(coverage))
}

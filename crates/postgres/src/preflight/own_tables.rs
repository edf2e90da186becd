//! Checks the properties of Postrider's own tables and functions that polling relies on. The queries read only the
//! catalog, so they work when nothing else does, and on the schema of any release.

use crate::connect::admin::Admin;
use crate::connect::privileges::own_table_in;
use crate::connect::sqlstate::Operation;
use crate::error::{Error, FatalProblem, Reason, is_row_security_error};

/// `ours` has the tables and sequences, and `definers` the roles that the triggers and status functions run as.
const OBJECTS: &str = "
with ours as materialized (
    select c.*, 'postrider.' || c.relname as name, c.relname in ('captured', 'poller', 'staged') as polling from pg_class c
    where c.relnamespace = (select oid from pg_namespace where nspname = 'postrider') and c.relname in ('captured', 'poller',
        'staged', 'relay', 'quarantine', 'command', 'cancellation', 'captured_seq_seq', 'scratch_lastval_seq',
        'scratch_deferred_seq')),
definers as materialized (
    select distinct proowner as id, proowner::regrole::text as role, pronamespace as schema from pg_proc
    where pronamespace = (select oid from pg_namespace where nspname = 'postrider') and proname in ('capture',
        'finish_capture', 'note_insert', 'polling_status', 'polling_position', 'sequence_problem'))";

/// Each row has a problem, its consequence and one statement of the fix.
const PROBLEMS: &str = "
select format('the role %s, which owns the polling functions, lacks privileges in the schema postrider', d.role),
    'commits with events can fail, because the trigger runs as that role', g.fix
from definers d, lateral (
    select format('grant usage on schema postrider to %s', d.role) where not has_schema_privilege(d.id, d.schema, 'usage')
    union all
    select format('grant %s on %s to %s', string_agg(privilege, ', '), o.name, d.role)
    from (values ('captured', 'select insert'), ('poller', 'select'), ('staged', 'select insert update delete'),
        ('captured_seq_seq', 'select'), ('scratch_lastval_seq', 'select update'), ('scratch_deferred_seq', 'select update'))
        n (relname, privileges) join ours o on o.relname = n.relname, unnest(string_to_array(privileges, ' ')) privilege
    where not has_table_privilege(d.id, o.oid, privilege) group by o.name) g (fix)
union all
select format('%s has row-level security', name), 'a policy can hide events from the relay',
    format('alter table %s disable row level security', name)
from ours o where polling and relrowsecurity and (row_security_active(oid) or exists (
    select from definers d join pg_roles r on r.oid = d.id
    where not (r.rolsuper or r.rolbypassrls) and (o.relforcerowsecurity or not pg_has_role(d.id, o.relowner, 'usage'))))
union all
select format('%s is unlogged', name), 'a crash or failover would lose events',
    format('alter %s %s set logged', case relkind when 'S' then 'sequence' else 'table' end, name)
from ours where relpersistence <> 'p' and relname <> 'staged' and not starts_with(relname, 'scratch')
union all
select format('%s has the rule %I', name, rulename), 'a rule can discard events', format('drop rule %I on %s', rulename, name)
from ours join pg_rewrite on ev_class = ours.oid where polling and ev_enabled <> 'D'
union all
select format('%s has the BEFORE trigger %I', name, tgname), 'such a trigger can discard or change events',
    format('drop trigger %I on %s', tgname, name)
from ours join pg_trigger on tgrelid = ours.oid where polling and tgtype & 3 = 3 and tgenabled <> 'D'
union all
select format('%s has no primary key', name), 'every round would read the whole table',
    format('alter table %s add primary key (%s)', name, case relname when 'captured' then 'slot, seq' else 'slot' end)
from ours where relname in ('captured', 'poller') and not exists (select from pg_index where indrelid = ours.oid and indisprimary)";

/// The same for problems that do not stop delivery.
const WARNINGS: &str = "
select distinct format('the role %s, which owns the polling trigger, may not read all sequences', d.role),
    'after a commit with events, lastval() returns 0 instead of a value of such a sequence',
    format('grant select on all sequences in schema %s to %s', c.relnamespace::regnamespace, d.role)
from definers d, pg_sequence s join pg_class c on c.oid = s.seqrelid
where c.relpersistence <> 't' and c.relnamespace <> d.schema and not has_sequence_privilege(d.id, s.seqrelid, 'select, usage')
union all
select 'the trigger finish_capture on postrider.staged is missing or was changed',
    'a commit that waits for a deferred constraint delays all events', 'postrider init'
from ours where relname = 'staged'
    and not exists (select from pg_trigger where tgrelid = ours.oid and tgname = 'finish_capture' and tgenabled = 'A' and xmax = '0')
union all
select format('%s has row-level security', name), 'a relay whose role does not bypass it cannot deliver',
    format('alter table %s disable row level security', name)
from ours where polling and relrowsecurity
union all
select format('autovacuum is disabled for %s', name), 'the table grows with every event',
    format('alter table %s reset (autovacuum_enabled)', name)
from ours where polling and exists (
    select from pg_options_to_table(reloptions) where case option_name when 'autovacuum_enabled' then not option_value::boolean end)";

/// Fails if polling is impossible or unsafe. The error is an outage, so a relay reports the cause and the fix, and
/// continues once it is applied.
pub(crate) async fn check_own_tables(admin: &Admin) -> Result<(), Error> {
    let problems: Vec<String> = own_table_problems(admin).await?.iter().map(ToString::to_string).collect();
    if problems.is_empty() { Ok(()) } else { Err(Error::Outage(problems.join("\n").into())) }
}

/// Lists what makes polling impossible or unsafe.
pub async fn own_table_problems(admin: &Admin) -> Result<Vec<FatalProblem>, Error> {
    find(admin, PROBLEMS).await
}

/// Turns a fatal error into an outage if a property of these tables has caused it.
///
/// Any of a polling relay's connections can be the first to meet such a change, so all of them pass their errors through
/// this function.
pub async fn blame_own_tables(admin: &Admin, error: Error) -> Error {
    let Error::Stop(problem) = &error else { return error };
    match check_own_tables(admin).await {
        Err(cause) if !cause.is_in_failed_transaction() => cause,
        // Row-level security may have been disabled again since the statement failed.
        _ if is_row_security_of_polling(&problem.what) => Error::Outage(problem.to_string().into()),
        _ => error,
    }
}

fn is_row_security_of_polling(message: &str) -> bool {
    is_row_security_error(message) && matches!(own_table_in(message), Some("captured" | "poller"))
}

/// Lists what makes polling slower or visible to the application.
pub async fn polling_warnings(admin: &Admin) -> Result<Vec<FatalProblem>, Error> {
    find(admin, WARNINGS).await
}

async fn find(admin: &Admin, query: &str) -> Result<Vec<FatalProblem>, Error> {
    let statement = format!("{OBJECTS} {query} order by 1, 3");
    let rows = admin.query("check the polling tables", Operation::Poll, &statement, &[]).await?;
    let problems = rows.chunk_by(|a, b| a.get::<_, &str>(0) == b.get::<_, &str>(0)).map(|rows| {
        FatalProblem::new(Reason::Rights, rows[0].get::<_, &str>(0), rows[0].get::<_, &str>(1))
            .fixes(rows.iter().map(|row| row.get::<_, &str>(2)))
    });
    Ok(problems.collect())
}

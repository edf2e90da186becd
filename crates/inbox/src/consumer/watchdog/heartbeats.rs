//! Shows other processes that slow transactions are alive, and asks the server what their sessions are doing.
//!
//! The libraries of all languages send the same two statements, which are in `tests/watchdog.json`. Both leave a role
//! that the application has assumed, because that can neither see nor end its login's sessions.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::connections::Connections;
use super::judge::Seen;
use super::loan::Loan;
use super::patrol::{Question, TICK};
use super::watch::Purpose;
use crate::consumer::errors::{BoxError, describe, is_disconnect};

/// `postrider.inbox_heartbeat` allows 20 seconds.
const INTERVAL: Duration = Duration::from_secs(3);

/// The lock finds a session behind a pooler, and the pid finds one whose handler has ended the transaction. The answer
/// to a statement that has just ended may be on its way, so that session counts as working.
const OBSERVE: &str = "select (
    with marked as materialized (
        select pid, objid::bigint as number from pg_locks
        where locktype = 'advisory' and classid = 1886352244 and objsubid = 2)
    select coalesce(json_object_agg(ours.number, coalesce((
        select case
            when a.wait_event = 'SyncRep' then 'committing'
            when a.state is null or a.state = 'disabled' then 'unknown'
            when a.state_change > clock_timestamp() - interval '2 seconds' then 'working'
            when left(a.state, 4) = 'idle' then 'idle'
            when a.wait_event_type = 'Client' then 'transferring'
            else 'working' end
        from pg_stat_activity a left join marked on marked.pid = a.pid and marked.number = ours.number
        where a.datname = current_database() and (marked.pid is not null or a.pid = ours.backend
            and a.usename = session_user and a.backend_start < now() - make_interval(secs => ours.age - 1))
        order by marked.pid limit 1), 'gone')), '{}')::text
    from json_to_recordset(login.request) as ours (number bigint, backend integer, age float8))
from (select $1::text::json as request, set_config('role', 'none', true) offset 0) as login";

/// Sends the heartbeats, and terminates the sessions of frozen consumers and of our abandoned transactions. The proof
/// and the termination are one statement, because a pooler can give a session to another client at any time. Only a
/// session that waits for its client is terminated, and so never a commit that awaits a standby.
const TERMINATE: &str = "with request as materialized (
    select * from json_to_record($1::text::json) as request (live integer[], abandoned integer[])
), beat as materialized (
    select live, abandoned,
        array(select pid from unnest(live) as number, postrider.inbox_heartbeat(number) as pid) as silent
    from request
), login as materialized (
    select *, set_config('role', 'none', true) as role, set_config('synchronous_commit', 'local', true)
    from beat
)
select (
    with doomed as materialized (
        select a.pid, l.objid::bigint <> all (login.abandoned) as is_frozen
        from pg_locks l join pg_stat_activity a on a.pid = l.pid
        where l.locktype = 'advisory' and l.classid = 1886352244 and l.objsubid = 2
            and a.datname = current_database() and pg_has_role(a.usesysid, 'usage')
            and a.wait_event_type = 'Client' and l.objid::bigint <> all (login.live)
            and (l.objid::bigint = any (login.abandoned)
                or a.pid = any (login.silent) and a.state_change < clock_timestamp() - interval '10 seconds'))
    select count(case when pg_terminate_backend(pid) and is_frozen then 1 end)::text from doomed)
from login";

/// Sends the heartbeats for the transactions on a consumer's connections.
pub(crate) struct Heartbeats {
    connections: Arc<Connections>,
}

impl Heartbeats {
    pub(crate) fn new(connections: &Arc<Connections>) -> Self {
        Self { connections: Arc::clone(connections) }
    }

    /// Sends heartbeats while a transaction is slow or has been abandoned, until it is cancelled.
    pub(crate) async fn run(&self) {
        let watchdog = &self.connections.watchdog;
        loop {
            let questions = watchdog.questions();
            if questions.is_empty() {
                sleep(TICK).await;
                continue;
            }
            if let Err(error) = self.beat(&questions).await {
                watchdog.note_observations(&questions, &HashMap::new());
                tracing::warn!("cannot send a heartbeat: {}", describe(&*error));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Terminates the sessions of a frozen process that blocks this one or is retrying a message.
    pub(crate) async fn look_for_frozen(&self, loan: &mut Loan<'_>) {
        let roll = self.connections.watchdog.roll();
        match call(loan, TERMINATE, &roll).await {
            Ok(sessions) if sessions == "0" => {}
            Ok(sessions) => {
                tracing::warn!(%sessions, "terminated the database sessions of a frozen consumer");
            }
            Err(error) => tracing::warn!("cannot check for frozen consumers: {}", describe(&*error)),
        }
    }

    /// Fails only if it has observed nothing.
    async fn beat(&self, questions: &[Question]) -> Result<(), BoxError> {
        let mut loan = self.connections.borrow_for(Purpose::Heartbeat).await?;
        let observed = observe(&mut loan, questions).await;
        match &observed {
            Ok(sessions) => self.connections.watchdog.note_observations(questions, sessions),
            Err(error) if is_disconnect(&**error) => return observed.map(drop),
            Err(_) => {}
        }
        self.look_for_frozen(&mut loan).await;
        observed.map(drop)
    }
}

async fn observe(loan: &mut Loan<'_>, questions: &[Question]) -> Result<HashMap<i32, Seen>, BoxError> {
    Ok(serde_json::from_str(&call(loan, OBSERVE, &questions).await?)?)
}

async fn call(loan: &mut Loan<'_>, statement: &str, request: &impl Serialize) -> Result<String, BoxError> {
    let request = serde_json::to_string(request)?;
    loan.call(statement, &[(&request, Type::TEXT)]).await?.try_get_first()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_statements_are_those_of_all_libraries() {
        let table: Value = serde_json::from_str(include_str!("../../../tests/watchdog.json")).unwrap();
        for (name, statement) in [("observe", OBSERVE), ("terminate", TERMINATE)] {
            assert_eq!(table[name], json!(statement.lines().collect::<Vec<_>>()));
        }
    }
}

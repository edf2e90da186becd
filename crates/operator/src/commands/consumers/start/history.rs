//! Divides the outbox into the rounds in which `postrider consumers start` sends it.
//!
//! A round has the rows that are visible at its [`Cut`] and may not have been at the previous one, and the timers that have fallen
//! due in between. It can therefore repeat a row of an earlier round. Such a row was marked as `may_recur` then.

use postrider_lookup::events::EventFilter;
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::sql::state::RowState::{Delivered, Parked, Released, Scheduled};
use postrider_postgres::{Admin, Error, RelayTarget, literal};
use postrider_relay::Columns;
use tokio_postgres::Row;

use crate::replays::plan::{ReplayPlan, has_fired, outboxes_with_ids};

/// The moment at which a round is selected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    /// Every transaction below this one had ended.
    pub(crate) oldest_xid: i64,
    /// A row with a later transaction and a later time of insertion is behind the relay's pause.
    pub(crate) pause_xid: i64,
    pub(crate) pause_us: i64,
    /// Timers that are due by this time belong to the round.
    pub(crate) due_us: i64,
}

/// What a round leaves to the next.
#[derive(Clone, Debug)]
pub(crate) struct Remainder {
    pub(crate) cut: Cut,
    /// The ids of the timers that were due, but that the relay had yet to deliver.
    pub(crate) pending: Vec<String>,
}

/// What a round has to know about a row.
pub(crate) struct Flags {
    /// The next round may select it again.
    pub(crate) may_recur: bool,
    /// It is a timer that the relay has yet to deliver.
    pub(crate) is_pending: bool,
    pub(crate) is_cancelled: bool,
}

impl Flags {
    /// Reads the columns of [`Cut::flags`].
    pub(crate) fn read(row: &Row) -> Self {
        Self {
            may_recur: row.get("may_recur"),
            is_pending: row.get("is_pending"),
            is_cancelled: row.get("is_cancelled"),
        }
    }
}

/// The database's clock, and its oldest open transaction.
pub(crate) struct Moment {
    pub(crate) now_us: i64,
    pub(crate) oldest_xid: i64,
}

impl Moment {
    pub(crate) async fn now(admin: &Admin) -> Result<Self, Error> {
        let statement = "select (extract(epoch from clock_timestamp()) * 1000000)::bigint as now_us,
            pg_snapshot_xmin(pg_current_snapshot())::text::bigint as oldest_xid";
        let rows = admin.query("read the clock", Operation::Operate, statement, &[]).await?;
        Ok(Self { now_us: rows[0].get("now_us"), oldest_xid: rows[0].get("oldest_xid") })
    }
}

/// Returns a transaction id that is later than those of all transactions that have begun to write.
pub(crate) async fn new_xid(admin: &Admin) -> Result<i64, Error> {
    let statement = "select pg_current_xact_id()::text::bigint";
    Ok(admin.query("get a transaction id", Operation::Operate, statement, &[]).await?[0].get(0))
}

impl Cut {
    /// Selects the rows of the round that ends here.
    pub(crate) async fn plan(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        columns: &Columns,
        previous: Option<&Remainder>,
    ) -> Result<ReplayPlan, Error> {
        let outboxes = outboxes_with_ids(admin, target, columns, &EventFilter::default()).await?;
        let condition = |outbox: &Outbox| {
            let mut terms = vec![self.is_due(target, outbox)];
            terms.extend(previous.map(|previous| previous.is_new(outbox, columns)));
            // The relay sends these after its pause. Without the time of insertion they arrive twice, because an update also
            // gives a row a new transaction id.
            terms.extend(outbox.inserted_us().map(|inserted_us| {
                format!(
                    "({inserted_us} > {} and {} > {}) is not true",
                    self.pause_us,
                    full_xid("o.xmin"),
                    self.pause_xid
                )
            }));
            terms.join(" and ")
        };
        ReplayPlan::read(admin, outboxes, condition).await
    }

    /// A condition that holds unless the row `o` waits for its due time. An event can be sent before that time if it is only a
    /// moment after the event's own, or by `scheduled send`.
    fn is_due(&self, target: &RelayTarget, outbox: &Outbox) -> String {
        let (Some(due), Some(id)) = (outbox.due_time(), outbox.id_text()) else { return "true".to_owned() };
        let (now, time) = (timestamp(self.due_us), outbox.time().unwrap_or_else(|| "null".to_owned()));
        format!(
            "(({due} > {now}) is not true or {due} <= ({time})::timestamptz and {due} <= {now} + interval '1 s'
              or {id} in (select outbox_id from postrider.quarantine
                where slot = {} and state = {Delivered} and due_at > {now} and replay_id is null))",
            literal(target.slot())
        )
    }

    /// The select list with the [`Flags`] of the row `o`.
    pub(crate) fn flags(&self, target: &RelayTarget, outbox: &Outbox) -> String {
        let may_recur = self.may_follow(outbox);
        let (Some(due), Some(id), Some(has_fired)) =
            (outbox.due_time(), outbox.id_text(), has_fired(target, outbox))
        else {
            return format!("{may_recur} as may_recur, false as is_pending, false as is_cancelled");
        };
        format!(
            "{may_recur} as may_recur,
             case when {due} is null then false else exists (
               select from (select * from postrider.quarantine where outbox_id = {id} offset 0) q
               where q.slot = {} and q.state in ({Scheduled}, {Parked}, {Released}) and q.due_at is not null
                 and q.replay_id is null) end as is_pending,
             case when {due} <= now() then not {has_fired} else false end as is_cancelled",
            literal(target.slot())
        )
    }

    /// A condition that holds if the row `o` may have been written, or may fall due, after this cut.
    fn may_follow(&self, outbox: &Outbox) -> String {
        let due = outbox.due_time().unwrap_or_else(|| "null::timestamptz".to_owned());
        format!(
            "({} >= {} or {due} > {}) is true",
            full_xid("o.xmin"),
            self.oldest_xid,
            timestamp(self.due_us)
        )
    }
}

impl Remainder {
    /// A condition that holds for every row `o` that the earlier rounds have not dealt with.
    fn is_new(&self, outbox: &Outbox, columns: &Columns) -> String {
        if self.pending.is_empty() {
            return self.cut.may_follow(outbox);
        }
        let pending = EventFilter { ids: self.pending.clone(), ..EventFilter::default() };
        format!("({} or {})", self.cut.may_follow(outbox), pending.condition(outbox, columns))
    }
}

fn timestamp(unix_us: i64) -> String {
    format!("to_timestamp({unix_us} / 1000000.0)")
}

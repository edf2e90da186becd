//! Divides the outbox into the rounds in which `postrider consumers start` sends it.
//!
//! A round has the rows that are visible at its [`Cut`] and may not have been at the previous one, and the timers that have fallen
//! due in between. It can therefore repeat a row of an earlier round. Such a row was marked as `may_recur` then.
//!
//! Together, the rounds have every ordinary event that the last snapshot shows. Leaving out any of those could let a later event
//! of its aggregate overtake it, because neither a transaction id nor a time tells the order of two commits.

use postrider_lookup::events::{EventFilter, unix_us};
use postrider_postgres::connect::sqlstate::Operation;
use postrider_postgres::outbox_table::Outbox;
use postrider_postgres::preflight::coverage::full_xid;
use postrider_postgres::sql::state::RowState::{Delivered, Parked, Released, Scheduled};
use postrider_postgres::{Admin, Error, RelayTarget, literal};
use postrider_relay::Columns;
use tokio_postgres::Row;

use crate::replays::plan::{ReplayPlan, has_fired, outboxes_with_ids};

/// The moment at which a round is selected.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    /// The round has the rows of all transactions that this earlier snapshot shows.
    pub(crate) snapshot: String,
    /// Every transaction below this one had ended by then.
    pub(crate) oldest_xid: i64,
    /// A timer with a later transaction and a later time of insertion is behind the relay's pause.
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
    /// The transaction that wrote it last.
    pub(crate) xid: i64,
    /// The value of [`sent_time`] in microseconds since the Unix epoch.
    pub(crate) sent_us: Option<i64>,
}

impl Flags {
    /// Reads the columns of [`Cut::flags`].
    pub(crate) fn read(row: &Row) -> Self {
        Self {
            may_recur: row.get("may_recur"),
            is_pending: row.get("is_pending"),
            is_cancelled: row.get("is_cancelled"),
            xid: row.get("xid"),
            sent_us: row.get("sent_us"),
        }
    }
}

/// The database's clock, its snapshot, and its oldest open transaction.
pub(crate) struct Moment {
    pub(crate) now_us: i64,
    pub(crate) snapshot: String,
    pub(crate) oldest_xid: i64,
}

impl Moment {
    pub(crate) async fn now(admin: &Admin) -> Result<Self, Error> {
        let statement = "select (extract(epoch from clock_timestamp()) * 1000000)::bigint as now_us,
            pg_current_snapshot()::text as snapshot, pg_snapshot_xmin(pg_current_snapshot())::text::bigint as oldest_xid";
        let rows = admin.query("read the clock", Operation::Operate, statement, &[]).await?;
        let row = &rows[0];
        Ok(Self {
            now_us: row.get("now_us"),
            snapshot: row.get("snapshot"),
            oldest_xid: row.get("oldest_xid"),
        })
    }
}

/// Returns a transaction id that is later than those of all transactions that have begun to write.
pub(crate) async fn new_xid(admin: &Admin) -> Result<i64, Error> {
    let statement = "select pg_current_xact_id()::text::bigint";
    Ok(admin.query("get a transaction id", Operation::Operate, statement, &[]).await?[0].get(0))
}

impl Cut {
    /// Selects the rows of the round that ends here, among those that meet the SQL condition from `is_selected`.
    pub(crate) async fn plan(
        &self,
        admin: &Admin,
        target: &RelayTarget,
        columns: &Columns,
        previous: Option<&Remainder>,
        is_selected: impl Fn(&Outbox) -> Option<String>,
    ) -> Result<ReplayPlan, Error> {
        let outboxes = outboxes_with_ids(admin, target, columns, &EventFilter::default()).await?;
        let condition = |outbox: &Outbox| {
            let mut terms = vec![self.is_due(target, outbox)];
            terms.extend(is_selected(outbox));
            terms.extend(previous.map(|previous| previous.is_new(outbox, columns)));
            // The relay sends these timers after its pause. Without the time of insertion they arrive twice, because an update
            // also gives a row a new transaction id.
            terms.extend(outbox.inserted_us().zip(outbox.due_time()).map(|(inserted_us, due)| {
                format!(
                    "({inserted_us} > {} and {} > {}
                      and {due} > to_timestamp({inserted_us} / 1000000.0) + interval '100 ms') is not true",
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
        let may_recur = self.may_follow(outbox, &self.oldest_xid.to_string());
        let (xid, sent_us) = (full_xid("o.xmin"), unix_us(&sent_time(outbox)));
        let common = format!("{may_recur} as may_recur, {xid} as xid, {sent_us} as sent_us");
        let (Some(due), Some(id), Some(has_fired)) =
            (outbox.due_time(), outbox.id_text(), has_fired(target, outbox))
        else {
            return format!("{common}, false as is_pending, false as is_cancelled");
        };
        format!(
            "{common},
             case when {due} is null then false else exists (
               select from (select * from postrider.quarantine where outbox_id = {id} offset 0) q
               where q.slot = {} and q.state in ({Scheduled}, {Parked}, {Released}) and q.due_at is not null
                 and q.replay_id is null) end as is_pending,
             case when {due} <= now() then not {has_fired} else false end as is_cancelled",
            literal(target.slot())
        )
    }

    /// A condition that holds if the row `o` may have been written, or may fall due, after this cut. `xid` is an SQL expression
    /// for the lowest transaction id that such a row can have.
    fn may_follow(&self, outbox: &Outbox, xid: &str) -> String {
        let due = outbox.due_time().unwrap_or_else(|| "null::timestamptz".to_owned());
        format!("({} >= {xid} or {due} > {}) is true", full_xid("o.xmin"), timestamp(self.due_us))
    }
}

impl Remainder {
    /// A condition that holds for every row `o` that the earlier rounds have not dealt with.
    fn is_new(&self, outbox: &Outbox, columns: &Columns) -> String {
        // A snapshot does not list subtransactions, whose ids are above their parent's. All rows from the first transaction that
        // has ended since are therefore read again. One that is still open has no visible row, and does not count.
        let snapshot = format!("{}::pg_snapshot", literal(&self.cut.snapshot));
        let first_ended = format!(
            "(select coalesce(min(x::text::bigint), pg_snapshot_xmax({snapshot})::text::bigint)
              from pg_snapshot_xip({snapshot}) x where pg_visible_in_snapshot(x, pg_current_snapshot()))"
        );
        let may_follow = self.cut.may_follow(outbox, &first_ended);
        if self.pending.is_empty() {
            return may_follow;
        }
        let pending = EventFilter { ids: self.pending.clone(), ..EventFilter::default() };
        format!("({may_follow} or {})", pending.condition(outbox, columns))
    }
}

/// An SQL expression for the time at which the row `o` was written or fell due. The consumer's record refers to that time.
pub(crate) fn sent_time(outbox: &Outbox) -> String {
    format!("greatest({}, {})", outbox.recorded_time(), outbox.due_time().as_deref().unwrap_or("null"))
}

fn timestamp(time_us: i64) -> String {
    format!("to_timestamp({time_us} / 1000000.0)")
}

//! A relay that waits before a transaction that the server cannot send.
//!
//! The server lets go of the slot meanwhile, so that any relay could read it again, as far as there and no further, and send
//! all of that again. A lock of the session that waits keeps the others standing by, and tells `doctor` how far the slot
//! has to be moved.

use postrider_relay::Lsn;

use crate::connect::admin::Admin;
use crate::connect::sqlstate::{self, Operation};
use crate::error::{Error, FatalProblem, Reason};
use crate::preflight::inspect::Inspection;

/// The first key of the advisory lock, of which a database has one set; the second is made of the slot's name.
const KEY: i32 = 1_886_548_836;

/// What `application_name` begins with while a session waits; where the slot has to go follows. Everybody may read it.
const SETTLING: &str = "postrider settles what is before";
const SETTLED: &str = "postrider waits before";

/// The relay that waits.
#[derive(Clone, Copy, Debug)]
pub struct UnsendableLock {
    /// The server's process of its session.
    pub pid: i32,
    /// All that came before is delivered or in quarantine: the slot may be moved.
    pub is_settled: bool,
    /// Where to, if that is known.
    pub past: Option<Lsn>,
}

impl Admin {
    /// This session waits until the slot is moved to `past`, if that is known, and as long as it lives no other relay reads the
    /// slot. If another waits already it is [`Error::Standby`]. `is_settled`: it may be moved.
    pub async fn lock_slot(&self, slot: &str, past: Option<Lsn>, is_settled: bool) -> Result<(), Error> {
        let past = past.map_or("?".to_owned(), |past| past.to_string());
        let state = if is_settled { SETTLED } else { SETTLING };
        // A relay that stands still, or whose host is lost, must let go of it: each of its checks begins that time anew, and
        // they are a minute apart at most.
        let statement = format!(
            "select case when pg_try_advisory_lock({KEY}, hashtext($1)) then
               set_config('application_name', '{state} {past}', false) || set_config('idle_session_timeout', '2min', false) end"
        );
        let rows =
            self.query("wait before what cannot be sent", Operation::Replicate, &statement, &[slot]).await?;
        match rows.first().and_then(|row| row.get::<_, Option<&str>>(0)) {
            Some(_) => Ok(()),
            None => Err(Error::Standby { pid: self.unsendable_lock(slot).await?.map(|waiting| waiting.pid) }),
        }
    }

    /// This session waits no longer.
    pub async fn unlock_slot(&self) -> Result<(), Error> {
        self.batch("read on", Operation::Replicate, "select pg_advisory_unlock_all()").await
    }

    /// The relay that waits, if there is one.
    pub async fn unsendable_lock(&self, slot: &str) -> Result<Option<UnsendableLock>, Error> {
        let statement = format!(
            "select l.pid, coalesce(a.application_name, '')
             from pg_locks l left join pg_stat_activity a on a.pid = l.pid
             where l.locktype = 'advisory' and l.granted and l.classid = {KEY} and l.objsubid = 2
               and l.objid = (hashtext($1)::bigint & 4294967295)::oid
               and l.database = (select oid from pg_database where datname = current_database())"
        );
        let rows = self.query("look who waits", Operation::Replicate, &statement, &[slot]).await?;
        Ok(rows.first().map(|row| {
            let name: &str = row.get(1);
            let past = name.rsplit(' ').next().and_then(|text| text.parse().ok());
            UnsendableLock { pid: row.get(0), is_settled: name.starts_with(SETTLED), past }
        }))
    }

    /// What `doctor` says of it.
    pub(crate) async fn check_not_blocked(&self, slot: &str, inspection: &Inspection) -> Result<(), Error> {
        let Some(UnsendableLock { pid, is_settled, past }) = self.unsendable_lock(slot).await? else {
            return Ok(());
        };
        let stands = inspection.slot.as_ref().and_then(|slot| slot.confirmed_flush_lsn);
        if past.is_some() && stands >= past {
            // It is about to read on.
            return Ok(());
        }
        let what = format!(
            "the server cannot send the next transaction of the slot {slot}: the relay waits (pid {pid})"
        );
        let (why, cure) = if is_settled {
            (sqlstate::UNSENDABLE, past.map(advance_command).into_iter().collect())
        } else {
            ("it still delivers what came before, and the cure stands here when that is done", Vec::new())
        };
        Err(FatalProblem { reason: Reason::Unsendable, what, why: why.to_owned(), cure }.into())
    }
}

/// The cure: the slot behind the transaction that cannot be sent.
pub(crate) fn advance_command(past: Lsn) -> String {
    format!("postrider slot advance --to {past} --yes")
}

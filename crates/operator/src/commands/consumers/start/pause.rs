//! Pauses the relay, and tells whether that pause still lasts. `relay/src/relay/pause.rs` is the other side.

use std::time::{Duration, Instant};

use anyhow::bail;
use postrider_lookup::running_relay::has_active_relay;
use postrider_postgres::{Admin, Error, RelayTarget, preflight};
use tokio::time::sleep;

use super::history::{Cut, Moment, new_xid};
use super::queries::{active_session, cancel_pause, request_pause};
use crate::replays::control::replay_progress;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request to pause that the relay has reached.
pub(super) struct Pause<'a> {
    admin: &'a Admin,
    slot: &'a str,
    id: i64,
    /// The relay resumes after this time.
    end: Instant,
    /// The relay that was active before the request.
    session: Option<String>,
    pub(super) cut: Cut,
}

impl<'a> Pause<'a> {
    /// Submits the request, and waits for as long as the relay makes progress towards it. Without a `length`, the relay only
    /// reports that it has read the earlier events.
    pub(super) async fn begin(
        admin: &'a Admin,
        target: &'a RelayTarget,
        length: Duration,
        patience: Duration,
    ) -> anyhow::Result<Self> {
        let slot = target.slot();
        let (session, before) = (active_session(admin, slot).await?, Moment::now(admin).await?);
        let end = Instant::now() + length;
        let id = request_pause(admin, slot, length.as_millis()).await?;
        let (pause_us, pause_xid) = (Moment::now(admin).await?.now_us, new_xid(admin).await?);
        wait_for_relay(admin, target, id, patience).await?;
        let (Moment { snapshot, oldest_xid, .. }, due_us) = (before, Moment::now(admin).await?.now_us);
        let cut = Cut { snapshot, oldest_xid, pause_xid, pause_us, due_us };
        Ok(Self { admin, slot, id, end, session, cut })
    }

    /// Whether the relay has published nothing since [`Self::begin`] returned, and pauses for this much longer.
    pub(super) async fn lasts(&self, longer: Duration) -> anyhow::Result<bool> {
        let (count, ..) = replay_progress(self.admin, self.slot, self.id).await?;
        // A relay that takes over can send timers before it reads the request.
        let session = active_session(self.admin, self.slot).await?;
        Ok(count == 1 && session.is_some() && session == self.session && Instant::now() + longer < self.end)
    }

    /// Lets the relay resume.
    pub(super) async fn end(self) -> anyhow::Result<()> {
        Ok(cancel_pause(self.admin, self.slot, self.id).await?)
    }
}

async fn wait_for_relay(
    admin: &Admin,
    target: &RelayTarget,
    id: i64,
    patience: Duration,
) -> anyhow::Result<()> {
    let end = preflight::source_end(admin, target.slot()).await?;
    let (mut position, mut moved) = (None, Instant::now());
    loop {
        // The relay reports the request before it acknowledges it.
        let confirmed = preflight::confirmed(admin, target).await?;
        if replay_progress(admin, target.slot(), id).await?.0 > 0 {
            return Ok(());
        }
        if confirmed >= Some(end) {
            // The position may be that of another database's slot.
            preflight::inspect(admin, target).await?.check(target).map_err(Error::from)?;
            bail!(
                "pause the relay: it has ignored the request. Upgrade all of its processes to this release"
            );
        }
        if confirmed != position {
            (position, moved) = (confirmed, Instant::now());
        } else if moved.elapsed() >= patience {
            if has_active_relay(admin, target).await? {
                bail!("reach the relay: it makes no progress. See postrider status");
            }
            bail!("reach the relay: none is running. Start it with postrider run");
        }
        sleep(POLL_INTERVAL).await;
    }
}

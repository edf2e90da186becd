//! Ends a session, at a clean stop or after its walsender has exited.

use std::time::Duration;

use postrider_relay::{Frame, Lsn, Watermark};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{SLOT_POLL, SlotStream};
use crate::connect::admin::QUERY_TIMEOUT;
use crate::connect::sqlstate::Operation;
use crate::error::Error;
use crate::preflight::{self, relay_row};

/// More frames than the sockets' buffers hold.
const DRAINED_FRAMES_MAX: usize = 500_000;

impl SlotStream {
    /// Acknowledges `last`, ends the session, waits until the slot is free, and records its position.
    ///
    /// Returns that position, or `None` if it could not be read in time. The acknowledgement may still have
    /// arrived.
    pub async fn close(mut self, last: Option<Watermark>, limit: Duration) -> Option<Lsn> {
        if let Some(watermark) = last {
            self.report(watermark);
        }
        let deadline = Instant::now() + limit;
        let last = last.map_or(Lsn(0), Watermark::lsn);
        // Only version 17 and later can migrate a slot, and only one without pending events. Consuming the WAL
        // takes milliseconds unless the stream is stalled.
        if self.session.admin().version() >= 17
            && !self.position.has_transactions_after(last)
            && let Ok(Some(end)) = timeout(limit / 4, self.consume_remaining_wal()).await
        {
            self.receiver.status().acknowledge(end);
        }
        timeout_at(deadline, self.shut_down()).await.ok().flatten()
    }

    async fn shut_down(&mut self) -> Option<Lsn> {
        self.receiver.finish().await;
        loop {
            match self.record_drain().await {
                Ok(Some(position)) => return Some(position),
                Ok(None) => sleep(SLOT_POLL).await,
                Err(e) => {
                    tracing::warn!("failed to record the slot's position: {e}");
                    return None;
                }
            }
        }
    }

    /// Records and returns the slot's final position, or `None` while this session still holds the slot.
    async fn record_drain(&self) -> Result<Option<Lsn>, Error> {
        let inspection = preflight::inspect(&self.session.admin(), &self.session.target).await?;
        let Some(facts) = &inspection.slot else { return Ok(None) };
        match facts.active_pid {
            Some(pid) if pid == self.walsender_pid() => return Ok(None),
            // Another relay has taken over, so there is nothing to record.
            Some(_) => return Ok(facts.confirmed_flush_lsn),
            None => {}
        }
        if inspection.record.as_ref().is_some_and(|record| record.watermark == facts.confirmed_flush_lsn) {
            // The position is recorded already, and another write would leave WAL unconsumed.
            return Ok(facts.confirmed_flush_lsn);
        }
        preflight::record_checkpoint(&self.session.admin(), &self.session.target, &inspection, true).await?;
        self.session
            .admin()
            .batch("record the drain", Operation::Relay, &relay_row::drained(self.session.target.slot()))
            .await?;
        Ok(facts.confirmed_flush_lsn)
    }

    /// Reads the remaining frames of a session that is ending, and its error. Returns `None` if nothing
    /// arrives for `limit`, or if the walsender turns out to be still running, as on a former primary.
    pub async fn drain_until_error(&mut self, limit: Duration) -> Option<(Vec<Frame>, Error)> {
        let mut frames = Vec::new();
        let mut verify_at = Some(Instant::now() + limit);
        loop {
            // A total timeout would not work: on a slow network, the buffered frames can take arbitrarily long.
            if verify_at.take_if(|at| *at <= Instant::now()).is_some() {
                let inspection =
                    timeout(QUERY_TIMEOUT, preflight::inspect(&self.session.admin(), &self.session.target))
                        .await
                        .ok()?
                        .ok()?;
                if inspection.slot_holder() == Some(self.walsender_pid()) {
                    return None;
                }
            }
            match timeout(limit, self.next()).await {
                Ok(Ok(_)) if frames.len() == DRAINED_FRAMES_MAX => return None,
                Ok(Ok(frame)) => frames.push(frame),
                Ok(Err(error)) => return Some((frames, error)),
                Err(_) if self.since_last_byte() < limit => {}
                Err(_) => return None,
            }
        }
    }
}

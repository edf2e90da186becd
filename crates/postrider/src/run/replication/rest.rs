//! What is left of a session that ends before a transaction that the server cannot send. No other session gets further, so
//! that the relay waits until the slot has been moved past it.

use postrider_postgres::{Error, Stop};
use postrider_relay::{Frame, Lsn};

use super::{Link, SlotLink, Turn};

/// Frames, then the reason.
#[derive(Default)]
pub(super) struct Rest {
    frames: std::vec::IntoIter<Frame>,
    stop: Option<Box<Stop>>,
    /// Where a slot stands that has passed what cannot be sent; None where that is not known.
    pub(super) past: Option<Lsn>,
    /// The slot is there.
    pub(super) is_passed: bool,
    /// All that came before is settled, so that the slot may be moved.
    pub(super) is_settled: bool,
    /// The server shows that.
    pub(super) is_shown: bool,
}

impl Rest {
    pub(super) fn new(frames: Vec<Frame>, stop: Box<Stop>, past: Option<Lsn>) -> Self {
        Self { frames: frames.into_iter(), stop: Some(stop), past, ..Self::default() }
    }

    /// Whether no frame is left.
    pub(super) fn is_read(&self) -> bool {
        self.frames.as_slice().is_empty()
    }

    /// The next frame, or the reason, after which nothing comes. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Frame, Error> {
        if let Some(frame) = self.frames.next() {
            return Ok(frame);
        }
        match self.stop.take() {
            Some(stop) => Err(Error::Stop(stop)),
            None => std::future::pending().await,
        }
    }
}

impl SlotLink {
    /// The session is over, and what it has left comes now.
    pub(super) fn ended(&mut self, rest: Rest) -> Turn {
        self.link = Link::Rest(rest);
        // What its session said last may not have been stored.
        self.is_unsaid = true;
        // It has looked for the walsender. Another answer to one that has its answer counts for nothing.
        if let Some(id) = self.asked {
            self.check(id);
        }
        Turn::Ended
    }

    /// All is settled that came before what cannot be sent. Whether the server has stored that, and shows that the slot may
    /// be moved; if not, the next checks see to it.
    pub(crate) fn settled(&mut self) -> bool {
        let Link::Rest(rest) = &mut self.link else { return false };
        let is_news = !std::mem::replace(&mut rest.is_settled, true);
        let is_done = rest.is_shown && !self.is_unsaid;
        if let Some(id) = self.asked.filter(|_| is_news && self.check.is_none()) {
            self.check(id);
        }
        is_done
    }

    /// Whether somebody has moved the slot past what cannot be sent.
    pub(crate) fn is_passed(&self) -> bool {
        matches!(&self.link, Link::Rest(rest) if rest.is_passed)
    }

    /// Begins another session, as all that the last one has sent is settled.
    pub(crate) fn read_on(&mut self) {
        self.check = None;
        let waited = self.admin.take();
        self.connect(waited);
    }
}

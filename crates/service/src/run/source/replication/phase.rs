//! The phases of a replication session, and what each of them waits for.

use futures_util::future::BoxFuture;
use postrider_postgres::source::{Protocol, Replaced};
use postrider_postgres::{Error, SlotStream};
use postrider_relay::Frame;

use super::acknowledge::Acknowledger;
use super::unsendable::Unsendable;
use crate::run::source::SourceEvent;

pub(super) enum Phase {
    /// A walsender holds the slot, or is being replaced. Every session begins in this phase.
    Reading(Box<Reading>),
    /// The walsender has exited, and the rest of the stream is being read to learn why.
    WalsenderExited(BoxFuture<'static, Result<Wakeup, Error>>),
    /// The server cannot send the next transaction.
    Blocked(Unsendable),
    /// The end of a backfill is being stored.
    Finishing(BoxFuture<'static, ()>),
}

pub(super) struct Reading {
    pub(super) stream: SlotStream,
    pub(super) acks: Acknowledger,
}

impl Reading {
    pub(super) fn replace_walsender(&mut self, protocol: Protocol) {
        // A store inside the replacement's transaction would be acknowledged before it is committed.
        self.acks.interrupt();
        self.stream.replace_walsender(protocol);
    }
}

/// What a [`Phase`] has been waiting for.
pub(super) enum Wakeup {
    Frame(Frame),
    Blocked(Unsendable),
    /// The stream must continue with protocol 1. [`Phase::WalsenderExited`] also hands the stream back.
    FallBack(Error, Option<Box<Reading>>),
    Replaced(Replaced),
    /// The return to streaming has failed, and the earlier walsender continues.
    NotReplaced(Error),
    Event(SourceEvent),
    Finished,
}

/// Waits for the next frame, or for the walsender that is replacing the current one. Cancel safe.
pub(super) async fn wait_for_stream(stream: &mut SlotStream) -> Result<Wakeup, Error> {
    if stream.is_replacing() {
        return match stream.replaced().await {
            Err(error) if stream.can_continue() => Ok(Wakeup::NotReplaced(error)),
            result => result.map(Wakeup::Replaced),
        };
    }
    match stream.next().await {
        Ok(frame) => Ok(Wakeup::Frame(frame)),
        Err(cause) if stream.needs_fallback() => Ok(Wakeup::FallBack(cause, None)),
        Err(error) => Unsendable::from_error(error, Vec::new(), stream).map(Wakeup::Blocked),
    }
}

impl Phase {
    /// Moves to a phase that takes ownership of the current one.
    pub(super) fn replace_with(&mut self, next: impl FnOnce(Self) -> Self) {
        let placeholder = Self::Finishing(Box::pin(std::future::pending()));
        *self = next(std::mem::replace(self, placeholder));
    }

    /// Cancel safe.
    pub(super) async fn wait(&mut self, accepting: bool, backfilling: bool) -> Result<Wakeup, Error> {
        match self {
            Self::Reading(reading) => loop {
                let Reading { stream, acks } = &mut **reading;
                let is_replacing = stream.is_replacing();
                if !is_replacing {
                    acks.proceed(stream);
                }
                tokio::select! {
                    biased;
                    stored = acks.stored() => if let Some(watermark) = stored {
                        stream.report(watermark);
                    },
                    wakeup = wait_for_stream(stream), if is_replacing || (accepting && !backfilling) => break wakeup,
                }
            },
            Self::Finishing(finishing) => {
                finishing.await;
                Ok(Wakeup::Finished)
            }
            Self::WalsenderExited(ending) => ending.await,
            Self::Blocked(unsendable) if !backfilling => Ok(Wakeup::Event(unsendable.next(accepting).await)),
            Self::Blocked(_) => std::future::pending().await,
        }
    }
}

//! Reconnects after every failure, rotating through the endpoints with backoff.

use std::time::{Duration, Instant};

use tokio::select;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::sleep;

use super::event::{Event, SessionEvent, SessionNumber, SessionWindow, State};
use super::session::{End, Session};
use crate::amqp::handshake::OpenConnection;
use crate::outage::Outage;
use crate::settings::{Backoff, Settings};

/// Runs session after session until the publisher is closed.
pub(crate) async fn supervise(
    settings: Settings,
    mut extra_lanes: usize,
    mut windows: UnboundedReceiver<SessionWindow>,
    events: UnboundedSender<SessionEvent>,
) {
    let Backoff { first, max, jitter } = settings.backoff;
    let backoff = postrider_relay::Backoff { first, max, jitter };
    let mut random = fastrand::Rng::with_seed(settings.seed);
    let mut failed_rounds = 0u32;
    let mut reported = ReportedOutages::new(settings.endpoints.len());
    for number in 1.. {
        let number = SessionNumber(number);
        let at = usize::try_from(number.0 - 1).unwrap_or(0) % settings.endpoints.len();
        let began = Instant::now();
        let opening = async {
            let login = OpenConnection::open(&settings.endpoints[at], &settings).await?;
            Session::open(login, number, &settings, extra_lanes, &events).await
        };
        let opened = select! {
            biased;
            // Closing the publisher cancels the connection attempt.
            () = discard(&mut windows) => return,
            opened = opening => opened,
        };
        let outage = match opened {
            Err(outage) => outage,
            Ok(mut session) => {
                reported.clear();
                let end = session.run(&mut windows).await;
                if session.published_anything() || began.elapsed() > settings.backoff.max {
                    failed_rounds = 0;
                }
                if session.hit_channel_limit && std::mem::take(&mut extra_lanes) > 0 {
                    tracing::warn!(
                        "RabbitMQ refused another channel: ignoring rabbitmq.extra_lanes from now on"
                    );
                }
                match end {
                    End::Closed => return,
                    End::Lost(outage) => outage,
                }
            }
        };
        if reported.is_new(at, &outage) {
            let event = Event::State(State::Down(outage));
            // Sending fails only if the publisher was dropped, which also aborts this task.
            let _ = events.send(SessionEvent { session: number, event });
        } else {
            tracing::debug!(%outage, "RabbitMQ is still unreachable");
        }
        // Back off only after every endpoint has been tried.
        let delay = if at + 1 == settings.endpoints.len() {
            failed_rounds = failed_rounds.saturating_add(1);
            backoff.wait(failed_rounds, &mut random)
        } else {
            Duration::ZERO
        };
        select! {
            biased;
            () = discard(&mut windows) => return,
            () = sleep(delay) => {}
        }
    }
}

/// Discards windows while there is no connection. Returns when the publisher is closed.
async fn discard(windows: &mut UnboundedReceiver<SessionWindow>) {
    while windows.recv().await.is_some() {}
}

/// The last outage reported for each endpoint, so that repeated failures are reported only once.
struct ReportedOutages(Vec<Option<Outage>>);

impl ReportedOutages {
    fn new(endpoints: usize) -> Self {
        Self(vec![None; endpoints])
    }

    fn is_new(&mut self, endpoint: usize, outage: &Outage) -> bool {
        self.0[endpoint].replace(outage.clone()).as_ref() != Some(outage)
    }

    fn clear(&mut self) {
        self.0.fill(None);
    }
}

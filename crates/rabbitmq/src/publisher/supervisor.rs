//! Reconnects after every failure, rotating through the endpoints with backoff.

use std::time::{Duration, Instant};

use tokio::select;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::time::sleep;

use super::event::{Event, SessionEvent, SessionNumber, SessionWindow, State};
use super::session::Session;
use crate::outage::Outage;
use crate::protocol::handshake::OpenConnection;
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
    // The last outage of each endpoint, so that repeated failures are reported only once.
    let mut reported: Vec<Option<Outage>> = vec![None; settings.endpoints.len()];
    for number in 1.. {
        let number = SessionNumber(number);
        let endpoint = usize::try_from(number.0 - 1).unwrap_or(0) % settings.endpoints.len();
        let began = Instant::now();
        let opening = async {
            let connection = OpenConnection::open(&settings.endpoints[endpoint], &settings).await?;
            Session::open(connection, number, &settings, extra_lanes, &events).await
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
                reported.fill(None);
                let end = session.run(&mut windows).await;
                if session.published_anything || began.elapsed() > settings.backoff.max {
                    failed_rounds = 0;
                }
                if session.hit_channel_limit && std::mem::take(&mut extra_lanes) > 0 {
                    tracing::warn!(
                        "RabbitMQ refused another channel: ignoring rabbitmq.extra_lanes from now on"
                    );
                }
                match end {
                    Ok(()) => return,
                    Err(outage) => outage,
                }
            }
        };
        if reported[endpoint].as_ref() == Some(&outage) {
            tracing::debug!(%outage, "RabbitMQ is still unreachable");
        } else {
            reported[endpoint] = Some(outage.clone());
            // Sending fails only if the publisher was dropped, which also aborts this task.
            let _ = events.send(SessionEvent { session: number, event: Event::State(State::Down(outage)) });
        }
        // Back off only after every endpoint has been tried.
        let delay = if endpoint + 1 == settings.endpoints.len() {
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

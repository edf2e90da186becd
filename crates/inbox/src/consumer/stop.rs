//! The application's request to stop the consumer.

use std::time::Duration;

use tokio::sync::watch::Sender;
use tokio::time::sleep;

/// Tells whether the application has asked the consumer to stop. All clones have the same state.
#[derive(Clone)]
pub(crate) struct Stop(Sender<bool>);

impl Stop {
    pub(crate) fn new() -> Self {
        Self(Sender::new(false))
    }

    pub(crate) fn request(&self) {
        self.0.send_replace(true);
    }

    pub(crate) fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    /// Completes when the application has asked the consumer to stop.
    pub(crate) async fn requested(&self) {
        // This cannot fail, because the sender is part of `self`.
        let _ = self.0.subscribe().wait_for(|is_requested| *is_requested).await;
    }

    /// Completes `grace` after the request to stop, or after this call if that is later.
    pub(crate) async fn requested_for(&self, grace: Duration) {
        self.requested().await;
        sleep(grace).await;
    }
}

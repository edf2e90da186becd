//! Reads the described consumers once a minute, for the status document, the page and the metrics.

use std::collections::HashSet;
use std::time::Duration;

use postrider_lookup::watch::{Inbox, Watcher};
use postrider_postgres::{Admin, Server};
use tokio::time::sleep;
use tracing::{info, warn};

use super::Context;

const PAUSE: Duration = Duration::from_secs(60);

pub(super) async fn run(Context { config, health_state, .. }: &Context, server: &Server) {
    if config.consumers.is_empty() {
        return;
    }
    let (mut watcher, mut unreadable) = (Watcher::default(), HashSet::new());
    loop {
        let outbox = Box::pin(Admin::connect(server)).await;
        let reading = Box::pin(watcher.read(config, outbox.as_ref())).await;
        drop(outbox);
        for watched in &reading.list {
            let consumer = &watched.name;
            if let Inbox::Unreadable { error } = &watched.inbox {
                if unreadable.insert(consumer.clone()) {
                    warn!(consumer, "a consumer's inbox cannot be watched: {error}");
                }
            } else if unreadable.remove(consumer) {
                info!(consumer, "a consumer's inbox can be watched again");
            }
        }
        health_state.update_peers(|peers| peers.consumers = Some(reading));
        sleep(PAUSE).await;
    }
}

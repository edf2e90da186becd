//! Recognises the messages of a queue that the history is going to send again.

use std::collections::HashSet;

use postrider_rabbitmq::QueuedMessage;
use postrider_relay::{HeaderValue, Message};
use sha2::{Digest as _, Sha256};

/// Hashes of the history's messages. They cover more than the id, because another service can use the same ids.
#[derive(Default)]
pub(super) struct Copies(HashSet<[u8; 16]>);

impl Copies {
    pub(super) fn add(&mut self, message: &Message) {
        let routing_key = match message.headers().find(|(name, _)| *name == QueuedMessage::ROUTING_KEY) {
            Some((_, HeaderValue::Text(key))) => key,
            _ => message.routing_key(),
        };
        let (id, body) = (message.message_id(), message.body());
        self.0.insert(hash(&QueuedMessage { id, routing_key: routing_key.as_bytes(), body }));
    }

    pub(super) fn contains(&self, message: &QueuedMessage<'_>) -> bool {
        self.0.contains(&hash(message))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn hash(&QueuedMessage { id, routing_key, body }: &QueuedMessage<'_>) -> [u8; 16] {
    let mut digest = Sha256::new();
    for part in [id.as_bytes(), routing_key, body] {
        digest.update(part.len().to_be_bytes());
        digest.update(part);
    }
    let digest = digest.finalize();
    std::array::from_fn(|at| digest[at])
}

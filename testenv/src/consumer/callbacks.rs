//! Receives asynchronous events: confirms, nacks, returns, `channel.close` and `connection.close`.

use std::sync::{Arc, OnceLock};

use amqprs::callbacks::{ChannelCallback, ConnectionCallback};
use amqprs::channel::Channel;
use amqprs::connection::Connection;
use amqprs::{Ack, BasicProperties, Cancel, Close, CloseChannel, Nack, Return};
use async_trait::async_trait;
use tokio::sync::mpsc;

/// The broker's response to a published message.
pub(super) enum BrokerReply {
    Confirmed { tag: u64, multiple: bool },
    Refused(String),
}

/// Forwards channel events to the task that publishes.
pub(super) struct ChannelCallbacks {
    pub(super) sender: mpsc::UnboundedSender<BrokerReply>,
    /// Set when the broker closes the channel.
    pub(super) close_reason: Arc<OnceLock<String>>,
}

#[async_trait]
impl ChannelCallback for ChannelCallbacks {
    async fn close(&mut self, _: &Channel, close: CloseChannel) -> Result<(), amqprs::error::Error> {
        // The receiver is dropped once everything is confirmed.
        let _ = self.sender.send(BrokerReply::Refused(close.to_string()));
        let _ = self.close_reason.set(close.to_string());
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> Result<(), amqprs::error::Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> Result<bool, amqprs::error::Error> {
        Ok(active)
    }

    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        let _ = self.sender.send(BrokerReply::Confirmed { tag: ack.delivery_tag(), multiple: ack.mutiple() });
    }

    async fn publish_nack(&mut self, _: &Channel, nack: Nack) {
        let _ = self.sender.send(BrokerReply::Refused(format!("nack of {}", nack.delivery_tag())));
    }

    async fn publish_return(&mut self, _: &Channel, returned: Return, _: BasicProperties, _: Vec<u8>) {
        let _ = self.sender.send(BrokerReply::Refused(returned.to_string()));
    }
}

/// Records why the broker has closed the connection.
pub(super) struct ConnectionCallbacks {
    pub(super) close_reason: Arc<OnceLock<String>>,
}

#[async_trait]
impl ConnectionCallback for ConnectionCallbacks {
    async fn close(&mut self, _: &Connection, close: Close) -> Result<(), amqprs::error::Error> {
        let _ = self.close_reason.set(close.to_string());
        Ok(())
    }

    async fn blocked(&mut self, _: &Connection, _: String) {}

    async fn unblocked(&mut self, _: &Connection) {}

    async fn secret_updated(&mut self, _: &Connection) {}
}

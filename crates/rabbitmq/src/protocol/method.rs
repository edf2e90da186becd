//! Class and method ids of the AMQP 0-9-1 methods that the publisher uses.

pub(crate) const CONNECTION_START: (u16, u16) = (10, 10);
pub(crate) const CONNECTION_START_OK: (u16, u16) = (10, 11);
pub(crate) const CONNECTION_TUNE: (u16, u16) = (10, 30);
pub(crate) const CONNECTION_TUNE_OK: (u16, u16) = (10, 31);
pub(crate) const CONNECTION_OPEN: (u16, u16) = (10, 40);
pub(crate) const CONNECTION_OPEN_OK: (u16, u16) = (10, 41);
pub(crate) const CONNECTION_CLOSE: (u16, u16) = (10, 50);
pub(crate) const CONNECTION_CLOSE_OK: (u16, u16) = (10, 51);
pub(crate) const CONNECTION_BLOCKED: (u16, u16) = (10, 60);
pub(crate) const CONNECTION_UNBLOCKED: (u16, u16) = (10, 61);
pub(crate) const CHANNEL_OPEN: (u16, u16) = (20, 10);
pub(crate) const CHANNEL_CLOSE: (u16, u16) = (20, 40);
pub(crate) const CHANNEL_CLOSE_OK: (u16, u16) = (20, 41);
pub(crate) const EXCHANGE_DECLARE: (u16, u16) = (40, 10);
pub(crate) const EXCHANGE_DECLARE_OK: (u16, u16) = (40, 11);
pub(crate) const BASIC_PUBLISH: (u16, u16) = (60, 40);
pub(crate) const BASIC_RETURN: (u16, u16) = (60, 50);
pub(crate) const BASIC_ACK: (u16, u16) = (60, 80);
pub(crate) const BASIC_NACK: (u16, u16) = (60, 120);
pub(crate) const CONFIRM_SELECT: (u16, u16) = (85, 10);
pub(crate) const CONFIRM_SELECT_OK: (u16, u16) = (85, 11);

//! The logical replication stream: its frames and the pgoutput messages inside them.

pub(crate) mod decode;
pub(crate) mod frame;

//! The logical replication stream: its positions, its frames and the pgoutput messages inside them.

mod assemble;
mod decode;
mod frame;
mod lsn;
mod omitted;

pub use assemble::{AssembleError, Assembler, Committed, Question};
pub use decode::{DecodeError, decode_frame};
pub(crate) use decode::{Decoded, RelationMessage, Value, decode};
pub use frame::Frame;
pub use lsn::{Lsn, LsnError, Position, PositionError};
pub use omitted::{Omitted, ValuePlace};

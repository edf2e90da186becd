//! An extension of pgoutput, with which a source leaves out a value that is too large to hold in memory.
//!
//! In a tuple, such a value has the type byte `o`. A logical message has [`Omitted::MESSAGE_FLAG`]. In both cases, the JSON of
//! an [`Omitted`] takes the place of the content.

use serde::{Deserialize, Serialize};

/// Describes a value that a source has left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omitted {
    /// The index of its column in the row.
    pub cell: usize,
    /// The length of its text.
    pub bytes: usize,
    /// Where the database may still have it.
    pub place: ValuePlace,
}

/// Where the database keeps a value of an outbox row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValuePlace {
    /// Only in the outbox, whose row may have been changed or deleted since.
    Outbox {
        /// The hash of the text, in hexadecimal.
        sha256: String,
    },
    /// In `postrider.existing`.
    Backfill {
        /// The row's number.
        number: i64,
    },
    /// In `postrider.captured`, in record syntax.
    Captured {
        /// The row's number.
        seq: i64,
        /// The offset of the value in the record, after any opening quote.
        start: usize,
        /// The offset of its end, before any closing quote.
        end: usize,
    },
    /// Only in the WAL, because it is the content of a logical message.
    Wal,
}

impl Omitted {
    /// A flag of a logical message that PostgreSQL does not use.
    pub const MESSAGE_FLAG: u8 = 0x80;

    /// Appends the description, with its length.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let json = serde_json::to_vec(self).expect("strings and numbers can be written as JSON");
        out.extend(u32::try_from(json.len()).expect("the description is short").to_be_bytes());
        out.extend(json);
    }

    pub(crate) fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }
}

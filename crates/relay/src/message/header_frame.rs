//! Computes the size of a message's content header frame without encoding it.

use super::limits::APP_ID;
use crate::message::Message;
use crate::pgoutput::{Lsn, Position};

impl Message {
    /// The size of the content header frame, including `postrider_position` and the 8 bytes of framing (AMQP
    /// 0-9-1 section 2.3.5). The broker closes the connection if it exceeds `frame_max`.
    pub fn header_frame_bytes(&self) -> usize {
        const FRAME: usize = 7 + 1;
        const CLASS_WEIGHT_BODY_SIZE_FLAGS: usize = 2 + 2 + 8 + 2;
        const DELIVERY_MODE: usize = 1;
        let short = |text: &str| 1 + text.len();
        // The publisher omits empty properties.
        let if_any = |text: &str| if text.is_empty() { 0 } else { short(text) };
        // The header consists of its name, a type tag, a 32-bit length and the text.
        let position = short("postrider_position") + 1 + 4 + printed_bytes(self.position);
        FRAME
            + CLASS_WEIGHT_BODY_SIZE_FLAGS
            + if_any(self.content_type())
            + self.content_encoding().map_or(0, short)
            + (4 + self.header_table().len() + position)
            + DELIVERY_MODE
            + usize::from(self.priority.is_some())
            + self.expiration_ms.map_or(0, |ms| 1 + digits(ms))
            + self.correlation_id().map_or(0, short)
            + self.reply_to().map_or(0, short)
            + if_any(self.message_id())
            + self.timestamp_s.map_or(0, |_| 8)
            + if_any(self.event_type())
            + short(APP_ID)
    }
}

/// Equals `position.to_string().len()`, without the allocation.
fn printed_bytes(position: Position) -> usize {
    let hex = |half: u64| half.checked_ilog(16).unwrap_or(0) as usize + 1;
    let Lsn(lsn) = position.commit_lsn;
    hex(lsn >> 32) + "/".len() + hex(lsn & 0xFFFF_FFFF) + "/".len() + digits(position.index)
}

fn digits(number: u32) -> usize {
    number.checked_ilog10().unwrap_or(0) as usize + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::header_value::HeaderValue;
    use crate::message::stored::StoredMessage;
    use bytes::Bytes;
    use proptest::prelude::*;

    /// A reference encoder that follows the specification.
    fn frame(message: &Message) -> Vec<u8> {
        let short = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
        let if_any = |text: &str| if text.is_empty() { Vec::new() } else { short(text) };
        let long = |bytes: &[u8]| [&u32::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat();
        let value = |value: HeaderValue<&str>| match value {
            HeaderValue::Text(text) => [b"S", &long(text.as_bytes())[..]].concat(),
            HeaderValue::Bool(bool) => vec![b't', u8::from(bool)],
            HeaderValue::Int(int) => [b"I", &int.to_be_bytes()[..]].concat(),
            HeaderValue::Long(int) => [b"l", &int.to_be_bytes()[..]].concat(),
            HeaderValue::Timestamp(time) => [b"T", &time.to_be_bytes()[..]].concat(),
        };
        let position = message.position.to_string();
        let mut table = Vec::new();
        for (name, header) in message.headers() {
            table.extend([short(name), value(header)].concat());
        }
        table.extend([short("postrider_position"), value(HeaderValue::Text(&position))].concat());
        let payload = [
            &60_u16.to_be_bytes()[..],
            &0_u16.to_be_bytes(),
            &(message.body().len() as u64).to_be_bytes(),
            &0_u16.to_be_bytes(),
            &if_any(message.content_type()),
            &long(&table),
            &[2],
            message.priority.as_slice(),
            &message.correlation_id().map_or_default(short),
            &message.expiration_ms.map_or_default(|ms| short(&ms.to_string())),
            &if_any(message.message_id()),
            &message.timestamp_s.map_or_default(|s| s.to_be_bytes().to_vec()),
            &if_any(message.event_type()),
            &short(APP_ID),
        ]
        .concat();
        [&[2, 0, 1][..], &long(&payload), &[0xCE]].concat()
    }

    fn value() -> impl Strategy<Value = HeaderValue> {
        prop_oneof![
            ".{0,300}".prop_map(|text| HeaderValue::Text(text.into())),
            any::<bool>().prop_map(HeaderValue::Bool),
            any::<i32>().prop_map(HeaderValue::Int),
            any::<i64>().prop_map(HeaderValue::Long),
            any::<u64>().prop_map(HeaderValue::Timestamp),
        ]
    }

    proptest! {
        #[test]
        fn the_computed_size_matches_the_encoded_frame(
            commit_lsn in any::<u64>().prop_flat_map(|lsn| (0..64_u32).prop_map(move |bits| lsn >> bits)),
            index in any::<u32>().prop_flat_map(|index| (0..32_u32).prop_map(move |bits| index >> bits)),
            texts in proptest::collection::vec("[a-z]{0,255}", 4),
            optional in any::<Option<u64>>(),
            delivery in any::<(Option<u8>, Option<u32>)>(),
            headers in proptest::collection::vec(("[a-zé]{0,100}", value()), 0..5),
        ) {
            let stored = StoredMessage {
                exchange: Some("e".into()),
                routing_key: Some("r".into()),
                message_id: Some(texts[0].clone().into()),
                event_type: Some(texts[1].clone().into()),
                correlation_id: optional.map(|_| texts[2].clone().into()),
                content_type: Some(texts[3].clone().into()),
                timestamp_s: optional,
                headers: headers.into_iter().map(|(name, value)| (name.into(), value)).collect(),
                body: Some(Bytes::from_static(b"body")),
                ..StoredMessage::default()
            };
            let mut message = stored.complete(Position { commit_lsn: Lsn(commit_lsn), index }, 4).unwrap();
            (message.priority, message.expiration_ms) = delivery;
            prop_assert_eq!(message.header_frame_bytes(), frame(&message).len());
        }
    }
}

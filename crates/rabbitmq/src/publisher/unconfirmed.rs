//! Tracks a published window and matches confirms and returned messages to its events.
//!
//! RabbitMQ also confirms unroutable messages, but always returns them first. A message that is confirmed
//! without having been returned has therefore reached a queue.

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::{Message, Position, PublishResult, Verdict, Window, WindowEnd, WindowId};
use tokio::time::Instant;

use crate::protocol::encode::Frames;

/// A window that is being written to a channel or is waiting for confirms.
#[derive(Debug)]
pub(crate) struct UnconfirmedBatch {
    pub(crate) window: WindowId,
    positions: Vec<Position>,
    /// Messages that have not been encoded yet.
    unwritten: VecDeque<Message>,
    /// Where the last encoded message ends; see [`Frames::end`].
    encoded_until: u64,
    verdicts: Vec<Verdict>,
    /// Which messages have been acked or nacked.
    confirmed: Vec<bool>,
    /// How many messages are neither acked nor nacked.
    remaining: usize,
    /// The index of the first such message.
    oldest: usize,
    /// The delivery tag of the first message.
    first_tag: u64,
    /// Where to start searching for the next returned message. Returns normally arrive in publishing order.
    return_cursor: usize,
    /// The reply code of a returned message that matched no position.
    pub(crate) unmatched: Option<u16>,
    /// The start of the confirm timeout on the session clock: when the window got its channel, or its upload last advanced.
    pub(crate) since: Duration,
    /// When a message was last written, confirmed or returned, on the session clock.
    pub(crate) last_progress: Duration,
    /// The start of the publish latency, which includes time spent blocked.
    published_at: Instant,
    confirmed_at: Instant,
}

impl UnconfirmedBatch {
    pub(crate) fn new(window: Window, first_tag: u64, now: Duration) -> Self {
        let Window { id, messages, .. } = window;
        let (count, published_at) = (messages.len(), Instant::now());
        Self {
            window: id,
            positions: messages.iter().map(|message| message.position).collect(),
            unwritten: messages.into(),
            encoded_until: 0,
            verdicts: vec![Verdict::Unanswered; count],
            confirmed: vec![false; count],
            remaining: count,
            oldest: 0,
            first_tag,
            return_cursor: 0,
            unmatched: None,
            since: now,
            last_progress: now,
            published_at,
            confirmed_at: published_at,
        }
    }

    /// The delivery tag that follows the window's last message.
    pub(crate) fn next_tag(&self) -> u64 {
        self.first_tag + self.positions.len() as u64
    }

    /// Encodes messages in order until `out` holds `enough` bytes. Returns whether all messages are encoded.
    pub(crate) fn write(&mut self, out: &mut Frames, channel: u16, frame_max: usize, enough: usize) -> bool {
        while out.len() < enough
            && let Some(message) = self.unwritten.pop_front()
        {
            out.publish(channel, &message, frame_max);
            self.encoded_until = out.end();
        }
        self.unwritten.is_empty()
    }

    /// Restarts the timeouts if the window was waiting for a write that began at `offset`.
    pub(crate) fn on_write(&mut self, now: Duration, offset: u64) {
        if !self.unwritten.is_empty() || offset < self.encoded_until {
            (self.since, self.last_progress) = (now, now);
        }
    }

    /// Records a `basic.ack` or `basic.nack` for `tag` or, with `multiple`, for all tags up to it.
    pub(crate) fn on_confirm(&mut self, now: Duration, tag: u64, multiple: bool, verdict: Verdict) {
        // Ignore tags outside this window.
        let at = tag.checked_sub(self.first_tag).and_then(|at| usize::try_from(at).ok());
        let Some(at) = at.filter(|at| *at < self.positions.len()) else { return };
        for at in if multiple { self.oldest..at + 1 } else { at..at + 1 } {
            if !std::mem::replace(&mut self.confirmed[at], true) {
                self.remaining -= 1;
                if self.verdicts[at] == Verdict::Unanswered {
                    self.verdicts[at] = verdict;
                }
            }
        }
        while self.confirmed.get(self.oldest) == Some(&true) {
            self.oldest += 1;
        }
        (self.last_progress, self.confirmed_at) = (now, Instant::now());
    }

    /// Records a `basic.return`. It has no delivery tag, so `position`, the value of the message's
    /// `postrider_position` header, identifies the message.
    pub(crate) fn on_return(&mut self, now: Duration, code: u16, position: Option<&[u8]>) {
        // A window of one message needs no header.
        let index = if self.positions.len() == 1 { Some(0) } else { self.index_of(position) };
        match index {
            Some(index) => {
                self.verdicts[index] = Verdict::Returned { code };
                self.return_cursor = index + 1;
            }
            None => self.unmatched = Some(code),
        }
        self.last_progress = now;
    }

    /// Finds the message whose `postrider_position` header has this value.
    pub(crate) fn index_of(&self, position: Option<&[u8]>) -> Option<usize> {
        let position: Position = std::str::from_utf8(position?).ok()?.parse().ok()?;
        let after_cursor = self.return_cursor..self.positions.len();
        after_cursor.chain(0..self.return_cursor).find(|at| self.positions[*at] == position)
    }

    /// Whether every message has been acked or nacked.
    pub(crate) fn is_complete(&self) -> bool {
        self.remaining == 0
    }

    /// Whether every message was nacked.
    pub(crate) fn all_nacked(&self) -> bool {
        self.verdicts.iter().all(|verdict| *verdict == Verdict::Nacked)
    }

    /// Returns the results so far. `end` is replaced by [`WindowEnd::Complete`] if every result is known.
    pub(crate) fn result(&self, end: WindowEnd) -> PublishResult {
        let mut verdicts = self.verdicts.clone();
        if self.unmatched.is_some() {
            // Any confirmed message could be the returned one, so none counts as delivered.
            for verdict in verdicts.iter_mut().filter(|verdict| **verdict == Verdict::Confirmed) {
                *verdict = Verdict::Unanswered;
            }
        }
        let end = match (self.unmatched, end) {
            (None, _) if self.is_complete() => WindowEnd::Complete,
            // Reporting a closed channel makes the relay resend the messages one by one, which identifies the
            // returned one.
            (Some(code), end) if end != WindowEnd::Stalled => WindowEnd::ChannelClosed {
                code,
                text: "a returned message has no position header".to_owned(),
            },
            (_, end) => end,
        };
        PublishResult {
            window: self.window,
            verdicts,
            end,
            took: self.confirmed_at.duration_since(self.published_at),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use amq_protocol::protocol::constants::FRAME_BODY;
    use postrider_relay::Lsn;
    use postrider_relay::quarantine::StoredMessage;

    use super::*;
    use crate::protocol::encode::OVERHEAD;

    /// Builds a window whose messages belong to one transaction.
    pub(crate) fn window(id: u64, commit_lsn: u64, messages: u32) -> Window {
        let stored = StoredMessage {
            exchange: Some("x".into()),
            routing_key: Some("k".into()),
            message_id: Some("1".into()),
            event_type: Some("t".into()),
            content_type: Some("c".into()),
            body: Some(vec![b'b'; 10].into()),
            ..StoredMessage::default()
        };
        let message = |index| stored.clone().complete(Position { commit_lsn: Lsn(commit_lsn), index }, 10);
        let messages = (0..messages).map(|index| message(index).expect("the message is valid")).collect();
        Window { id: WindowId(id), messages, predecessor: None }
    }

    /// Replies: `a` acks and `n` nacks one message, `A` acks all up to it, `r` returns it, and `?` returns a
    /// message without a position.
    fn check(messages: u32, replies: &[(char, u32)], expected: &str) {
        let window = window(1, 0x16B_3748, messages);
        let mut batch = UnconfirmedBatch::new(window, 10, Duration::ZERO);
        for &(reply, at) in replies {
            let (now, tag) = (Duration::ZERO, 10 + u64::from(at));
            match reply {
                'a' => batch.on_confirm(now, tag, false, Verdict::Confirmed),
                'A' => batch.on_confirm(now, tag, true, Verdict::Confirmed),
                'n' => batch.on_confirm(now, tag, false, Verdict::Nacked),
                'r' => batch.on_return(now, 312, Some(format!("0/16B3748/{at}").as_bytes())),
                _ => batch.on_return(now, 312, None),
            }
        }
        let result = batch.result(WindowEnd::Stalled);
        let letter = |verdict: &Verdict| match verdict {
            Verdict::Confirmed => 'c',
            Verdict::Nacked => 'n',
            Verdict::Returned { .. } => 'r',
            Verdict::Unanswered => 'u',
        };
        let mut letters: String = result.verdicts.iter().map(letter).collect();
        letters.push(match result.end {
            WindowEnd::Complete => '.',
            WindowEnd::Stalled => '-',
            _ => '!',
        });
        assert_eq!(letters, expected, "{replies:?}");
    }

    #[test]
    fn each_message_gets_its_own_result() {
        check(3, &[('a', 0), ('n', 1)], "cnu-");
        check(3, &[('a', 2)], "uuc-");
        check(3, &[('a', 1), ('A', 2)], "ccc.");
        check(3, &[('A', 1), ('A', 1), ('a', 0)], "ccu-");
        check(3, &[('a', 3), ('A', 90)], "uuu-");
    }

    #[test]
    fn returned_messages_do_not_count_as_confirmed() {
        check(3, &[('r', 1), ('A', 2)], "crc.");
        check(3, &[('r', 2), ('r', 0), ('A', 2)], "rcr.");
        check(3, &[('r', 1)], "uru-");
        check(1, &[('?', 0), ('a', 0)], "r.");
        check(3, &[('a', 0), ('?', 0), ('A', 2)], "uuu-");
    }

    #[test]
    fn a_later_confirm_changes_no_result() {
        check(3, &[('n', 1), ('A', 2)], "cnc.");
        check(3, &[('a', 0), ('a', 0), ('a', 0)], "cuu-");
        check(3, &[('n', 0), ('?', 0), ('A', 2)], "nuu-");
        check(3, &[('r', 7), ('A', 2)], "uuu-");
    }

    #[test]
    fn only_the_windows_own_tags_count() {
        let mut batch = UnconfirmedBatch::new(window(1, 1, 3), 10, Duration::ZERO);
        assert_eq!(batch.next_tag(), 13);
        batch.on_confirm(Duration::ZERO, 9, true, Verdict::Confirmed);
        batch.on_confirm(Duration::ZERO, 11, true, Verdict::Nacked);
        assert!(!batch.is_complete() && !batch.all_nacked());
        batch.on_confirm(Duration::ZERO, 12, false, Verdict::Nacked);
        assert!(batch.is_complete() && batch.all_nacked());
    }

    #[test]
    fn an_unidentified_return_ends_the_window_like_a_closed_channel() {
        let mut batch = UnconfirmedBatch::new(window(1, 1, 2), 1, Duration::ZERO);
        batch.on_return(Duration::ZERO, 312, None);
        batch.on_confirm(Duration::ZERO, 2, true, Verdict::Confirmed);
        assert!(matches!(batch.result(WindowEnd::Complete).end, WindowEnd::ChannelClosed { code: 312, .. }));
    }

    /// If a message were left out, the confirm of the next one would count for it.
    #[test]
    fn a_full_buffer_postpones_messages_and_omits_none() {
        let batch = || UnconfirmedBatch::new(window(1, 1, 3), 1, Duration::ZERO);
        let (mut whole, mut parts, mut interrupted) = (Frames::default(), Frames::default(), batch());
        assert!(batch().write(&mut whole, 1, 4096, usize::MAX));
        for (room, is_finished) in [(0, false), (1, false), (1, false), (1, true)] {
            let enough = parts.bytes.len() + room;
            assert_eq!(interrupted.write(&mut parts, 1, 4096, enough), is_finished);
        }
        assert_eq!(parts.bytes, whole.bytes);
    }

    #[test]
    fn bodies_are_split_at_the_frame_size() {
        let (mut batch, mut out) =
            (UnconfirmedBatch::new(window(1, 1, 1), 1, Duration::ZERO), Frames::default());
        assert!(batch.write(&mut out, 1, OVERHEAD + 4, usize::MAX));
        let (mut rest, mut bodies) = (&out.bytes[..], Vec::new());
        while let [kind, _, _, a, b, c, d, ..] = *rest {
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            bodies.extend((kind == FRAME_BODY).then_some(length));
            rest = &rest[OVERHEAD + length..];
        }
        assert_eq!(bodies, [4, 4, 2]);
    }
}

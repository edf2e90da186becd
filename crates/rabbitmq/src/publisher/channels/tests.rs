//! Checks extra lanes, successors, and that every window gets one final result for any server frames.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;
use crate::publisher::unconfirmed::tests::window;

const LANES: usize = 2;

#[derive(Clone, Debug)]
enum Step {
    /// Publishes this many messages, optionally as the successor of the previous window.
    Publish(u32, bool),
    Receive(u16, Reply),
    Sleep(u64),
}

#[derive(Clone, Debug)]
enum Reply {
    ConfirmSelectOk,
    Ack(u64, bool),
    Nack(u64, bool),
    /// Returns the message with this index.
    Return(u32),
    ReturnWithoutPosition,
    Close,
    CloseOk,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let reply = prop_oneof![
        3 => Just(Reply::ConfirmSelectOk),
        6 => (0..12u64, any::<bool>()).prop_map(|(tag, multiple)| Reply::Ack(tag, multiple)),
        2 => (0..12u64, any::<bool>()).prop_map(|(tag, multiple)| Reply::Nack(tag, multiple)),
        2 => (0..12u32).prop_map(Reply::Return),
        1 => Just(Reply::ReturnWithoutPosition),
        1 => Just(Reply::Close),
        1 => Just(Reply::CloseOk),
    ];
    let step = prop_oneof![
        3 => (1..4u32, any::<bool>()).prop_map(|(messages, follows)| Step::Publish(messages, follows)),
        9 => (0..6u16, reply).prop_map(|(channel, reply)| Step::Receive(channel, reply)),
        2 => (0..2000u64).prop_map(Step::Sleep),
    ];
    prop::collection::vec(step, 0..120)
}

#[test]
fn there_are_no_more_lanes_than_channels() {
    let (mut lanes, mut out) = (Channels::new(8, 3, 4096, Duration::from_secs(5)), Frames::default());
    assert_eq!(lanes.check_timeouts(Duration::ZERO, &mut out), None);
    for channel in 1..=3 {
        lanes.on_frame(Duration::ZERO, channel, ServerFrame::ConfirmSelectOk, &mut out);
    }
    assert!(lanes.are_open(), "three channels are enough");
}

/// Two open lanes, of which channel 2 is used first.
struct Fixture(Channels, Frames);

impl Fixture {
    fn new(channel_max: u16, extra: usize) -> Self {
        let lanes = Channels::new(LANES, channel_max, 4096, Duration::from_secs(5)).with_extra_lanes(extra);
        let mut fixture = Self(lanes, Frames::default());
        fixture.tick(0);
        fixture.receive(1, ServerFrame::ConfirmSelectOk);
        fixture.receive(2, ServerFrame::ConfirmSelectOk);
        fixture
    }

    /// Windows 1 and 2 are in flight on channel 2.
    fn with_successor() -> Self {
        let mut fixture = Self::new(100, 0);
        fixture.publish(1, None);
        fixture.publish(2, Some(1));
        fixture
    }

    fn publish(&mut self, id: u64, predecessor: Option<u64>) {
        self.0.publish(Window { predecessor: predecessor.map(WindowId), ..window(id, id, 2) });
        self.0.write(Duration::ZERO, &mut self.1);
    }

    fn receive(&mut self, channel: u16, frame: ServerFrame<'_>) {
        self.0.on_frame(Duration::ZERO, channel, frame, &mut self.1);
        self.0.write(Duration::ZERO, &mut self.1);
    }

    fn tick(&mut self, seconds: u64) {
        assert_eq!(self.0.check_timeouts(Duration::from_secs(seconds), &mut self.1), None);
    }

    fn verdicts(&mut self) -> Vec<(u64, Vec<Verdict>)> {
        self.0.results.drain(..).map(|result| (result.window.0, result.verdicts)).collect()
    }
}

#[test]
fn timeouts_begin_when_a_slow_upload_has_ended() {
    let mut fixture = Fixture::new(100, 1);
    // The third window requests a channel, behind the messages of the others.
    (1..=3).for_each(|id| fixture.publish(id, None));
    for second in 1..=20 {
        fixture.0.on_write(Duration::from_secs(second), second);
        fixture.tick(second);
    }
    assert_eq!(fixture.verdicts(), []);
    let (end, late) = (fixture.1.end(), Duration::from_secs(27));
    fixture.0.on_write(Duration::from_secs(21), end);
    fixture.0.on_write(late, end + 1000);
    assert!(fixture.0.check_timeouts(late, &mut fixture.1).is_some(), "later bytes do not count");
    let ends: Vec<_> = fixture.0.results.drain(..).map(|result| result.end).collect();
    assert_eq!(ends, [WindowEnd::Overdue, WindowEnd::Overdue]);
}

#[test]
fn later_requests_do_not_extend_the_wait_for_a_mute_broker() {
    for extra_lanes in [0, 24] {
        let Fixture(mut channels, mut out) = Fixture::new(100, extra_lanes);
        let gave_up_at = (0..60).find(|&second| {
            let now = Duration::from_secs(second);
            channels.publish(window(second, second, 1));
            channels.write(now, &mut out);
            let outage = channels.check_timeouts(now, &mut out);
            out.heartbeat();
            channels.on_write(now, out.end());
            outage.is_some()
        });
        // The first window stalls after 1 s. The request for its lane's next channel then has 5 s.
        assert_eq!(gave_up_at, Some(7), "with {extra_lanes} extra lanes");
    }
}

#[test]
fn an_upload_that_stops_times_out() {
    let mut fixture = Fixture::new(100, 0);
    fixture.publish(1, None);
    fixture.0.on_write(Duration::from_secs(1), 1);
    fixture.tick(7);
    assert_eq!(fixture.0.next_result().map(|result| result.end), Some(WindowEnd::Overdue));
}

#[test]
fn extra_lanes_open_on_demand_within_both_limits() {
    for (channel_max, extra, expected) in [(100, 0, 2), (100, 2, 4), (100, 24, 6), (9, 24, 3), (2, 24, 2)] {
        let mut fixture = Fixture::new(channel_max, extra);
        (1..=6).for_each(|id| fixture.publish(id, None));
        (3..=6).for_each(|channel| fixture.receive(channel, ServerFrame::ConfirmSelectOk));
        assert_eq!((fixture.0.by_number.len(), fixture.0.waiting.len()), (expected, 6 - expected));
    }
}

#[test]
fn confirms_and_returns_find_their_window_on_a_shared_channel() {
    use Verdict::{Confirmed, Nacked, Returned};
    let mut fixture = Fixture::with_successor();
    fixture.receive(2, ServerFrame::Returned { code: 312 });
    fixture.receive(2, ServerFrame::Properties { position: Some(b"0/2/0") });
    fixture.receive(2, ServerFrame::Ack { tag: 3, multiple: true });
    assert_eq!(fixture.verdicts(), [(1, vec![Confirmed; 2])]);
    fixture.receive(2, ServerFrame::Nack { tag: 4, multiple: false });
    assert_eq!(fixture.verdicts(), [(2, vec![Returned { code: 312 }, Nacked])]);
    // The predecessor has finished and its channel is taken, so the successor uses the other one.
    fixture.publish(3, None);
    fixture.publish(4, Some(2));
    fixture.receive(1, ServerFrame::Ack { tag: 2, multiple: true });
    assert_eq!(fixture.verdicts(), [(4, vec![Confirmed; 2])]);
}

#[test]
fn an_unidentified_return_leaves_all_windows_of_the_channel_undelivered() {
    let mut fixture = Fixture::with_successor();
    fixture.receive(2, ServerFrame::Returned { code: 312 });
    fixture.receive(2, ServerFrame::Properties { position: None });
    fixture.receive(2, ServerFrame::Ack { tag: 4, multiple: true });
    assert_eq!(fixture.verdicts(), [1, 2].map(|id| (id, vec![Verdict::Unanswered; 2])));
}

#[test]
fn successors_are_not_sent_after_their_channel_has_failed() {
    let closed = WindowEnd::ChannelClosed { code: 406, text: String::new() };
    for end in [WindowEnd::Stalled, WindowEnd::Overdue, closed] {
        let mut fixture = Fixture::with_successor();
        match end.clone() {
            WindowEnd::ChannelClosed { code, text } => {
                fixture.receive(2, ServerFrame::ChannelClosed { code, text });
            }
            WindowEnd::Stalled => fixture.tick(1),
            _ => fixture.tick(6),
        }
        fixture.1.bytes.clear();
        fixture.publish(3, Some(2));
        fixture.publish(4, Some(3));
        assert!(fixture.1.bytes.is_empty(), "{end:?}");
        let ends: Vec<_> = fixture.0.results.drain(..).map(|result| result.end).collect();
        assert_eq!(ends, [end.clone(), end, WindowEnd::Disconnected, WindowEnd::Disconnected]);
    }
}

proptest! {
    #[test]
    fn every_window_has_one_final_result(steps in steps()) {
        let confirm_timeout = Duration::from_secs(5);
        let (mut lanes, mut out) = (Channels::new(LANES, 5, 4096, confirm_timeout), Frames::default());
        let (mut now, mut published) = (Duration::ZERO, 0);
        let mut results: HashMap<WindowId, Vec<WindowEnd>> = HashMap::new();
        let mut collect = |lanes: &mut Channels| {
            while let Some(result) = lanes.next_result() {
                results.entry(result.window).or_default().push(result.end);
            }
        };
        for step in steps {
            match step {
                Step::Publish(messages, follows) => {
                    let predecessor = u64::checked_sub(published, 1).filter(|_| follows).map(WindowId);
                    lanes.publish(Window { predecessor, ..window(published, published + 1, messages) });
                    published += 1;
                }
                Step::Sleep(ms) => now += Duration::from_millis(ms),
                Step::Receive(channel, reply) => {
                    let text = |at| format!("0/{published:X}/{at}");
                    let mut receive = |frame: ServerFrame<'_>| lanes.on_frame(now, channel, frame, &mut out);
                    match reply {
                        Reply::ConfirmSelectOk => receive(ServerFrame::ConfirmSelectOk),
                        Reply::Ack(tag, multiple) => receive(ServerFrame::Ack { tag, multiple }),
                        Reply::Nack(tag, multiple) => receive(ServerFrame::Nack { tag, multiple }),
                        Reply::Return(at) => {
                            receive(ServerFrame::Returned { code: 312 });
                            receive(ServerFrame::Properties { position: Some(text(at).as_bytes()) });
                        }
                        Reply::ReturnWithoutPosition => {
                            receive(ServerFrame::Returned { code: 312 });
                            receive(ServerFrame::Properties { position: None });
                        }
                        Reply::Close => receive(ServerFrame::ChannelClosed { code: 404, text: "gone".to_owned() }),
                        Reply::CloseOk => receive(ServerFrame::ChannelCloseOk),
                    }
                }
            }
            if lanes.check_timeouts(now, &mut out).is_some() {
                break;
            }
            lanes.write(now, &mut out);
            out.bytes.clear();
            prop_assert!(lanes.by_number.len() <= 5);
            let in_flight = lanes.by_number.values_mut().filter_map(Channel::pipeline);
            let detached = in_flight.filter(|pipeline| pipeline.detached);
            prop_assert!(detached.count() <= LANES);
            collect(&mut lanes);
        }
        let waiting = lanes.waiting.len() as u64;
        lanes.end(&WindowEnd::Disconnected);
        collect(&mut lanes);
        for id in 0..published - waiting {
            let ends = results.remove(&WindowId(id)).unwrap_or_default();
            let (last, before) = ends.split_last().expect("each window that was out is answered");
            prop_assert!(*last != WindowEnd::Stalled && before.len() <= 1, "{ends:?}");
            prop_assert!(before.iter().all(|end| *end == WindowEnd::Stalled), "{ends:?}");
        }
        prop_assert!(results.is_empty(), "{results:?}");
    }
}

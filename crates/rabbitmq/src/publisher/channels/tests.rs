//! Checks that every window gets exactly one final result for any sequence of server frames.

use std::collections::HashMap;

use postrider_relay::WindowId;
use proptest::prelude::*;

use super::*;
use crate::publisher::unconfirmed::tests::window;

const LANES: usize = 2;

#[derive(Clone, Debug)]
enum Step {
    Publish(u32),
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
        3 => (1..4u32).prop_map(Step::Publish),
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

proptest! {
    #[test]
    fn every_window_has_one_final_result(steps in steps()) {
        let confirm_timeout = Duration::from_secs(5);
        let (mut lanes, mut out) = (Channels::new(LANES, 5, 4096, confirm_timeout), Frames::default());
        let (mut now, mut published) = (Duration::ZERO, 0);
        let mut answers: HashMap<WindowId, Vec<WindowEnd>> = HashMap::new();
        let mut collect = |lanes: &mut Channels| {
            while let Some(answer) = lanes.answer() {
                answers.entry(answer.window).or_default().push(answer.end);
            }
        };
        for step in steps {
            match step {
                Step::Publish(messages) => {
                    lanes.publish(window(published, published + 1, messages));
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
            let detached = lanes.by_number.values_mut().filter_map(Channel::batch).filter(|batch| batch.detached);
            prop_assert!(detached.count() <= LANES);
            collect(&mut lanes);
        }
        let waiting = lanes.waiting.len() as u64;
        lanes.end(&WindowEnd::Disconnected);
        collect(&mut lanes);
        for id in 0..published - waiting {
            let ends = answers.remove(&WindowId(id)).unwrap_or_default();
            let (last, before) = ends.split_last().expect("each window that was out is answered");
            prop_assert!(*last != WindowEnd::Stalled && before.len() <= 1, "{ends:?}");
            prop_assert!(before.iter().all(|end| *end == WindowEnd::Stalled), "{ends:?}");
        }
        prop_assert!(answers.is_empty(), "{answers:?}");
    }
}

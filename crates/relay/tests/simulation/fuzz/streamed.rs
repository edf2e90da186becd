//! Rewrites a recording as protocol 2, and runs it through the assembler with and without mutations.

use std::collections::BTreeSet;

use postrider_relay::{AssembleError, Assembler, Question};

use super::corpus::Corpus;
use super::mutation::{Step, mutate_stream};
use super::{harness, wire};

const COMMITTED: [u8; 4] = [255, 0, 0, 1];
const ROLLED_BACK: [u8; 4] = [255, 0, 0, 2];

/// The outcomes that the ordinary test must reach.
pub(crate) const OUTCOMES: [&str; 4] =
    ["streamed: assembled", "streamed: not held", "streamed: unexpected", "streamed: malformed"];

/// Runs one input and returns its outcome.
pub(crate) fn run(corpus: &Corpus, random: &mut fastrand::Rng) -> &'static str {
    let recording = random.choice(&corpus.recordings).expect("there are recordings");
    let tables: Vec<u32> =
        recording.iter().filter_map(|message| Some(wire::described(message)?.id)).collect();
    let (mut messages, mut output) = (stream(recording, random), Vec::new());
    assemble(Assembler::new(tables.clone(), 1 << 20), &messages, &mut output).expect("the stream is valid");
    assert!(essentials(&output).eq(essentials(recording)), "the assembler has changed the transactions");

    for _ in 0..random.usize(1..4) {
        mutate_stream(&mut messages, corpus, random);
    }
    output.clear();
    let result = assemble(Assembler::new(tables, 1 << random.u32(10..20)), &messages, &mut output);
    harness::run(corpus, &output.into_iter().map(Step::Message).collect::<Vec<_>>());
    let [assembled, not_held, unexpected, malformed] = OUTCOMES;
    match result {
        Ok(()) => assembled,
        Err(AssembleError::NotHeld(_) | AssembleError::Overflow) => not_held,
        Err(AssembleError::Unexpected(_) | AssembleError::OtherTable(_)) => unexpected,
        Err(AssembleError::Malformed(_)) => malformed,
    }
}

/// The messages that the assembler must return unchanged.
fn essentials(messages: &[Vec<u8>]) -> impl Iterator<Item = &Vec<u8>> {
    messages.iter().filter(|message| b"BCIMT".contains(&message[0]))
}

fn assemble(
    mut assembler: Assembler,
    messages: &[Vec<u8>],
    output: &mut Vec<Vec<u8>>,
) -> Result<(), AssembleError> {
    for message in messages {
        match assembler.on_message(message.clone().into())? {
            Some(Question::RolledBack(committed)) => {
                assembler.release(committed, &BTreeSet::from([u32::from_be_bytes(ROLLED_BACK)]));
            }
            Some(Question::Abandoned) => assembler.make_room(&BTreeSet::new())?,
            Some(Question::DefinitionsChanged(_)) | None => {}
        }
        output.extend(std::iter::from_fn(|| assembler.next_message()).map(Vec::from));
    }
    Ok(())
}

/// Streams half of the transactions, and adds copies of their messages that are rolled back.
fn stream(recording: &[Vec<u8>], random: &mut fastrand::Rng) -> Vec<Vec<u8>> {
    let (mut messages, mut streamed) = (Vec::new(), None);
    for message in recording {
        let (kind, body) = message.split_at(1);
        match (kind, streamed) {
            (b"B", _) if random.bool() => {
                streamed = Some(&body[16..]);
                messages.push([b"S", &body[16..], &[1]].concat());
            }
            (b"C", Some(xid)) => {
                messages.extend([b"E".to_vec(), [b"c", xid, body].concat()]);
                streamed = None;
            }
            (b"O", _) | (_, None) => messages.push(message.clone()),
            (_, Some(xid)) => {
                messages.push([kind, if random.bool() { xid } else { &COMMITTED }, body].concat());
                if random.u32(..4) == 0 {
                    messages.extend([[kind, &ROLLED_BACK, body].concat(), b"E".to_vec()]);
                    messages.extend(random.bool().then(|| [b"A", xid, &ROLLED_BACK].concat()));
                    messages.push([b"S", xid, &[0]].concat());
                }
            }
        }
    }
    messages
}

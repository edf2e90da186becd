//! A stream is written as words. `S1` begins the first block of transaction 1, `s1` a later one, and `E` ends either.
//! `A12` aborts its subtransaction 2, and `c1` commits it. `R1a` describes the outbox with the column `a`, and `I1x` inserts
//! the value `x`. The words with `r` and `i` do the same for another table. Outside a block, a dot replaces the id.

use super::*;

fn encode(word: &str) -> Bytes {
    let (kind, rest) = word.as_bytes().split_first().unwrap();
    let id = |at: usize| {
        rest.get(at).filter(|it| it.is_ascii_digit()).map_or(vec![], |it| vec![0, 0, 0, it - b'0'])
    };
    let (xid, text) = (&id(0)[..], rest.get(1..).unwrap_or_default());
    let oid: &[u8] = if kind.is_ascii_uppercase() { b"\0\0\0\x07" } else { b"\0\0\0\x08" };
    Bytes::from(match kind {
        b'S' | b's' => [b"S", xid, &[u8::from(*kind == b'S')]].concat(),
        b'A' => [b"A", xid, &id(1)].concat(),
        b'B' => [b"B", &[1; 8][..], &[3; 8], xid].concat(),
        b'c' | b'C' => [&[*kind], xid, &[0], &[1; 8], &[2; 8], &[3; 8]].concat(),
        b'R' | b'r' => [b"R", xid, oid, b"s\0t\0d\0\x01\0", text, &[0; 9]].concat(),
        b'i' if text.is_empty() => [b"I", xid, oid, b"N\0\0"].concat(),
        b'I' | b'i' => [b"I", xid, oid, b"N\0\x01t\0\0\0\x01", text].concat(),
        _ => vec![*kind],
    })
}

fn assembler() -> Assembler {
    Assembler::new(EventTables { oids: vec![7], names: Vec::new() }, 2000)
}

/// Assembles a stream in which the subtransaction 9 was rolled back.
fn assemble(stream: &str) -> Result<Vec<Bytes>, AssembleError> {
    let (mut assembler, mut output) = (assembler(), Vec::new());
    for word in stream.split_whitespace() {
        if let Some(Question::RolledBack(committed)) = assembler.on_message(encode(word))? {
            let rolled_back = &committed.subtransactions() & &BTreeSet::from([9]);
            assembler.release(committed, &rolled_back);
        }
        output.extend(std::iter::from_fn(|| assembler.next_message()));
    }
    Ok(output)
}

#[track_caller]
fn check(stream: &str, expected: &str) {
    assert_eq!(assemble(stream), Ok(expected.split_whitespace().map(encode).collect()));
}

#[test]
fn transactions_are_returned_at_their_commit() {
    check("S1 O R1a I1x E", "");
    check("S1 E s1 E c1", "B1 C");
    check("S1 R1a I1x E S2 R2a I2y E c2 B3 I.z C s1 I1w E c1", "B2 R.a I.y C B3 I.z C B1 I.x I.w C");
    check("A55 A56 S1 R1a I1x E A11", "");
}

#[test]
fn only_the_servers_answer_removes_a_subtransaction() {
    check("S1 R9a I9x I2y E c1", "B1 R.a I.y C");
    check("S1 R2a I2x E A12 c1", "B1 R.a I.x C");
}

#[test]
fn each_row_is_described_by_the_relation_message_that_arrived_before_it() {
    check("S1 R1a I1x E B2 R.b I.y C c1 B3 I.z C", "B2 R.b I.y C B1 R.a I.x C B3 R.b I.z C");
    check("S1 R9a I9x E c1 B2 I.y C", "B1 C B2 R.a I.y C");
}

#[test]
fn the_largest_transaction_is_dropped_and_fails_only_at_its_commit() {
    let stream = format!("S1 R1a {} E S2 R2a I2y I2y I2y E s1 I1x E c2", "I1x ".repeat(8));
    check(&format!("{stream} A11"), "B2 R.a I.y I.y I.y C");
    assert_eq!(assemble(&format!("{stream} c1")), Err(AssembleError::NotHeld(1)));
}

#[test]
fn finished_transactions_free_their_memory() {
    let stream = "S1 I1x I1x E A11 S2 I2y E c2 ".repeat(50);
    check(&stream, &"B2 I.y C ".repeat(50));
}

#[test]
fn rows_of_other_tables_are_counted_without_taking_memory() {
    let stream = format!("S1 r1a {} R1a I1x i1y E c1", "i1y i9y ".repeat(500));
    check(&stream, &format!("B1 r.a {} R.a I.x i. C", "i. ".repeat(500)));
}

#[test]
fn every_block_after_a_rollback_asks_whether_tables_were_altered() {
    let mut assembler = assembler();
    let asked: Vec<_> = "S1 E s1 E A19 S2 E s1 E s1"
        .split(' ')
        .enumerate()
        .filter_map(|(at, word)| match assembler.on_message(encode(word)).unwrap()? {
            Question::TablesAltered { is_first, .. } => Some((at, is_first)),
            Question::RolledBack(_) => None,
        })
        .collect();
    assert_eq!(asked, [(7, true), (9, false)]);
}

#[test]
fn an_inconsistent_stream_is_an_error() {
    assert_eq!(assemble("s1 I1x E c1"), Err(AssembleError::NotHeld(1)));
    for (stream, kind) in [("E", 'E'), ("S1 S2", 'S'), ("S1 E S1", 'S'), ("S1 c1", 'c'), ("S1 B2", 'B')] {
        assert_eq!(assemble(stream), Err(AssembleError::Unexpected(kind)), "{stream}");
    }
}

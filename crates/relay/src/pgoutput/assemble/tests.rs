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
        b'U' | b'D' | b'T' | b'M' | b'Y' => [&[*kind], xid, oid, text].concat(),
        b'I' | b'i' => [b"I", xid, oid, b"N\0\x01t\0\0\0\x01", text].concat(),
        _ => vec![*kind],
    })
}

fn assembler() -> Assembler {
    Assembler::new(vec![7], 2000)
}

/// Assembles a stream in which the transaction or subtransaction 9 was rolled back.
fn assemble(stream: &str) -> Result<Vec<Bytes>, AssembleError> {
    let (mut assembler, mut output) = (assembler(), Vec::new());
    for word in stream.split_whitespace() {
        match assembler.on_message(encode(word))? {
            Some(Question::RolledBack(committed)) => {
                let rolled_back = &committed.subtransactions() & &BTreeSet::from([9]);
                assembler.release(committed, &rolled_back);
            }
            Some(Question::Abandoned) => {
                let rolled_back = assembler.open_transactions().into_iter().filter(|xid| *xid == 9).collect();
                assembler.make_room(&rolled_back)?;
            }
            Some(Question::DefinitionsChanged(_)) | None => {}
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
fn an_overflow_is_reported_before_the_commit() {
    let first = format!("S1 R1a {} E", "I1x ".repeat(8));
    check(&first, "");
    assert_eq!(assemble(&format!("{first} S2 {}", "I2y ".repeat(8))), Err(AssembleError::Overflow));
}

#[test]
fn a_transaction_that_has_ended_without_an_abort_message_makes_room() {
    let stream = format!("S9 {} E S2 {} E s9 I9x E c2", "I9x ".repeat(8), "I2y ".repeat(8));
    check(&stream, &format!("B2 {} C", "I.y ".repeat(8)));
    assert_eq!(assemble(&format!("{stream} c9")), Err(AssembleError::NotHeld(9)));
}

#[test]
fn finished_transactions_free_their_memory() {
    let stream = "S1 I1x I1x E A11 S2 I2y E c2 ".repeat(50);
    check(&stream, &"B2 I.y C ".repeat(50));
}

#[test]
fn another_table_is_refused_only_in_a_block() {
    check("B1 r.a i.x C", "B1 r.a i.x C");
    assert_eq!(assemble("S1 r1a"), Err(AssembleError::OtherTable(8)));
}

#[test]
fn other_changes_keep_their_place_and_types_do_not_wait() {
    check("S1 Y9t R1a U1u D9d D1d T1t M1m I1x E c1", "Y.t B1 U.u D.d T.t M.m R.a I.x C");
}

#[test]
fn every_block_asks_whether_definitions_have_changed() {
    let mut assembler = assembler();
    for (word, expected) in [("S1", 1), ("S2", 2), ("s1", 1)] {
        let question = assembler.on_message(encode(word)).unwrap();
        assert!(matches!(question, Some(Question::DefinitionsChanged(xid)) if xid == expected), "{word}");
        assert!(assembler.is_in_block());
        assembler.on_message(encode("E")).unwrap();
        assert!(!assembler.is_in_block());
    }
    assert_eq!(assembler.open_transactions(), [1, 2]);
}

#[test]
fn a_commit_asks_about_exactly_its_own_subtransactions() {
    let mut assembler = assembler();
    let words = "S2 I2x I3x I4x E S5 I6x E c2".split(' ');
    let mut questions: Vec<_> =
        words.filter_map(|word| assembler.on_message(encode(word)).unwrap()).collect();
    let Some(Question::RolledBack(committed)) = questions.pop() else {
        panic!("the commit has asked nothing")
    };
    assert_eq!((committed.xid(), committed.subtransactions()), (2, BTreeSet::from([3, 4])));
    assert_eq!(assembler.next_message(), None, "nothing is returned before the answer");
}

#[test]
fn an_inconsistent_stream_is_an_error() {
    assert_eq!(assemble("s1 I1x E c1"), Err(AssembleError::NotHeld(1)));
    for (stream, kind) in [("E", 'E'), ("S1 S2", 'S'), ("S1 E S1", 'S'), ("S1 c1", 'c'), ("S1 B2", 'B')] {
        assert_eq!(assemble(stream), Err(AssembleError::Unexpected(kind)), "{stream}");
    }
}

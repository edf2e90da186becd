//! Messages are read back from the quarantine table exactly as they were stored.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use postrider_relay::quarantine::{NewRow, StoredMessage};
use postrider_relay::{HeaderValue, Position, Reason};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::{Fixture, released};

/// Any text that Postgres can hold.
fn text() -> impl Strategy<Value = Box<str>> {
    "[^\\x00]{0,20}".prop_map(Into::into)
}

fn headers() -> impl Strategy<Value = Vec<(std::sync::Arc<str>, HeaderValue)>> {
    let value = prop_oneof![
        // Headers are stored as JSON, which can represent NUL.
        "\\PC{0,20}|\\x00[\\x00-\\x7f]{0,5}".prop_map(|text| HeaderValue::Text(text.into())),
        any::<bool>().prop_map(HeaderValue::Bool),
        any::<i64>().prop_map(HeaderValue::Long),
    ];
    let version = option::of(any::<i32>().prop_map(HeaderValue::Int));
    (version, proptest::collection::btree_map("[^\\x00]{0,10}", value, 0..6)).prop_map(|(version, others)| {
        let version = version.map(|value| ("event_version".into(), value));
        let others = others.into_iter().filter(|(name, _)| name != "event_version");
        // Reversed, to show that the order is preserved.
        others.rev().map(|(name, value)| (name.into(), value)).chain(version).collect()
    })
}

fn with_extra_routes() -> impl Strategy<Value = StoredMessage> {
    (message(), vec(message(), 0..3)).prop_map(|(first, mut further)| {
        // The outbox row is stored only for the first message.
        for message in &mut further {
            message.row = None;
        }
        StoredMessage { further, ..first }
    })
}

fn message() -> impl Strategy<Value = StoredMessage> {
    let texts = vec(option::of(text()), 6);
    let body = option::of(vec(any::<u8>(), 0..400).prop_map(Bytes::from));
    let row = option::of(text().prop_map(|text| serde_json::json!({ "a": text }).to_string().into()));
    let timestamp_s = option::of(0..=i64::MAX.unsigned_abs());
    (texts, timestamp_s, headers(), body, row).prop_map(|(mut texts, timestamp_s, headers, body, row)| {
        let mut text = || texts.pop().flatten();
        StoredMessage {
            exchange: text().map(|text| text.as_ref().into()),
            routing_key: text(),
            message_id: text(),
            event_type: text(),
            correlation_id: text(),
            content_type: text().map(|text| text.as_ref().into()),
            timestamp_s,
            headers,
            bad_headers: Vec::new(),
            body,
            row,
            oversized: None,
            further: Vec::new(),
        }
    })
}

/// Stores the messages as released rows, reads them back, and compares.
async fn assert_round_trip(fixture: &mut Fixture, messages: Vec<(StoredMessage, i64)>) -> Result<()> {
    let parked: Vec<NewRow> = (1..)
        .zip(messages)
        .map(|(n, (message, committed_us))| NewRow {
            message,
            committed_us,
            position: Position { index: u32::MAX - n, ..fixture.at(n.into()) },
            ..released(fixture.row(0, "a"))
        })
        .collect();
    assert_eq!(fixture.store(parked.clone()).await?, u64::try_from(parked.len())?);
    let (rows, more) = fixture.page(&[], &[], parked.len(), usize::MAX).await?;
    assert!(!more);
    assert_eq!(rows.len(), parked.len());
    for (row, parking) in rows.iter().zip(&parked) {
        assert_eq!(row.failure, None);
        assert_eq!(row.message, parking.message);
        assert_eq!((row.position, row.committed_us), (parking.position, parking.committed_us));
    }
    fixture.env.execute("truncate postrider.quarantine").await
}

#[tokio::test(flavor = "multi_thread")]
async fn arbitrary_messages_round_trip() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_messages").await?;
    let mut runner = TestRunner::deterministic();
    let times = -60_000_000_000_000_000_i64..200_000_000_000_000_000;
    let strategy = (with_extra_routes(), times);
    let messages = (0..500)
        .map(|_| strategy.new_tree(&mut runner).map(|tree| tree.current()))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|e| anyhow::anyhow!("{e}"))?;
    assert_round_trip(&mut fixture, messages).await?;

    let body = |bytes: Option<&'static [u8]>| StoredMessage {
        body: bytes.map(Bytes::from_static),
        ..StoredMessage::default()
    };
    let large = StoredMessage {
        body: Some((0..1 << 20).map(|n: u32| n.to_le_bytes()[0]).collect()),
        ..StoredMessage::default()
    };
    let messages = vec![
        StoredMessage::default(),
        body(None),
        body(Some(b"")),
        body(Some(b"\0\xff")),
        large.clone(),
        large,
        StoredMessage {
            exchange: Some("".into()),
            routing_key: Some("schlüssel.😀".into()),
            ..StoredMessage::default()
        },
        StoredMessage {
            headers: vec![("a\u{1F600}\"\\".into(), HeaderValue::Text("\0\u{1}\u{7f}\u{2028}ü".into()))],
            ..StoredMessage::default()
        },
        StoredMessage {
            headers: vec![
                ("event_version".into(), HeaderValue::Int(i32::MIN)),
                ("x".into(), HeaderValue::Long(1)),
            ],
            ..StoredMessage::default()
        },
        StoredMessage { row: Some("{\"id\": null, \"b\":  \"x\"}".into()), ..StoredMessage::default() },
    ];
    let messages = messages.into_iter().zip([
        0,
        1,
        -1,
        999_999,
        1_000_000,
        i64::from(i32::MAX),
        946_684_799_999_999,
        946_684_800_000_000,
        946_684_800_000_001,
        1_700_000_000_123_457,
    ]);
    assert_round_trip(&mut fixture, messages.collect()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_edit_is_reported() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_edits").await?;
    fixture.store(vec![released(fixture.row(1, "a"))]).await?;
    for (edit, expected) in [
        ("headers = '{\"a\": {\"secret\": 1}}'", Some("the header \"a\" is nested")),
        ("headers = '{\"a\": null}'", Some("the header \"a\" is null")),
        ("headers = '{\"a\": 1.5}'", Some("the header \"a\" is not a 64-bit integer")),
        (
            "headers = '{\"event_version\": 3000000000}'",
            Some("the header \"event_version\" is not a 32-bit integer"),
        ),
        ("headers = '[]'", Some("headers is not a JSON object")),
        ("headers = '{}', timestamp_s = -1", Some("timestamp_s is negative")),
        ("headers = '{\"b\": 1, \"a\": true, \"b\": \"x\"}', timestamp_s = null", None),
    ] {
        // The operator role is allowed to make these edits.
        fixture
            .env
            .execute(&format!("set role OPERATOR_ROLE; update postrider.quarantine set {edit}; reset role"))
            .await?;
        let (rows, _) = fixture.page(&[], &[], 1, 1).await?;
        let row = rows.first().context("find the row")?;
        assert_eq!(row.failure, expected.map(|text| (Reason::BadHeader, text.to_owned())), "{edit}");
        let is_empty = row.message == StoredMessage::default();
        assert_eq!(is_empty, expected.is_some(), "{edit}");
        if !is_empty {
            let two = [("b".into(), HeaderValue::Text("x".into())), ("a".into(), HeaderValue::Bool(true))];
            assert_eq!(row.message.headers, two);
        }
    }
    Ok(())
}

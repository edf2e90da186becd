//! Every kind of read is limited by the size of the whole message, and keeps each aggregate in order.

use anyhow::{Result, bail};
use postrider_relay::quarantine::task::{Task, TaskOutput};
use postrider_relay::quarantine::{NewRow, RowCause, Scope, StoredMessage, Unit};
use postrider_relay::{HeaderValue, Position};

use super::fixture::{Fixture, key, positions};

const PART: usize = 300_000;
/// Three rows with a large part fit, and four do not.
const BYTES: usize = 1 << 20;

type Kind = fn(NewRow) -> NewRow;

fn spilled(row: NewRow) -> NewRow {
    NewRow { cause: RowCause::BusyAggregate, ..row }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_body_the_headers_and_the_extra_routes_all_count_towards_the_size_of_a_read() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_read_size").await?;
    let body = StoredMessage { body: Some(vec![b'x'; PART].into()), ..StoredMessage::default() };
    let headers = vec![("large".into(), HeaderValue::Text("x".repeat(PART).into()))];
    let headers = StoredMessage { headers, ..StoredMessage::default() };
    let extra_route = StoredMessage { further: vec![headers.clone()], ..StoredMessage::default() };
    let kinds: [(Kind, Task); 3] = [
        (super::released, Task::Page { busy: Vec::new(), busy_rows: Vec::new(), rows: 100, bytes: BYTES }),
        (
            spilled,
            Task::Read {
                units: vec![(Unit::Aggregate(key("a")), Position::default())],
                rows: 100,
                bytes: BYTES,
            },
        ),
        (
            |row| NewRow { cause: RowCause::DueTime, scope: Scope::Event, due_us: Some(1), ..row },
            Task::ReadDue { after: None, rows: 100, bytes: BYTES },
        ),
    ];
    for (kind, read) in kinds {
        for (part, message) in [("body", &body), ("headers", &headers), ("extra route", &extra_route)] {
            let row = |n| kind(NewRow { message: message.clone(), ..fixture.row(n, "a") });
            fixture.store((1..=5).map(row).collect()).await?;
            let (TaskOutput::Page { rows, .. }
            | TaskOutput::Read { rows, .. }
            | TaskOutput::Due { rows, .. }) = fixture.perform(&read).await?
            else {
                bail!("{read:?} has returned no rows")
            };
            assert_eq!(positions(&rows), [1, 2, 3].map(|n| fixture.at(n)), "{part}, {read:?}");
            fixture.env.execute("truncate postrider.quarantine").await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn spilled_aggregates_are_read_in_turn_and_each_in_order() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_read_units").await?;
    let message = StoredMessage { body: Some(vec![b'x'; PART].into()), ..StoredMessage::default() };
    let rows = [(6, "a"), (5, "b"), (4, "c"), (3, "a"), (2, "b"), (1, "c")]
        .map(|(n, id)| spilled(NewRow { message: message.clone(), ..fixture.row(n, id) }));
    fixture.store(rows.into()).await?;
    let units = ["b", "a", "c"].map(|id| (Unit::Aggregate(key(id)), Position::default()));
    for (rows, bytes, expected, units_read) in [
        (100, usize::MAX, &[2, 5, 3, 6, 1, 4][..], 3),
        (1, BYTES, &[2, 3, 1], 3),
        (100, BYTES, &[2, 5, 3], 2),
        (100, 1, &[2], 1),
    ] {
        let read = Task::Read { units: units.into(), rows, bytes };
        let TaskOutput::Read { rows, units } = fixture.perform(&read).await? else { bail!("no rows") };
        let expected = expected.iter().map(|&n| fixture.at(n)).collect();
        assert_eq!((positions(&rows), units), (expected, units_read), "{read:?}");
    }
    Ok(())
}

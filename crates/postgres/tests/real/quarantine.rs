//! The SQL of each quarantine task, run as the relay's role and repeated to show that it is idempotent.

mod fixture;
mod messages;
mod prune;
mod reading;
mod sessions;

use anyhow::{Result, bail};
use postrider_postgres::{Quarantine, SlotStream};
use postrider_relay::quarantine::task::{Task, TaskOutput};
use postrider_relay::quarantine::{NewRow, ParkedAggregate, RowCause, Scope};
use postrider_relay::{Position, Reason};

use crate::support::TestEnv;
use fixture::{Fixture, at, event_scoped, failed, key, keys, positions, released, row};

#[tokio::test(flavor = "multi_thread")]
async fn storing_does_not_overwrite_existing_rows() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_store").await?;
    let rows = vec![fixture.row(1, "a"), released(fixture.row(2, "b"))];
    assert_eq!(fixture.store(rows.clone()).await?, 2);
    fixture.env.execute("update postrider.quarantine set routing_key = 'fixed'").await?;
    let more = [rows, vec![fixture.row(3, "c")]].concat();
    assert_eq!(fixture.store(more).await?, 1);
    assert_eq!(fixture.states().await?, "parked released parked");
    let edited = "select count(*) from postrider.quarantine where routing_key = 'fixed'";
    assert_eq!(fixture.env.sql.query_one(edited, &[]).await?.get::<_, i64>(0), 2);
    assert_eq!(fixture.store(Vec::new()).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn open_loads_parked_aggregates_and_unacknowledged_positions() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_open").await?;
    let (parked, undelivered, released_any, page) = fixture.open(10).await?;
    assert!(parked.is_empty() && undelivered == 0 && !released_any);
    assert!(page.positions.is_empty() && page.complete);
    // The position just before the slot is reserved for backfill rows.
    let below = row(at(fixture.start - 2), "old");
    let without_aggregate = NewRow { aggregate: None, ..fixture.row(6, "") };
    let rows = vec![
        below,
        fixture.row(0, "a"),
        released(fixture.row(1, "b")),
        released(fixture.row(2, "b")),
        fixture.row(3, "a"),
        event_scoped(fixture.row(4, "c")),
        fixture.row(5, "gone"),
        without_aggregate,
    ];
    fixture.store(rows).await?;
    // Rows of another slot are ignored.
    fixture.env
        .execute("insert into postrider.quarantine select * from postrider.quarantine on conflict do nothing; \
                  create temp table other as select * from postrider.quarantine; update other set slot = 'other'; \
                  insert into postrider.quarantine select * from other")
        .await?;
    let request = fixture.request(9, &["gone"], &[]);
    assert_eq!(fixture.discard(&request).await?, (1, keys(&["gone"])));
    let (mut parked, undelivered, released_any, page) = fixture.open(3).await?;
    parked.sort_by_key(|aggregate| aggregate.first);
    let expected =
        [("old", at(fixture.start - 2), false), ("a", fixture.at(0), false), ("b", fixture.at(1), true)]
            .map(|(id, first, releasing)| ParkedAggregate { key: key(id), first, releasing });
    assert_eq!(parked, expected);
    assert_eq!((undelivered, released_any), (7, true));
    assert_eq!(page.positions, [fixture.at(0), fixture.at(1), fixture.at(2)]);
    assert!(!page.complete);
    for (positions, complete) in [(3, false), (4, true), (5, true)] {
        let task = Task::Positions { after: fixture.at(2), positions };
        let TaskOutput::Positions(page) = fixture.perform(&task).await? else { bail!("no positions") };
        let all = [3, 4, 5, 6].map(|n| fixture.at(n));
        assert_eq!((&*page.positions, page.complete), (&all[..positions.min(4)], complete));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn release_changes_only_earlier_rows_and_only_once() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_release").await?;
    let rows = vec![
        fixture.row(1, "a"),
        fixture.row(2, "b"),
        fixture.row(3, "a"),
        event_scoped(fixture.row(4, "c")),
        event_scoped(fixture.row(5, "c")),
        fixture.row(20, "a"),
    ];
    fixture.store(rows).await?;
    // The request names an aggregate and a row of scope `event`. Rows after the request are not affected.
    let first = fixture.request(10, &["a"], &[4]);
    assert_eq!(fixture.release(&first).await?, (3, keys(&["a"])));
    assert_eq!(fixture.states().await?, "released parked released released parked parked");
    assert_eq!(fixture.release(&first).await?, (0, keys(&["a"])));
    let who = "select concat(command_id, changed_by, command_lsn - '0/0') from postrider.quarantine where state = 'released' limit 1";
    let stored: String = fixture.env.sql.query_one(who, &[]).await?.get(0);
    assert_eq!(stored, format!("7me{}", fixture.at(10).commit_lsn.0));

    // After a failed retry, only a newer request releases the row again. Naming one row releases its
    // aggregate.
    fixture.perform(&Task::PutBack(failed(fixture.at(1), Reason::Nacked, "no", 3))).await?;
    assert_eq!(fixture.states().await?, "parked parked parked released parked parked");
    assert_eq!(fixture.release(&first).await?, (0, Vec::new()));
    let second = fixture.request(11, &[], &[3]);
    assert_eq!(fixture.release(&second).await?, (2, keys(&["a"])));
    let nothing = fixture.request(12, &["nobody"], &[3, 99]);
    assert_eq!(fixture.release(&nothing).await?, (0, Vec::new()));
    let all = fixture.request(30, &["a", "b"], &[5, 20]);
    assert_eq!(fixture.release(&all).await?, (3, keys(&["a", "b"])));
    assert_eq!(fixture.states().await?, "released released released released released released");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn discard_changes_only_named_rows_and_reports_unblocked_aggregates() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_discard").await?;
    let rows = vec![
        fixture.row(1, "a"),
        fixture.row(2, "a"),
        fixture.row(3, "b"),
        released(fixture.row(4, "c")),
        released(fixture.row(5, "c")),
        event_scoped(fixture.row(6, "d")),
        fixture.row(20, "b"),
    ];
    fixture.store(rows).await?;
    let first = fixture.request(10, &["b", "c"], &[1, 5, 6]);
    assert_eq!(fixture.discard(&first).await?, (5, keys(&["c"])));
    assert_eq!(fixture.states().await?, "discarded parked discarded discarded discarded discarded parked");
    let second = fixture.request(30, &["b"], &[2]);
    assert_eq!(fixture.discard(&second).await?, (2, keys(&["a", "b"])));
    assert_eq!(fixture.discard(&second).await?, (0, keys(&["a", "b"])));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn park_changes_whole_aggregates_and_only_once() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_park").await?;
    let rows = vec![
        released(fixture.row(1, "a")),
        released(fixture.row(2, "a")),
        released(fixture.row(3, "b")),
        released(event_scoped(fixture.row(4, "c"))),
        released(event_scoped(fixture.row(5, "c"))),
        fixture.row(6, "d"),
        released(fixture.row(20, "b")),
    ];
    fixture.store(rows).await?;
    fixture.delivered(&[fixture.at(1)]).await?;
    // Naming a row parks its aggregate, unless its scope is `event`.
    let first = fixture.request(10, &["b", "d"], &[2, 4]);
    assert_eq!(fixture.park(&first).await?, (3, keys(&["a", "d"])), "b has a released row after the request");
    assert_eq!(fixture.states().await?, "delivered parked parked parked released parked released");
    // Reading the old request again does not undo a later release.
    let retry = fixture.request(30, &["a", "b"], &[]);
    assert_eq!(fixture.release(&retry).await?.0, 2);
    assert_eq!(fixture.park(&first).await?, (0, keys(&["d"])));
    assert_eq!(fixture.states().await?, "delivered released released parked released parked released");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_row_that_is_erased_while_it_fails_parks_its_followers_only_under_scope_key() -> Result<()>
{
    let mut fixture = Fixture::ready("quarantine_finish").await?;
    let rows = [(1, "a"), (2, "a"), (3, "b"), (4, "b")]
        .map(|(number, id)| NewRow { cause: RowCause::RejectingRoute, ..fixture.row(number, id) });
    fixture.quarantine.perform_task(&Task::Store(rows.into())).await?;
    let erase = "update postrider.quarantine q set state = 'discarded' where commit_lsn =
                   (select min(commit_lsn) from postrider.quarantine where aggregate_key = q.aggregate_key)";
    fixture.env.execute(erase).await?;
    let failed = [(1, Scope::Event), (3, Scope::Key)]
        .map(|(number, scope)| (failed(fixture.at(number), Reason::Unrouted, "", 1), scope));
    fixture
        .quarantine
        .perform_task(&Task::Finish { delivered: Vec::new(), failed: failed.into(), replays: Vec::new() })
        .await?;
    assert_eq!(fixture.states().await?, "discarded waiting discarded parked");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_respects_its_limits_and_skips_rows_in_flight() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_page").await?;
    let without_aggregate = NewRow { aggregate: None, ..fixture.row(5, "") };
    let rows = [
        fixture.row(1, "a"),
        fixture.row(2, "b"),
        fixture.row(3, "a"),
        event_scoped(fixture.row(4, "a")),
        without_aggregate,
    ];
    let parked = fixture.row(6, "c");
    fixture.store(rows.map(released).into_iter().chain([parked]).collect()).await?;
    fixture.env.execute("update postrider.quarantine set body = repeat('x', 10000)::bytea").await?;
    let all = [1, 2, 3, 4, 5].map(|n| fixture.at(n));
    for (busy, busy_rows, rows, bytes, expected, more) in [
        (&[][..], &[][..], 100, 1 << 20, &[1, 2, 3, 4, 5][..], false),
        (&[], &[], 5, 1 << 20, &[1, 2, 3, 4, 5], false),
        (&[], &[], 4, 1 << 20, &[1, 2, 3, 4], true),
        (&[], &[], 100, 35_000, &[1, 2, 3], true),
        (&[], &[1, 2], 100, 35_000, &[3, 4, 5], false),
        (&[], &[], 100, 1, &[1], true),
        (&["a"], &[], 100, 1 << 20, &[2, 4, 5], false),
        (&["a", "b"], &[4], 100, 1 << 20, &[5], false),
        (&["a", "b"], &[4, 5], 100, 1 << 20, &[], false),
        (&["a"], &[4], 1, 1, &[2], true),
    ] {
        let busy_at: Vec<Position> = busy_rows.iter().map(|&n| fixture.at(n)).collect();
        let (page, is_more) = fixture.page(busy, &busy_at, rows, bytes).await?;
        let expected: Vec<Position> = expected.iter().map(|&n| fixture.at(n)).collect();
        assert_eq!((positions(&page), is_more), (expected, more), "{busy:?} {busy_rows:?} {rows} {bytes}");
    }
    let (page, _) = fixture.page(&[], &[], 100, 1 << 20).await?;
    assert_eq!(positions(&page), all);
    let kinds: Vec<_> = page.iter().map(|row| (row.scope, row.aggregate)).collect();
    let (a, b) = (Some(key("a")), Some(key("b")));
    let keyed = Scope::Key;
    assert_eq!(kinds, [(keyed, a), (keyed, b), (keyed, a), (Scope::Event, a), (keyed, None)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aggregate_is_free_when_its_last_row_is_delivered() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_delivered").await?;
    let rows = vec![
        released(fixture.row(1, "a")),
        released(fixture.row(2, "a")),
        released(fixture.row(3, "b")),
        released(event_scoped(fixture.row(4, "c"))),
        fixture.row(5, "d"),
    ];
    fixture.store(rows).await?;
    let (one, both) = ([fixture.at(1)], [fixture.at(2), fixture.at(3), fixture.at(4), fixture.at(5)]);
    assert_eq!(fixture.delivered(&one).await?, (1, Vec::new()));
    // A confirm overrides the decision that has parked a row since it was read.
    assert_eq!(fixture.delivered(&both).await?, (4, keys(&["a", "b", "d"])));
    assert_eq!(fixture.delivered(&both).await?, (0, keys(&["a", "b", "d"])));
    assert_eq!(fixture.states().await?, "delivered delivered delivered delivered delivered");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_retry_parks_the_whole_aggregate() -> Result<()> {
    let mut fixture = Fixture::ready("quarantine_put_back").await?;
    let rows = vec![
        released(fixture.row(1, "a")),
        released(fixture.row(2, "a")),
        released(fixture.row(3, "b")),
        released(event_scoped(fixture.row(4, "a"))),
        released(event_scoped(fixture.row(5, "a"))),
    ];
    fixture.store(rows).await?;
    fixture.delivered(&[fixture.at(1)]).await?;
    let put_back = |position| Task::PutBack(failed(position, Reason::ChannelClosed, "a\0b", 2));
    for _ in 0..2 {
        for n in [2, 4] {
            fixture.perform(&put_back(fixture.at(n))).await?;
        }
    }
    assert_eq!(fixture.states().await?, "delivered parked released parked released");
    let details = "select string_agg(concat_ws(' ', reason, detail, attempts), ', ' order by commit_lsn) from postrider.quarantine where state = 'parked'";
    let details: String = fixture.env.sql.query_one(details, &[]).await?.get(0);
    assert_eq!(details, "channel_closed a\u{FFFD}b 14, channel_closed a\u{FFFD}b 14");
    // A delivered row does not come back.
    fixture.perform(&put_back(fixture.at(1))).await?;
    assert_eq!(fixture.states().await?, "delivered parked released parked released");
    Ok(())
}

/// Takes rows through every state. Used for other server versions.
pub(crate) async fn exercise(env: TestEnv, stream: SlotStream) -> Result<()> {
    let quarantine = Quarantine::connect(&env.server(), &env.target, Some(stream.walsender_pid())).await?;
    let start = env.inspect().await?.slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or_default().0;
    let mut fixture = Fixture { env, stream, quarantine, start };
    let rows = vec![fixture.row(1, "a"), fixture.row(2, "a"), fixture.row(3, "b"), fixture.row(4, "c")];
    assert_eq!(fixture.store(rows).await?, 4);
    let release = fixture.request(10, &["a"], &[4]);
    assert_eq!(fixture.release(&release).await?, (3, keys(&["a", "c"])));
    let discard = fixture.request(11, &["b"], &[]);
    assert_eq!(fixture.discard(&discard).await?, (1, keys(&["b"])));
    let (page, more) = fixture.page(&["c"], &[], 1, 1 << 20).await?;
    assert_eq!((positions(&page), more), (vec![fixture.at(1)], true));
    assert_eq!(fixture.delivered(&[fixture.at(1)]).await?, (1, Vec::new()));
    fixture.perform(&Task::PutBack(failed(fixture.at(2), Reason::Nacked, "", 1))).await?;
    let (parked, undelivered, released, page) = fixture.open(10).await?;
    assert_eq!((parked.len(), undelivered, released), (2, 2, true));
    assert_eq!((page.positions.len(), page.complete), (4, true));
    assert_eq!(fixture.states().await?, "delivered parked discarded released");
    fixture.env.execute("truncate postrider.quarantine").await?;
    drop(fixture.stream);
    fixture.env.slot_is_free().await
}

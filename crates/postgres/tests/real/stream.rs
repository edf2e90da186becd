//! The replication stream: frames, acknowledgements, and the ways in which a session ends.

use std::time::Duration;

use anyhow::{Context as _, Result};
use postrider_postgres::{Admin, Error, Reason, SlotStream, preflight};
use postrider_relay::Frame;
use testenv::{Postgres, PostgresOptions, Sql, eventually};

use crate::support::{LIMIT, TestEnv, expect_fatal, options, receive_commit, receives, watermark};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_arrives_as_frames() -> Result<()> {
    let env = TestEnv::ready("frames").await?;
    let (_admin, mut stream) = env.run().await?;
    env.execute(
        "begin;
         insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
           values ('t', '1', 'e', '{\"a\": 1.10}');
         select pg_logical_emit_message(true, 'x', 'y');
         insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('t', '2', 'e');
         commit",
    )
    .await?;
    let mut frames = Vec::new();
    let reading = async {
        loop {
            match stream.next().await? {
                Frame::Keepalive { .. } => {}
                // PostgreSQL 14 also sends the transactions that change no published table.
                Frame::Commit { .. } if frames.len() == 1 => frames.clear(),
                frame @ Frame::Commit { .. } => return Ok::<_, Error>(frame),
                frame => frames.push(frame),
            }
        }
    };
    let commit = tokio::time::timeout(LIMIT, reading).await??;
    let [Frame::Begin { commit_lsn, committed_us }, rest @ ..] = frames.as_slice() else {
        panic!("{frames:?}")
    };
    let letters: Vec<String> = rest
        .iter()
        .map(|frame| match frame {
            Frame::Change(bytes) => char::from(bytes[0]).to_string(),
            Frame::Message { transactional: true, .. } => "message".to_owned(),
            other => format!("{other:?}"),
        })
        .collect();
    assert_eq!(letters, ["R", "I", "message", "I"]);
    let now: i64 =
        env.sql.query_one("select (extract(epoch from now()) * 1000000)::bigint", &[]).await?.get(0);
    assert!((now - committed_us).abs() < 60_000_000, "{committed_us} is not within a minute of {now}");
    match commit {
        Frame::Commit { commit_lsn: again, end_lsn } => assert!(again == *commit_lsn && end_lsn > again),
        other => panic!("{other:?}"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_printed_the_same_whatever_the_role_prefers() -> Result<()> {
    let env = TestEnv::ready("pinned").await?;
    env.execute(
        "alter database pinned set DateStyle = 'SQL, DMY';
         alter database pinned set TimeZone = 'JST-9';
         alter database pinned set bytea_output = 'escape'",
    )
    .await?;
    let (_admin, mut stream) = env.run().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, occurred_at)
         values ('t', '1', 'e', '2026-02-03 04:05:06.789+00')",
    )
    .await?;
    receives(&mut stream, "2026-02-03 04:05:06.789+00").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_moves_the_slot_and_the_drain_is_recorded() -> Result<()> {
    let env = TestEnv::ready("reported").await?;
    let (admin, mut stream) = env.run().await?;
    let inspection = preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await?;
    assert_eq!(
        inspection.record.and_then(|record| record.watermark),
        None,
        "a running relay's position is open"
    );
    env.insert("one").await?;
    let one = receive_commit(&mut stream, "one").await?;
    stream.report(watermark(one));
    eventually("the slot to follow", LIMIT, async || {
        let slot = env.inspect().await?.slot.context("find the slot")?;
        Ok((slot.confirmed_flush_lsn == Some(one)).then_some(()))
    })
    .await?;
    env.insert("two").await?;
    let two = receive_commit(&mut stream, "two").await?;
    let position = env.close_at(stream, two).await?;
    let inspection = env.inspect().await?;
    assert_eq!(inspection.record.and_then(|record| record.watermark), Some(position));
    assert_eq!(inspection.slot.and_then(|slot| slot.active_pid), None);

    // Acknowledged transactions are not sent again.
    let (_admin, mut stream) = env.run().await?;
    env.insert("three").await?;
    let mut texts = Vec::new();
    loop {
        match tokio::time::timeout(LIMIT, stream.next()).await?? {
            Frame::Change(bytes) if bytes[0] == b'I' => {
                texts.push(String::from_utf8_lossy(&bytes).into_owned());
            }
            Frame::Commit { .. } if !texts.is_empty() => break,
            _ => {}
        }
    }
    assert!(texts.len() == 1 && texts[0].contains("three"), "{texts:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn close_succeeds_with_unread_frames() -> Result<()> {
    let env = TestEnv::ready("piled_up").await?;
    let (_admin, stream) = env.run().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 't', i, 'e', to_json(repeat('x', 1000)) from generate_series(1, 20000) i",
    )
    .await?;
    let start = env.inspect().await?.record.context("find the record")?.slot_lsn;
    assert_eq!(stream.close(None, LIMIT).await, Some(start));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_sessions_are_outages_and_can_be_restarted() -> Result<()> {
    let mut server = Postgres::start(options()).await?;
    let env = TestEnv::ready_on(&server, "ended").await?;

    let (admin, mut stream) = env.run().await?;
    assert_eq!(server.terminate_walsenders().await?, 1);
    outage(&mut stream).await?;
    drop(stream);
    eventually("the check to see it", LIMIT, async || {
        Ok(matches!(preflight::check(&admin, &env.target, Some(1)).await, Err(Error::Outage(_)))
            .then_some(()))
    })
    .await?;

    for mode in [testenv::Stop::Fast, testenv::Stop::Immediate] {
        let (_admin, mut stream) = env.run().await?;
        reconnect_and_insert(&server, "before").await?;
        let end = receive_commit(&mut stream, "before").await?;
        // A fast stop waits until everything sent is acknowledged.
        stream.report(watermark(end));
        let (stopped, ended) = tokio::join!(server.restart(mode), outage(&mut stream));
        stopped?;
        ended?;
    }

    server.stop(testenv::Stop::Fast).await?;
    match env.admin().await {
        Err(Error::Outage(why)) => assert!(why.message.contains("refused"), "{why}"),
        other => panic!("{:?}", other.map(|admin| admin.endpoint())),
    }
    server.start_again().await?;
    let (_admin, mut stream) = env.run().await?;
    reconnect_and_insert(&server, "again").await?;
    receives(&mut stream, "again").await
}

/// Inserts over a new connection, because the restart closed the old one.
async fn reconnect_and_insert(server: &Postgres, aggregate: &str) -> Result<()> {
    let sql = Sql::connect(&crate::support::socket_url(server, "postgres", "ended")).await?;
    let insert =
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type) values ('t', $1, 'e')";
    sql.execute(insert, &[&aggregate]).await.context("insert an event").map(drop)
}

/// Reads until the session ends, and expects an outage.
async fn outage(stream: &mut SlotStream) -> Result<()> {
    let ended = async {
        loop {
            if let Err(e) = stream.next().await {
                return e;
            }
        }
    };
    match tokio::time::timeout(LIMIT, ended).await.context("the session to end")? {
        Error::Outage(_) => Ok(()),
        e => anyhow::bail!("expected an outage: {e}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_lost_while_streaming_is_fatal() -> Result<()> {
    let server = Postgres::start(PostgresOptions { max_slot_wal_keep_size_mb: Some(1), ..options() }).await?;
    let env = TestEnv::ready_on(&server, "lost_while_streaming").await?;
    let (_admin, mut stream) = env.run().await?;
    for _ in 0..4 {
        env.execute("create table if not exists filler (id int); insert into filler values (1)").await?;
        env.execute("select pg_switch_wal()").await?;
    }
    env.execute("checkpoint").await?;
    let ended = async {
        loop {
            if let Err(e) = stream.next().await {
                return e;
            }
        }
    };
    let error = tokio::time::timeout(LIMIT, ended).await.context("the session to end")?;
    let problem = expect_fatal(Err::<(), _>(error))?;
    assert_eq!(problem.reason, Reason::SlotLost, "{problem}");
    drop(stream);
    env.fix_and_stream(problem).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_server_is_not_a_dead_link() -> Result<()> {
    let server = Postgres::start(PostgresOptions { wal_sender_timeout_ms: Some(1000), ..options() }).await?;
    let env = TestEnv::ready_on(&server, "idle").await?;
    let (admin, mut stream) = env.run().await?;
    // Stay idle for three times `wal_sender_timeout`.
    let until = tokio::time::Instant::now() + Duration::from_secs(3);
    while let Ok(frame) = tokio::time::timeout_at(until, stream.next()).await {
        frame?;
    }
    let inspection = preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await?;
    assert!(stream.dead_link(&inspection).is_none());
    env.insert("awake").await?;
    receives(&mut stream, "awake").await
}

#[tokio::test(flavor = "multi_thread")]
async fn try_next_returns_buffered_frames() -> Result<()> {
    let env = TestEnv::ready("ready").await?;
    let (_admin, mut stream): (Admin, SlotStream) = env.run().await?;
    env.execute(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type)
         select 't', i, 'e' from generate_series(1, 1000) i",
    )
    .await?;
    // Only the first frame is awaited. The rest are buffered in the background.
    let mut frames = vec![tokio::time::timeout(LIMIT, stream.next()).await??];
    let inserts = |frames: &[Frame]| {
        frames.iter().filter(|f| matches!(f, Frame::Change(bytes) if bytes[0] == b'I')).count()
    };
    eventually("all to be ready", LIMIT, async || {
        while let Some(frame) = stream.try_next() {
            frames.push(frame);
        }
        Ok((inserts(&frames) >= 1000).then_some(()))
    })
    .await?;
    assert_eq!(inserts(&frames), 1000);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_recognized_and_completes_after_disconnecting() -> Result<()> {
    let mut server = Postgres::start(options()).await?;
    let env = TestEnv::ready_on(&server, "shutdown").await?;
    let (admin, mut stream) = env.run().await?;
    env.insert("owed").await?;
    receives(&mut stream, "owed").await?;
    server.signal_stop(testenv::Stop::Fast)?;
    // SQL connections end, while the walsender keeps waiting for an acknowledgement.
    eventually("the old connection to end", LIMIT, async || {
        Ok(matches!(preflight::check(&admin, &env.target, None).await, Err(Error::Outage(_))).then_some(()))
    })
    .await?;
    match env.admin().await {
        Err(e) => assert!(e.is_shutdown(), "{e}"),
        Ok(admin) => panic!("{}", admin.endpoint()),
    }
    let asked = async {
        while !matches!(stream.next().await?, Frame::Keepalive { reply_requested: true, .. }) {}
        Ok::<_, Error>(())
    };
    tokio::time::timeout(LIMIT, asked).await.context("receive a reply request")??;
    drop(stream);
    server.wait_stopped(LIMIT).await
}

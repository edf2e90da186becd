use std::collections::{BTreeMap, BTreeSet};

use postrider_relay::{Lsn, Snapshot};

use super::*;
use crate::health::{Pending, sample};

/// Parses the text format into a map from series (name and labels) to value.
fn samples(page: &str) -> BTreeMap<&str, &str> {
    let lines = page.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    lines.map(|line| line.rsplit_once(' ').expect("a sample")).collect()
}

fn starting() -> Health {
    Health { ready: Err(NotReady::Starting), detail: String::new(), relay: None, slot: None }
}

#[test]
fn every_series_is_there_from_the_start() {
    let metrics = Metrics::new("mine");
    metrics.set_database(&Server::parse("postgres://me%40corp:secret@b:5433,a:5432/shop").expect("a URL"));
    let page = metrics.render(&starting(), Source::Wal);
    let samples = samples(&page);
    for metric in METRICS {
        assert!(
            page.contains(&format!("# HELP {} {}\n", metric.name, metric.help)),
            "{}: {page}",
            metric.name
        );
        let kind = match metric.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram { .. } => "histogram",
        };
        assert!(page.contains(&format!("# TYPE {} {kind}\n", metric.name)), "{}: {page}", metric.name);
    }
    let names: BTreeSet<_> = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
    assert_eq!(names.len(), METRICS.len(), "nothing that is not on the list: {names:?}");
    assert!(samples.keys().all(|series| series.contains("slot=\"mine\"")), "{page}");
    assert_eq!(samples["postrider_events_retried_total{slot=\"mine\",reason=\"nacked\"}"], "0");
    assert_eq!(samples["postrider_info{slot=\"mine\",database=\"a:5432,b:5433/shop\"}"], "1");
    assert_eq!(samples["postrider_delivery_seconds_count{slot=\"mine\"}"], "0");
    assert_eq!(samples["postrider_slot_safe_bytes{slot=\"mine\"}"], "inf");
    assert_eq!(samples["postrider_ready{slot=\"mine\",reason=\"starting\"}"], "1");
    assert_eq!(samples["postrider_ready{slot=\"mine\",reason=\"ready\"}"], "0");
    for series in ["side=\"postgres\",reason=\"standby\"", "side=\"broker\",reason=\"vhost\""] {
        assert_eq!(samples[&*format!("postrider_sessions_total{{slot=\"mine\",{series}}}")], "0");
    }
}

#[test]
fn metrics_reflect_the_relay_and_the_slot() {
    let metrics = Metrics::new("s");
    let mut counters = postrider_relay::Counters { published: 7, headers_dropped: 2, ..Default::default() };
    counters.retried.insert(Reason::Nacked, 3);
    counters.held.insert(Reason::Unrouted, 1);
    counters.quarantined.insert(Reason::BadHeader, 8);
    counters.ignored.insert("delete", 5);
    let relay = Snapshot {
        in_flight_events: 11,
        in_flight_bytes: 1300,
        quarantine_events: 9,
        oldest: Some(Duration::from_millis(1500)),
        lag: Some(Duration::from_secs(90)),
        counters,
        ..sample::relay()
    };
    let slot = SlotFigures {
        wal_lsn: Lsn(1000),
        confirmed_flush_lsn: Some(Lsn(900)),
        restart_lsn: Some(Lsn(600)),
        safe_bytes: Some(-1),
        gaps: 0,
        unread_tables: Vec::new(),
        wal_status: Some("unreserved".to_owned()),
    };
    metrics.delivered(&Delivered {
        publish: Duration::from_millis(2),
        delivery: vec![Duration::from_millis(3), Duration::from_secs(7200)],
    });
    metrics.count_outage(Side::Broker, "broken");
    metrics.count_outage(Side::Broker, "broken");
    metrics.set_waiting(sample::waiting());
    metrics.set_unmarked_rows(2);
    let health = Health { ready: Ok(()), detail: String::new(), relay: Some(relay), slot: Some(slot) };
    let first = metrics.render(&health, Source::Wal);
    assert_eq!(
        samples(&first),
        samples(&metrics.render(&health, Source::Wal)),
        "a second scrape counts nothing twice"
    );
    let samples = samples(&first);
    for (series, value) in [
        ("postrider_events_published_total{slot=\"s\"}", "7"),
        ("postrider_headers_dropped_total{slot=\"s\"}", "2"),
        ("postrider_events_retried_total{slot=\"s\",reason=\"nacked\"}", "3"),
        ("postrider_events_held_total{slot=\"s\",reason=\"unrouted\"}", "1"),
        ("postrider_events_quarantined_total{slot=\"s\",reason=\"bad_header\"}", "8"),
        ("postrider_quarantine_events{slot=\"s\"}", "9"),
        ("postrider_events_ignored_total{slot=\"s\",op=\"delete\"}", "5"),
        ("postrider_in_flight_events{slot=\"s\"}", "11"),
        ("postrider_in_flight_bytes{slot=\"s\"}", "1300"),
        ("postrider_oldest_unconfirmed_seconds{slot=\"s\"}", "1.5"),
        ("postrider_lag_seconds{slot=\"s\"}", "90"),
        ("postrider_unreported_events{slot=\"s\"}", "6"),
        ("postrider_spilled_events{slot=\"s\"}", "20000"),
        ("postrider_spilled_bytes{slot=\"s\"}", "8388608"),
        ("postrider_spill_limit_bytes{slot=\"s\"}", "1073741824"),
        ("postrider_oldest_spilled_seconds{slot=\"s\"}", "67"),
        ("postrider_scheduled_events{slot=\"s\"}", "1500"),
        ("postrider_scheduled_late_seconds{slot=\"s\"}", "2.5"),
        ("postrider_slot_lag_bytes{slot=\"s\"}", "100"),
        ("postrider_slot_retained_bytes{slot=\"s\"}", "400"),
        ("postrider_slot_safe_bytes{slot=\"s\"}", "-1"),
        ("postrider_slot_wal_status{slot=\"s\",status=\"unreserved\"}", "1"),
        ("postrider_slot_wal_status{slot=\"s\",status=\"reserved\"}", "0"),
        ("postrider_ready{slot=\"s\",reason=\"ready\"}", "1"),
        ("postrider_ready{slot=\"s\",reason=\"starting\"}", "0"),
        ("postrider_sessions_total{slot=\"s\",side=\"broker\",reason=\"broken\"}", "2"),
        ("postrider_publish_seconds_count{slot=\"s\"}", "2"),
        ("postrider_publish_seconds_bucket{slot=\"s\",le=\"0.001\"}", "0"),
        ("postrider_publish_seconds_bucket{slot=\"s\",le=\"0.0025\"}", "2"),
        ("postrider_delivery_seconds_bucket{slot=\"s\",le=\"0.005\"}", "1"),
        ("postrider_delivery_seconds_bucket{slot=\"s\",le=\"3600\"}", "1"),
        ("postrider_delivery_seconds_bucket{slot=\"s\",le=\"+Inf\"}", "2"),
    ] {
        assert_eq!(samples.get(series), Some(&value), "{series}: {first}");
    }
}

#[test]
fn the_series_of_a_table_returns_to_zero_when_it_is_read_again() {
    let metrics = Metrics::new("s");
    for (unread_tables, expected) in [(vec!["a.b".to_owned()], "1"), (Vec::new(), "0")] {
        let health = Health { slot: Some(SlotFigures { unread_tables, ..sample::slot() }), ..starting() };
        let page = metrics.render(&health, Source::Wal);
        assert_eq!(samples(&page)["postrider_table_unread{slot=\"s\",table=\"a.b\"}"], expected);
    }
}

#[test]
fn switching_the_source_resets_the_gauges_of_the_other() {
    let metrics = Metrics::new("s");
    let health =
        Health { slot: Some(SlotFigures { safe_bytes: Some(5), gaps: 2, ..sample::slot() }), ..starting() };
    let wal = (Source::Wal, ["3000000", "5", "1", "0", "0", "2"]);
    let polling = Source::Polling(Some(Pending { events: 7, oldest_seconds: 1.5 }));
    for (source, expected) in [wal, (polling, ["0", "inf", "0", "7", "1.5", "2"]), wal] {
        let page = metrics.render(&health, source);
        let series = [
            "postrider_slot_retained_bytes{slot=\"s\"}",
            "postrider_slot_safe_bytes{slot=\"s\"}",
            "postrider_slot_wal_status{slot=\"s\",status=\"reserved\"}",
            "postrider_pending_events{slot=\"s\"}",
            "postrider_oldest_pending_seconds{slot=\"s\"}",
            "postrider_gaps{slot=\"s\"}",
        ];
        assert_eq!(series.map(|name| samples(&page)[name]), expected, "{source:?}");
    }
}

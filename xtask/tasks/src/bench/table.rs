//! Prints benchmark results with one row per figure, one column per run, and the median last.

use xtask::digits::thousands;

use super::backlog::Case;
use super::pace::Steady;
use super::quantile::{Latency, median};
use super::steady;
use super::throughput::{Extras, Reading, Run};

/// Prints the results of a throughput case.
pub(super) fn drain(runs: &[Run]) {
    heading(runs.len());
    let pair = |name, decimals, figure: &dyn Fn(&Run) -> f64| {
        line(name, decimals, &runs.iter().map(figure).collect::<Vec<_>>());
    };
    pair("bare publisher         events/s", 0, &|run| run.publisher.events_per_s);
    pair("      publisher        CPU µs/event", 1, &|run| run.publisher.own_us);
    pair("      broker           CPU µs/event", 1, &|run| run.publisher.broker_us);
    pair("      both             busy cores", 2, &|run| run.publisher.busy_cores());
    pair("relay                  events/s", 0, &|run| run.relay.events_per_s);
    pair("      relay            CPU µs/event", 1, &|run| run.relay.own_us);
    pair("      walsender        CPU µs/event", 1, &|run| run.relay.walsender_us);
    pair("      broker           CPU µs/event", 1, &|run| run.relay.broker_us);
    pair("      all three        busy cores", 2, &|run| run.relay.busy_cores());
    pair("      relay            peak RSS MiB", 1, &|run| run.relay.peak_rss_mib);
    pair("      confirm          mean ms", 1, &|run| run.relay.confirm_ms);
    pair("      unconfirmed      mean events", 1, &|run| run.relay.unconfirmed());
    if let Some(limits) = runs.iter().map(|run| run.order_limit).collect::<Option<Vec<_>>>() {
        line("      order allows     events per round trip", 1, &limits);
    }
    pair("relay / bare publisher", 2, &Run::ratio);
    let extras: Vec<_> = runs.iter().filter_map(|run| run.extras.as_ref()).collect();
    if extras.is_empty() {
        return;
    }
    let extras = |name, decimals, figure: fn(&Extras) -> f64| {
        line(name, decimals, &extras.iter().copied().map(figure).collect::<Vec<_>>());
    };
    extras("relay killed           duplicates per kill", 0, |run| run.duplicates_per_kill);
    extras("relay without a queue  events/s", 0, |run| run.unrouted.events_per_s);
    extras("      relay            CPU µs/event", 1, |run| run.unrouted.own_us);
    extras("pg_recvlogical         events/s", 0, |run| run.recvlogical.events_per_s);
    extras("      walsender        CPU µs/event", 1, |run| run.recvlogical.walsender_us);
}

/// Prints the comparison with Debezium.
pub(super) fn print_comparison(relay: &[Reading], debezium: &[Reading]) {
    heading(relay.len());
    for (name, runs) in
        [("Postrider", relay), ("Debezium", debezium)].into_iter().filter(|(_, runs)| !runs.is_empty())
    {
        let line = |what, decimals, figure: fn(&Reading) -> f64| {
            line(&format!("{name:<12}{what}"), decimals, &runs.iter().map(figure).collect::<Vec<_>>());
        };
        line("events/s", 0, |run| run.events_per_s);
        line("CPU µs/event", 1, |run| run.own_us);
        line("peak RSS MiB", 1, |run| run.peak_rss_mib);
    }
    if debezium.is_empty() {
        return;
    }
    let ratio = |what, figure: fn(&Reading) -> f64| {
        let each = relay.iter().zip(debezium).map(|(relay, debezium)| figure(relay) / figure(debezium));
        line(&format!("Postrider / Debezium, {what}"), 2, &each.collect::<Vec<_>>());
    };
    ratio("events/s", |run| run.events_per_s);
    ratio("CPU", |run| run.own_us);
    ratio("peak RSS", |run| run.peak_rss_mib);
}

/// The results of one case at one round-trip time.
pub(super) struct Row {
    pub(super) case: Case,
    pub(super) rtt_ms: u32,
    pub(super) runs: Vec<Run>,
    /// Empty if Debezium was not measured.
    pub(super) debezium: Vec<Reading>,
}

/// Prints the medians of all throughput cases as a Markdown table.
pub(super) fn markdown(rows: &[Row]) {
    println!(
        "| drain | round trip, ms | events/s | bare publisher | ratio | Debezium \
         | CPU µs per event: relay / walsender / broker | peak RSS, MiB |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
    for Row { case, rtt_ms, runs, debezium } in rows {
        let figure = |figure: &dyn Fn(&Run) -> f64| median(&runs.iter().map(figure).collect::<Vec<_>>());
        let rates: Vec<_> = debezium.iter().map(|run| run.events_per_s).collect();
        let debezium = if rates.is_empty() { String::new() } else { format!("{:.0}", median(&rates)) };
        println!(
            "| {case} | {rtt_ms} | {:.0} | {:.0} | {:.2} | {debezium} | {:.0} / {:.0} / {:.0} | {:.0} |",
            figure(&|run| run.relay.events_per_s),
            figure(&|run| run.publisher.events_per_s),
            figure(&Run::ratio),
            figure(&|run| run.relay.own_us),
            figure(&|run| run.relay.walsender_us),
            figure(&|run| run.relay.broker_us),
            figure(&|run| run.relay.peak_rss_mib),
        );
    }
}

/// Prints the results of a latency measurement.
pub(super) fn steady(plan: Steady, rtt_ms: u32, runs: &[steady::Run]) {
    let (rate, seconds) = (thousands(plan.rate), plan.seconds);
    println!(
        "\n{rate} events/s for {seconds} s, round trip {rtt_ms} ms, quorum queue with a consumer, in ms"
    );
    heading(runs.len());
    let lines = |name: &str, latency: &dyn Fn(&steady::Run) -> Latency| {
        let all: Vec<_> = runs.iter().map(latency).collect();
        let one = |name: &str, figure: &dyn Fn(&Latency) -> f64| {
            line(name, 2, &all.iter().map(figure).collect::<Vec<_>>());
        };
        one(&format!("{name:<44} p50"), &|latency| latency.p50);
        one(&format!("{:<44} p99", ""), &|latency| latency.p99);
        one(&format!("{:<44} p99.9", ""), &|latency| latency.p999);
    };
    lines("publisher alone: publish → confirm", &|run| run.alone);
    lines("publisher with the writer: the same", &|run| run.with_writer);
    lines("relay: commit → confirm, its own histogram", &|run| run.relay.delivery);
    lines("relay: publish → confirm, its own histogram", &|run| run.relay.publish);
    lines("relay: insert answered → at the consumer", &|run| run.relay.answered);
    lines("relay: insert sent → at the consumer", &|run| run.relay.sent);
    if runs.iter().all(|run| run.beside_busy.is_some()) {
        lines("beside a busy aggregate: answered → consumer", &|run| {
            run.beside_busy.as_ref().map_or_default(|relay| relay.answered)
        });
    }
    // The histogram's buckets are too wide for a ratio.
    let ratio = |name, latency: fn(&steady::Run) -> Latency| {
        let all: Vec<_> = runs.iter().map(|run| run.relay.answered.p99 / latency(run).p99).collect();
        line(name, 2, &all);
    };
    ratio("relay / publisher alone, p99", |run| run.alone);
    ratio("relay / publisher with the writer, p99", |run| run.with_writer);
}

pub(super) fn heading(runs: usize) {
    print!("{:<50}", "");
    for run in 1..=runs {
        print!("{:>10}", format!("run {run}"));
    }
    println!("{:>10}", "median");
}

pub(super) fn line(name: &str, decimals: usize, figures: &[f64]) {
    print!("{name:<50}");
    for figure in figures {
        print!("{figure:>10.decimals$}");
    }
    println!("{:>10.decimals$}", median(figures));
}

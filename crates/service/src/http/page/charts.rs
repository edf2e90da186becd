//! The throughput and lag charts. They are inline SVG, so they need no JavaScript.

use std::time::Duration;

use super::labels::{duration, rate};
use super::markup::Markup;
use crate::health::history::{Point, SPAN};

/// A sample's horizontal position from 0 to 100, and its value if it is known.
type Sample = (f64, Option<f64>);

/// Draws both charts. `now` is the time since the start of the process.
pub(super) fn charts(page: &mut Markup, points: &[Point], now: Duration) {
    // The time axis grows by whole minutes, so that the charts are useful soon after the start.
    let minutes = (now.as_secs() / 60 + 1).min(SPAN.as_secs() / 60);
    let samples = |value: fn(&Point) -> Option<f64>| -> Vec<Sample> {
        let age =
            |point: &Point| now.saturating_sub(point.at).div_duration_f64(Duration::from_secs(60 * minutes));
        points
            .iter()
            .map(|point| (100.0 * (1.0 - age(point)), value(point)))
            .filter(|(x, _)| *x >= 0.0)
            .collect()
    };
    page.tag("<section class=\"charts\">");
    let throughput = samples(|point| Some(point.events_per_second));
    chart(page, "Throughput", &throughput, minutes, |peak| format!("{} events per second", rate(peak)));
    let lag = samples(|point| point.lag.map(|lag| lag.as_secs_f64()));
    chart(page, "Lag", &lag, minutes, |peak| duration(Duration::from_secs_f64(peak)));
    page.tag("</section>");
}

fn chart(
    page: &mut Markup,
    title: &'static str,
    samples: &[Sample],
    minutes: u64,
    format: fn(f64) -> String,
) {
    let peak = samples.iter().filter_map(|(_, value)| *value).reduce(f64::max);
    let note = peak.map_or_else(|| "no data".to_owned(), |peak| format!("peak {}", format(peak)));
    page.tag("<figure><figcaption><h2>").tag(title).tag("</h2>");
    page.tag("<small>").text(note).tag("</small></figcaption>");
    page.tag("<svg viewBox=\"0 0 100 100\" preserveAspectRatio=\"none\" aria-hidden=\"true\"><path d=\"");
    // The scale ends at 1 or more, so that a few milliseconds of lag do not look like a problem.
    let top = peak.unwrap_or_default().max(1.0);
    let mut command = 'M';
    for (x, value) in samples {
        if let Some(value) = value {
            page.text(format_args!("{command}{x:.1} {:.0}", 100.0 * (1.0 - value / top)));
        }
        command = if value.is_some() { 'L' } else { 'M' };
    }
    page.tag("\"/></svg><p><small>").text(minutes).tag(" min ago</small><small>now</small></p></figure>");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_scaled_to_the_peak_and_interrupted_where_the_value_is_unknown() {
        let points =
            [(10, Some(99)), (300, Some(0)), (450, Some(8)), (480, None), (600, Some(2))].map(|(at, lag)| {
                Point {
                    at: Duration::from_secs(at),
                    events_per_second: 0.0,
                    lag: lag.map(Duration::from_secs),
                }
            });
        let mut page = Markup::default();
        charts(&mut page, &points, Duration::from_secs(600));
        let html = page.finish();
        for expected in [
            "\"M0.0 100L50.0 100L60.0 100L100.0 100\"",
            "\"M0.0 100L50.0 0M100.0 75\"",
            "peak 8.0 s",
            "5 min ago",
        ] {
            assert!(html.contains(expected), "{expected}: {html}");
        }
    }
}

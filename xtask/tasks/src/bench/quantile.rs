//! Medians and percentiles.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

/// Latency percentiles in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Latency {
    pub(super) p50: f64,
    pub(super) p99: f64,
    pub(super) p999: f64,
}

impl Latency {
    /// Computes nearest-rank percentiles of individual samples.
    pub(super) fn of(mut all: Vec<Duration>) -> Result<Self> {
        all.sort_unstable();
        ensure!(!all.is_empty(), "compute percentiles: there are no samples");
        let at = |permille: usize| {
            let index = (all.len() * permille).div_ceil(1000).saturating_sub(1);
            all[index].as_secs_f64() * 1e3
        };
        Ok(Self { p50: at(500), p99: at(990), p999: at(999) })
    }

    /// Interpolates percentiles linearly from Prometheus buckets, given as upper bound in seconds and
    /// cumulative count.
    pub(super) fn of_buckets(buckets: &[(f64, f64)]) -> Result<Self> {
        let total = buckets.last().map_or(0.0, |bucket| bucket.1);
        ensure!(total > 0.0, "take percentiles of an empty histogram");
        let at = |share: f64| {
            let rank = total * share;
            let mut below = (0.0, 0.0);
            for &(bound, count) in buckets {
                if count >= rank && count > below.1 {
                    return below.0 + (bound - below.0) * (rank - below.1) / (count - below.1);
                }
                below = (bound, count);
            }
            f64::NAN
        };
        Ok(Self { p50: at(0.5) * 1e3, p99: at(0.99) * 1e3, p999: at(0.999) * 1e3 })
    }

    /// Serializes the percentiles as one line of JSON.
    pub(super) fn to_line(self) -> String {
        json!({ "p50": self.p50, "p99": self.p99, "p999": self.p999 }).to_string()
    }

    /// The inverse of [`Self::to_line`].
    pub(super) fn from_line(line: &str) -> Result<Self> {
        let found: Value = serde_json::from_str(line).with_context(|| format!("read {line:?}"))?;
        let number = |name: &str| found[name].as_f64().with_context(|| format!("find {name} in {line:?}"));
        Ok(Self { p50: number("p50")?, p99: number("p99")?, p999: number("p999")? })
    }
}

/// The median of a non-empty slice.
pub(super) fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { f64::midpoint(sorted[middle - 1], sorted[middle]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let all = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(Latency::of(all).unwrap(), Latency { p50: 100.0, p99: 198.0, p999: 200.0 });
        let one = Latency::of(vec![Duration::from_millis(7)]).unwrap();
        assert_eq!(one, Latency { p50: 7.0, p99: 7.0, p999: 7.0 });
        assert!(Latency::of(Vec::new()).is_err());
    }

    #[test]
    fn buckets_are_interpolated_linearly() {
        let buckets = [(0.001, 0.0), (0.002, 50.0), (0.004, 100.0), (f64::INFINITY, 100.0)];
        let latency = Latency::of_buckets(&buckets).unwrap();
        assert!((latency.p50 - 2.0).abs() < 1e-9, "{latency:?}");
        assert!((latency.p99 - 3.96).abs() < 1e-9, "{latency:?}");
        assert!(Latency::of_buckets(&[(1.0, 0.0), (f64::INFINITY, 0.0)]).is_err());
    }

    #[test]
    fn latency_round_trips_through_json() {
        let latency = Latency { p50: 0.25, p99: 12.5, p999: 40.0 };
        assert_eq!(Latency::from_line(&latency.to_line()).unwrap(), latency);
    }

    #[test]
    fn the_median_is_in_the_middle() {
        let check = |figures: &[f64], expected: f64| assert!((median(figures) - expected).abs() < 1e-9);
        check(&[3.0, 1.0, 2.0], 2.0);
        check(&[4.0, 1.0, 2.0, 3.0], 2.5);
        check(&[5.0], 5.0);
    }
}

//! Enforces `limits.events_per_second` with a token bucket that allows bursts of a tenth of a second.

use std::time::Duration;

#[derive(Debug)]
pub(super) struct RateLimiter {
    per_second: f64,
    tokens: f64,
    refilled_at: Duration,
    /// The last call to [`Self::allowance`] found the bucket empty.
    exhausted: bool,
}

impl RateLimiter {
    /// A `per_second` of 0 disables the limit.
    pub(super) fn new(per_second: u32) -> Self {
        let per_second = f64::from(per_second);
        Self { per_second, tokens: 0.0, refilled_at: Duration::ZERO, exhausted: false }
    }

    /// How many events may be published now, up to `max`.
    pub(super) fn allowance(&mut self, now: Duration, max: usize) -> usize {
        if self.per_second == 0.0 {
            return max;
        }
        let gained = now.saturating_sub(self.refilled_at).as_secs_f64() * self.per_second;
        self.refilled_at = now;
        self.tokens = (self.tokens + gained).min((self.per_second / 10.0).max(1.0));
        self.exhausted = self.tokens < 1.0;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "never negative, capped")]
        let whole = self.tokens as usize;
        whole.min(max)
    }

    pub(super) fn spend(&mut self, events: usize) {
        if self.per_second > 0.0 {
            #[expect(clippy::cast_precision_loss, reason = "window sizes are small")]
            let spent = events as f64;
            self.tokens -= spent;
        }
    }

    /// When the next token is available, if the bucket was empty.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.exhausted.then(|| {
            self.refilled_at + Duration::from_secs_f64((1.0 - self.tokens).max(0.0) / self.per_second)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_limited() {
        let mut limiter = RateLimiter::new(1000);
        let mut sent = 0;
        for ms in 0..1000 {
            let n = limiter.allowance(Duration::from_millis(ms), 128);
            limiter.spend(n);
            sent += n;
        }
        assert!((900..=1100).contains(&sent), "{sent}");
        assert_eq!(RateLimiter::new(0).allowance(Duration::ZERO, 128), 128);
    }

    #[test]
    fn an_empty_bucket_sets_a_deadline() {
        let mut limiter = RateLimiter::new(10);
        assert_eq!(limiter.allowance(Duration::from_secs(1), 5), 1);
        limiter.spend(1);
        assert_eq!(limiter.allowance(Duration::from_secs(1), 5), 0);
        let again = limiter.deadline().unwrap();
        assert_eq!(limiter.allowance(again + Duration::from_millis(1), 5), 1);
    }
}

//! Progress of long-running commands on stderr: a bar on a terminal, and occasional lines otherwise.
//!
//! All other output must go through [`suspend_bar`], so that it does not mix with the bar.

use std::io::{IsTerminal, Write};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{HumanCount, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// The bar that is currently displayed.
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// Without a terminal, the delay between lines starts at this value and doubles up to [`PAUSE_MAX`].
const FIRST_LINE: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const REDRAWS_PER_SECOND: u8 = 5;

/// A progress indicator that is removed when dropped.
pub struct Progress {
    what: &'static str,
    bar: ProgressBar,
    terminal: bool,
    due: Instant,
    pause: Duration,
}

impl Progress {
    /// `what` labels the count, for example `rows sent`.
    pub fn begin(what: &'static str, total: u64) -> Self {
        let terminal = std::io::stderr().is_terminal();
        let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden());
        if terminal {
            bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(REDRAWS_PER_SECOND));
            let template =
                "{bar:24} {percent:>3} %  {human_pos} of {human_len} {msg}, {per_sec:0}, {eta} left";
            bar.set_style(ProgressStyle::with_template(template).expect("a template").progress_chars("━━─"));
            bar.set_message(what);
            *BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.clone());
        }
        Self { what, bar, terminal, due: Instant::now() + FIRST_LINE, pause: FIRST_LINE }
    }

    /// Shows only the count and its rate, for work whose size is unknown.
    pub fn without_total(what: &'static str) -> Self {
        let progress = Self::begin(what, 0);
        progress
            .bar
            .set_style(ProgressStyle::with_template("{human_pos} {msg}, {per_sec:0}").expect("a template"));
        progress.bar.unset_length();
        progress
    }

    /// Updates both the completed count and the total.
    pub fn set_done_and_total(&mut self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.set_done(done);
    }

    /// Updates the completed count.
    pub fn set_done(&mut self, done: u64) {
        self.bar.set_position(done);
        if self.terminal || Instant::now() < self.due {
            return;
        }
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        self.due = Instant::now() + self.pause;
        // Progress output is best effort.
        let _ = std::io::stderr().write_all((self.line(done) + "\n").as_bytes());
    }

    fn line(&self, done: u64) -> String {
        let Some(total) = self.bar.length().map(HumanCount) else {
            return format!("{} {}, {:.0}/s", HumanCount(done), self.what, self.bar.per_sec());
        };
        if done == 0 {
            // Without a rate, the estimate would be "0 seconds left".
            return format!("0 of {total} {}", self.what);
        }
        let (rate, left) = (self.bar.per_sec(), HumanDuration(self.bar.eta()));
        format!("{} of {total} {}, {rate:.0}/s, {left} left", HumanCount(done), self.what)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        BAR.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.bar.finish_and_clear();
    }
}

/// Hides the progress bar, if there is one, while `print` runs.
pub(crate) fn suspend_bar<T>(print: impl FnOnce() -> T) -> T {
    let bar = BAR.lock().unwrap_or_else(PoisonError::into_inner).clone();
    match bar {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// A stderr writer for the logger that does not disturb the progress bar.
#[derive(Debug)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        suspend_bar(|| std::io::stderr().write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_count_and_total() {
        let progress = Progress::begin("rows sent", 12_000);
        assert_eq!(progress.line(0), "0 of 12,000 rows sent");
        assert!(progress.line(1500).starts_with("1,500 of 12,000 rows sent, "), "{}", progress.line(1500));
        assert!(Progress::without_total("rows deleted").line(1500).starts_with("1,500 rows deleted, "));
    }
}

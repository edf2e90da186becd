//! How far a long command is: a bar on a terminal, a line now and then elsewhere, always on stderr.
//!
//! Invariant: whatever else is printed meanwhile goes through [`aside`], so that it and the bar do not mix.

use std::io::{IsTerminal, Write};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{HumanCount, HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// The bar that is on the terminal now.
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// The first line where there is no terminal, and the longest pause between two; each is twice as long as the last.
const FIRST_LINE: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often the bar is drawn at most.
const DRAWS_A_SECOND: u8 = 5;

/// Work that takes its time, until this is dropped.
pub(crate) struct Progress {
    what: &'static str,
    bar: ProgressBar,
    terminal: bool,
    due: Instant,
    pause: Duration,
}

impl Progress {
    /// `what` is counted, such as `rows sent`, and comes to `total`.
    pub(crate) fn begin(what: &'static str, total: u64) -> Self {
        let terminal = std::io::stderr().is_terminal();
        let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden());
        if terminal {
            bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(DRAWS_A_SECOND));
            let shape = "{bar:24} {percent:>3} %  {human_pos} of {human_len} {msg}, {per_sec:0}, {eta} left";
            bar.set_style(ProgressStyle::with_template(shape).expect("a template").progress_chars("━━─"));
            bar.set_message(what);
            *BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.clone());
        }
        Self { what, bar, terminal, due: Instant::now() + FIRST_LINE, pause: FIRST_LINE }
    }

    /// So many are done, and it comes to another total.
    pub(crate) fn reach_of(&mut self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.reach(done);
    }

    /// So many are done.
    pub(crate) fn reach(&mut self, done: u64) {
        self.bar.set_position(done);
        if self.terminal || Instant::now() < self.due {
            return;
        }
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        self.due = Instant::now() + self.pause;
        // If nobody reads there, nobody can be told.
        let _ = std::io::stderr().write_all((self.line(done) + "\n").as_bytes());
    }

    fn line(&self, done: u64) -> String {
        let total = HumanCount(self.bar.length().unwrap_or_default());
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

/// Prints something else while there may be a bar.
pub(crate) fn aside<T>(print: impl FnOnce() -> T) -> T {
    let bar = BAR.lock().unwrap_or_else(PoisonError::into_inner).clone();
    match bar {
        Some(bar) => bar.suspend(print),
        None => print(),
    }
}

/// Stderr beside the bar, for the log.
#[derive(Debug)]
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        aside(|| std::io::stderr().write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_tells_how_far_it_is() {
        let progress = Progress::begin("rows sent", 12_000);
        assert!(progress.line(1500).starts_with("1,500 of 12,000 rows sent, "), "{}", progress.line(1500));
    }
}

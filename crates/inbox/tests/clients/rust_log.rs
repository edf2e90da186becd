//! Collects the warnings and errors of the Rust driver, which has no output of its own because it is a task.
//!
//! All tasks of a test run on the test's thread, so each thread has its own log.

use std::cell::RefCell;
use std::io::{self, Write};

use tracing::Level;

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Begins an empty log for this thread.
pub(crate) fn restart() {
    // Only the first call in the process installs the subscriber.
    let _ = tracing_subscriber::fmt()
        .with_max_level(Level::WARN)
        .with_ansi(false)
        .with_writer(|| ThreadLog)
        .try_init();
    LOG.with_borrow_mut(Vec::clear);
}

pub(crate) fn lines() -> Vec<String> {
    LOG.with_borrow(|log| String::from_utf8_lossy(log).lines().map(str::to_owned).collect())
}

struct ThreadLog;

impl Write for ThreadLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

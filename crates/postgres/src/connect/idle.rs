//! Tracks how long a connection has been unused, because a gateway may have forgotten it in the meantime.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The number of calls in progress, and the time at which the last one ended.
pub(crate) struct IdleTimer(Mutex<(usize, Instant)>);

/// A call in progress.
pub(super) struct Call<'a> {
    timer: &'a IdleTimer,
    /// How long the connection was unused before this call.
    pub(super) idle_before: Duration,
}

impl IdleTimer {
    pub(super) fn new() -> Self {
        Self(Mutex::new((0, Instant::now())))
    }

    pub(super) fn start_call(&self) -> Call<'_> {
        let mut state = self.lock();
        let idle_before = if state.0 == 0 { state.1.elapsed() } else { Duration::ZERO };
        state.0 += 1;
        Call { timer: self, idle_before }
    }

    /// Whether no call is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.lock().0 == 0
    }

    fn lock(&self) -> MutexGuard<'_, (usize, Instant)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut state = self.timer.lock();
        *state = (state.0 - 1, Instant::now());
    }
}

//! Postpones a signal until the messages are back in their queue.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use postrider_terminal::notice;
use postrider_terminal::signals::Signals;

const EXIT_INTERRUPTED: i32 = 130;

/// While this value exists, the first signal is only recorded. Any other signal ends the process.
pub(super) struct InterruptGuard {
    /// Set when a signal arrives or the guard is dropped. The process exits if it was already set.
    tripped: Arc<AtomicBool>,
}

impl InterruptGuard {
    /// Listens on a separate thread, because writing to a full pipe blocks the main one.
    pub(super) fn start() -> std::io::Result<Self> {
        let guard = Self { tripped: Arc::default() };
        let tripped = Arc::clone(&guard.tripped);
        let (report, listening) = std::sync::mpsc::channel();
        let listen = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
            let started =
                runtime.and_then(|runtime| Ok((runtime.block_on(async { Signals::listen() })?, runtime)));
            let (mut signals, runtime) = match started {
                Ok(started) => started,
                Err(error) => return drop(report.send(error)),
            };
            drop(report);
            runtime.block_on(signals.next());
            if !tripped.swap(true, SeqCst) {
                notice("putting the messages back; a second signal exits at once and costs them a delivery");
                runtime.block_on(signals.next());
            }
            std::process::exit(EXIT_INTERRUPTED);
        };
        std::thread::Builder::new().spawn(listen)?;
        listening.recv().map_or(Ok(guard), Err)
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.tripped.load(SeqCst)
    }

    /// Ends the process if a signal has arrived.
    pub(super) fn finish(self) {
        if self.tripped.swap(true, SeqCst) {
            std::process::exit(EXIT_INTERRUPTED);
        }
    }
}

//! A repeatedly refreshed page of text: redrawn in place on a terminal, and appended to a file or pipe.
//!
//! The terminal is restored on exit and while the process is suspended with Ctrl-Z.

use std::io::{ErrorKind, IsTerminal, Write};

use anyhow::Context as _;
use console::{Term, truncate_str};
use nix::sys::signal::{Signal as Number, raise};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::print_while_open;
use crate::signals::Signals;

/// ANSI sequences that enter and leave the alternate screen, with the cursor hidden.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// ANSI sequences that move to the top left corner and erase to the end of the line or screen.
const HOME: &str = "\x1b[H";
const WIPE_LINE: &str = "\x1b[K";
const WIPE_REST: &str = "\x1b[J";

/// Displays pages on stdout and restores the terminal when dropped.
pub struct Screen {
    terminal: Option<Term>,
    page: String,
    /// A page has been shown. On a terminal this means that the alternate screen is active.
    active: bool,
    signals: Signals,
    stop: Signal,
    resize: Signal,
}

impl Screen {
    /// Installs the signal handlers. With `append`, pages are never redrawn in place.
    pub fn open(append: bool) -> anyhow::Result<Self> {
        let terminal = (!append && std::io::stdout().is_terminal()).then(Term::stdout);
        let stop = SignalKind::from_raw(Number::SIGTSTP as i32);
        let listen = |kind| signal(kind).context("listen for signals");
        Ok(Self {
            terminal,
            page: String::new(),
            active: false,
            signals: Signals::listen().context("listen for signals")?,
            stop: listen(stop)?,
            resize: listen(SignalKind::window_change())?,
        })
    }

    /// Shows a new page. Returns false if stdout has been closed.
    pub fn show(&mut self, page: String) -> anyhow::Result<bool> {
        if self.terminal.is_some() {
            self.page = page;
            self.draw()?;
            return Ok(true);
        }
        // Separate multi-line pages with a blank line, but not lines of JSON.
        let between = if self.active && page.lines().count() > 1 { "\n" } else { "" };
        self.active = true;
        print_while_open(&(between.to_owned() + &page))
    }

    /// Redraws the current page to fit the terminal.
    fn draw(&mut self) -> anyhow::Result<()> {
        let Some(terminal) = &self.terminal else { return Ok(()) };
        let (height, width) = terminal.size();
        let mut text = if self.active { String::new() } else { ENTER.to_owned() };
        text += HOME;
        for (at, line) in self.page.lines().take(height.into()).enumerate() {
            // A line break after the last line would scroll the screen.
            text += if at == 0 { "" } else { "\r\n" };
            text += &truncate_str(line, width.into(), "…");
            text += WIPE_LINE;
        }
        text += WIPE_REST;
        self.active = true;
        write(&text)
    }

    /// Waits for SIGINT or SIGTERM, redrawing when the terminal is resized or the process resumes. Cancel safe.
    pub async fn ended(&mut self) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                _ = self.signals.next() => return Ok(()),
                _ = self.resize.recv() => {}
                _ = self.stop.recv() => {
                    self.leave();
                    // `raise` returns when the process is resumed.
                    let _ = raise(Number::SIGSTOP);
                }
            }
            self.draw()?;
        }
    }

    fn leave(&mut self) {
        if self.terminal.is_some() && std::mem::take(&mut self.active) {
            // If the terminal is gone, there is nothing to restore.
            let _ = write(LEAVE);
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.leave();
    }
}

fn write(text: &str) -> anyhow::Result<()> {
    let mut stdout = std::io::stdout();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error).context("write to the terminal"),
        Ok(()) | Err(_) => Ok(()),
    }
}

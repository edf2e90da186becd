//! A page that is shown again and again: in place on a terminal, one below the other elsewhere.
//!
//! Invariant: the terminal is given back as it was, however this ends; while it is stopped (Ctrl-Z) as well.

use std::io::{ErrorKind, IsTerminal, Write};

use anyhow::Context as _;
use console::{Term, truncate_str};
use nix::sys::signal::{Signal as Number, raise};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::table::say_on;
use crate::signals::Signals;

/// The other screen that terminals have, without a cursor; and back to the first.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// To the upper left; the rest of a line, and of the screen, is wiped behind what is written.
const HOME: &str = "\x1b[H";
const WIPE_LINE: &str = "\x1b[K";
const WIPE_REST: &str = "\x1b[J";

/// What has to be dealt with between two pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Happened {
    /// Somebody ends it.
    End,
    /// The terminal has another size, or is back.
    Redraw,
}

/// Where pages are shown, until this is dropped.
pub(crate) struct Screen {
    terminal: Option<Term>,
    page: String,
    /// A page has been shown; on a terminal, on its other screen.
    shows: bool,
    signals: Signals,
    stop: Signal,
    resize: Signal,
}

impl Screen {
    /// Nothing is shown yet; from now on signals do not end the process. `plain`: in place nowhere.
    pub(crate) fn open(plain: bool) -> anyhow::Result<Self> {
        let terminal = (!plain && std::io::stdout().is_terminal()).then(Term::stdout);
        let stop = SignalKind::from_raw(Number::SIGTSTP as i32);
        let listen = |kind| signal(kind).context("listen for signals");
        Ok(Self {
            terminal,
            page: String::new(),
            shows: false,
            signals: Signals::listen().context("listen for signals")?,
            stop: listen(stop)?,
            resize: listen(SignalKind::window_change())?,
        })
    }

    /// Shows the next page; false if nobody reads any more.
    pub(crate) fn show(&mut self, page: String) -> anyhow::Result<bool> {
        if self.terminal.is_some() {
            self.page = page;
            self.draw()?;
            return Ok(true);
        }
        // An empty line between two pages, not between two lines.
        let between = if self.shows && page.lines().count() > 1 { "\n" } else { "" };
        self.shows = true;
        say_on(&(between.to_owned() + &page))
    }

    /// Shows the page as the terminal is now.
    pub(crate) fn draw(&mut self) -> anyhow::Result<()> {
        let Some(terminal) = &self.terminal else { return Ok(()) };
        let (height, width) = terminal.size();
        let mut text = if self.shows { String::new() } else { ENTER.to_owned() };
        text += HOME;
        for (at, line) in self.page.lines().take(height.into()).enumerate() {
            // A line break behind the last line would move all of them up.
            text += if at == 0 { "" } else { "\r\n" };
            text += &truncate_str(line, width.into(), "…");
            text += WIPE_LINE;
        }
        text += WIPE_REST;
        self.shows = true;
        write(&text)
    }

    /// When somebody ends it.
    pub(crate) async fn ended(&mut self) {
        while self.next().await != Happened::End {
            // What is shown is about to be replaced.
            if self.draw().is_err() {
                return;
            }
        }
    }

    /// What happens next. Cancel safe.
    pub(crate) async fn next(&mut self) -> Happened {
        tokio::select! {
            _ = self.signals.next() => Happened::End,
            _ = self.resize.recv() => Happened::Redraw,
            _ = self.stop.recv() => {
                self.leave();
                // It returns when the process goes on.
                let _ = raise(Number::SIGSTOP);
                Happened::Redraw
            }
        }
    }

    fn leave(&mut self) {
        if self.terminal.is_some() && std::mem::take(&mut self.shows) {
            // A terminal that is gone needs nothing.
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

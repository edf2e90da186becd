//! `postrider status --watch`: the same page again and again, in place on a terminal.

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_relay::rfc3339;

use super::{Look, page};
use crate::output::color::title;
use crate::output::screen::{Happened, Screen};

/// Looks again after each pause, until Ctrl-C, SIGTERM, or nobody reads any more.
pub(super) async fn watch(look: &mut Look<'_>, every: Duration, json: bool) -> anyhow::Result<ExitCode> {
    let mut screen = Screen::open(json)?;
    loop {
        let document = tokio::select! {
            document = look.again() => document,
            () = screen.ended() => return Ok(ExitCode::SUCCESS),
        };
        let text = if json {
            // One on a line, for programs that read them as they come.
            serde_json::to_string(&document)? + "\n"
        } else {
            let at = rfc3339(now_s()).unwrap_or_default();
            let head = format!("{at}, every {} s", every.as_secs());
            title(&head) + "\n\n" + &page::page(&document, look.subject.slot())
        };
        if !screen.show(text)? {
            return Ok(ExitCode::SUCCESS);
        }
        let due = tokio::time::sleep(every);
        tokio::pin!(due);
        loop {
            tokio::select! {
                () = &mut due => break,
                happened = screen.next() => match happened {
                    Happened::End => return Ok(ExitCode::SUCCESS),
                    Happened::Redraw => screen.draw()?,
                },
            }
        }
    }
}

fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

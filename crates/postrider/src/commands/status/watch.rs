//! `postrider status --watch`: refreshes the status at a fixed interval.

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_relay::rfc3339;

use super::{Collector, page};
use crate::output::color::title;
use crate::output::screen::{Screen, ScreenEvent};

/// Runs until SIGINT or SIGTERM, or until stdout is closed.
pub(super) async fn watch(
    collector: &mut Collector<'_>,
    every: Duration,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let mut screen = Screen::open(json)?;
    loop {
        let report = tokio::select! {
            report = collector.collect() => report,
            () = screen.ended() => return Ok(ExitCode::SUCCESS),
        };
        let text = if json {
            // One object per line, so that the output can be processed as a stream.
            serde_json::to_string(&report)? + "\n"
        } else {
            let at = rfc3339(now_s()).unwrap_or_default();
            let head = format!("{at}, every {} s", every.as_secs());
            title(&head) + "\n\n" + &page::page(&report, collector.target.slot())
        };
        if !screen.show(text)? {
            return Ok(ExitCode::SUCCESS);
        }
        let due = tokio::time::sleep(every);
        tokio::pin!(due);
        loop {
            tokio::select! {
                () = &mut due => break,
                event = screen.next() => match event {
                    ScreenEvent::End => return Ok(ExitCode::SUCCESS),
                    ScreenEvent::Redraw => screen.draw()?,
                },
            }
        }
    }
}

fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

//! `postrider status --watch`: refreshes the status at a fixed interval.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use postrider_relay::rfc3339;
use postrider_terminal::color::title;
use postrider_terminal::screen::Screen;

use super::{Collector, page};

/// Runs until SIGINT or SIGTERM, or until stdout is closed.
pub(super) async fn watch(collector: &mut Collector<'_>, every: Duration, json: bool) -> anyhow::Result<()> {
    let mut screen = Screen::open(json)?;
    loop {
        let report = tokio::select! {
            report = collector.collect() => report,
            result = screen.ended() => return result,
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
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(every) => {}
            result = screen.ended() => return result,
        }
    }
}

fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

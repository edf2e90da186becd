//! The page for people: `/`, one document without anything from elsewhere, complete without its script.
//!
//! Invariant: it reads and changes nothing, and shows no payload and no secret: all it has are figures, words that the log
//! has too, and the configuration as `postrider config` prints it.

mod icons;
mod markup;
mod sections;
#[cfg(test)]
mod tests;
mod words;

use axum::http::{HeaderName, header};
use axum::response::{Html, IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};

use crate::config::{self, Loaded};
use crate::http::health::Board;
use crate::logs::recent::{Recent, unix_s};
use icons::icon;
use markup::Markup;
use sections::{figures, last_lines, quarantine, retries, standing, state, time, versions};
use words::Mark;

const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// What the page is made from besides the board.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    slot: String,
    /// The effective configuration, masked.
    configuration: String,
    recent: Recent,
    /// The Content-Security-Policy: only our own style and script, known by their hashes.
    policy: String,
}

impl Page {
    /// For a relay with this configuration, which logs to `recent`.
    pub(crate) fn new(loaded: &Loaded, recent: Recent) -> Self {
        let hash = |text: &str| BASE64_STANDARD.encode(Sha256::digest(text));
        let policy = format!(
            "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; img-src data:; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            hash(STYLE),
            hash(SCRIPT)
        );
        let slot = loaded.config.postgres.slot.clone();
        Self { slot, configuration: config::effective(loaded), recent, policy }
    }

    /// The answer to a browser.
    pub(crate) fn answer(&self, board: &Board) -> Response {
        let headers: [(HeaderName, &str); 4] = [
            (header::CONTENT_SECURITY_POLICY, &self.policy),
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        (headers, Html(self.render(board))).into_response()
    }

    fn render(&self, board: &Board) -> String {
        let now = unix_s();
        let mut page = Markup::default();
        head(&mut page, board, &self.slot);
        page.tag("<header><p><b>Postrider</b> slot ").text(&self.slot);
        page.tag("</p><p class=\"at\">").tag("<time>").text(time(now)).tag("</time></p></header>");
        no_answer(&mut page);
        page.tag("<main>");
        state(&mut page, board, now);
        figures(&mut page, board);
        page.tag("<div class=\"columns\"><div>");
        retries(&mut page, board);
        quarantine(&mut page, board, &self.slot);
        page.tag("</div><div>");
        last_lines(&mut page, &self.recent);
        versions(&mut page, board);
        page.tag("</div></div><details><summary>Effective configuration</summary><pre>");
        page.text(&self.configuration).tag("</pre></details></main></body></html>\n");
        page.finish()
    }
}

fn head(page: &mut Markup, board: &Board, slot: &str) {
    let (mark, heading, _) = standing(board);
    page.tag("<!DOCTYPE html><html lang=\"en\"><head><meta charset=\"utf-8\"><title>").text(heading);
    page.tag(" · ").text(slot).tag("</title><meta name=\"viewport\" content=\"width=device-width\">");
    page.tag("<meta name=\"color-scheme\" content=\"light dark\"><link id=\"icon\" rel=\"icon\" href=\"");
    page.tag("data:image/svg+xml,").tag(icon(mark)).tag("\"><style>").tag(STYLE).tag("</style>");
    page.tag("<script type=\"module\">").tag(SCRIPT).tag("</script>");
    page.tag("<noscript><meta http-equiv=\"refresh\" content=\"5\"></noscript></head><body class=\"live\">");
}

/// What the script shows instead of the state once the relay does not answer.
fn no_answer(page: &mut Markup) {
    page.tag("<section id=\"gone\" class=\"state bad\" role=\"alert\" hidden>").tag(icon(Mark::Bad));
    page.tag(
        "<div><h1>No answer from the relay</h1><p>If it has ended, the last lines of its log say why.</p>",
    );
    page.tag("<p class=\"since\">The last answer came <span id=\"age\" aria-hidden=\"true\">some time</span> ago.</p>");
    page.tag("</div></section>");
}

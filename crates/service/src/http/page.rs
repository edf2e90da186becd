//! The status page at `/`: one self-contained HTML document that also works without JavaScript.
//!
//! The page is read-only and shows no payloads or secrets. It contains figures, recent log lines and the
//! masked configuration.

mod charts;
mod consumers;
mod headline;
mod icons;
pub(super) mod labels;
mod markup;
mod sections;
#[cfg(test)]
mod tests;

use axum::http::{HeaderName, header};
use axum::response::{Html, IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use postrider_config as config;
use postrider_config::Loaded;
use sha2::{Digest, Sha256};

use self::headline::Headline;
use self::icons::icon;
use self::labels::Severity;
use self::markup::Markup;
use self::sections::{
    figures, limiting_aggregate, paused, quarantine, recent_warnings, retries, time, versions, waiting,
};
use crate::health::{HealthState, NAMES_HIDDEN, Source};
use crate::logs::recent::{Recent, unix_s};

const STYLE: &str = include_str!("page/page.css");
const SCRIPT: &str = include_str!("page/page.js");

/// Renders the status page.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    slot: String,
    /// The effective configuration, masked.
    configuration: String,
    has_consumers: bool,
    recent: Recent,
    /// The Content-Security-Policy, which allows only our inline style and script, identified by their
    /// hashes.
    policy: String,
}

impl Page {
    pub(crate) fn new(loaded: &Loaded, recent: Recent) -> Self {
        let hash = |text: &str| BASE64_STANDARD.encode(Sha256::digest(text));
        let policy = format!(
            "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; img-src data:; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
            hash(STYLE),
            hash(SCRIPT)
        );
        let slot = loaded.config.postgres.slot.clone();
        let has_consumers = !loaded.config.consumers.is_empty();
        Self { slot, configuration: config::effective(loaded), has_consumers, recent, policy }
    }

    /// The page with its security headers. If `is_anonymous`, it leaves out the log lines, which can name aggregates.
    pub(crate) fn response(&self, health_state: &HealthState, is_anonymous: bool) -> Response {
        let headers: [(HeaderName, &str); 4] = [
            (header::CONTENT_SECURITY_POLICY, &self.policy),
            (header::CACHE_CONTROL, "no-store"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ];
        (headers, Html(self.render(health_state, is_anonymous))).into_response()
    }

    fn render(&self, health_state: &HealthState, is_anonymous: bool) -> String {
        let now = unix_s();
        let mut page = Markup::default();
        let headline = Headline::of(health_state);
        head(&mut page, &headline, &self.slot);
        page.tag("<header><p><b>Postrider</b> ");
        match health_state.source() {
            Source::Wal => page.tag("slot ").text(&self.slot),
            Source::Polling(_) => page.tag("relay ").text(&self.slot).tag(", polling"),
        };
        page.tag("</p><p class=\"at\">").tag("<time>").text(time(now)).tag("</time></p></header>");
        offline_banner(&mut page);
        page.tag("<main>");
        headline.render(&mut page, &self.slot, health_state.since(), now);
        paused(&mut page, health_state);
        figures(&mut page, health_state);
        charts::charts(&mut page, &health_state.history(), health_state.uptime());
        limiting_aggregate(&mut page, health_state);
        if self.has_consumers {
            consumers::consumers(&mut page, health_state, &self.slot);
        }
        page.tag("<div class=\"columns\"><div>");
        retries(&mut page, health_state);
        quarantine(&mut page, health_state, &self.slot);
        page.tag("</div><div>");
        waiting(&mut page, health_state);
        versions(&mut page, health_state);
        page.tag("</div></div>");
        if is_anonymous {
            page.tag("<p>The last warnings are only in the log: ").text(NAMES_HIDDEN).tag(".</p>");
        } else {
            recent_warnings(&mut page, &self.recent);
        }
        page.tag("<details id=\"configuration\"><summary>Effective configuration</summary><pre>");
        page.text(&self.configuration).tag("</pre></details></main></body></html>\n");
        page.finish()
    }
}

fn head(page: &mut Markup, headline: &Headline, slot: &str) {
    let Headline { severity, heading, .. } = *headline;
    page.tag("<!DOCTYPE html><html lang=\"en\"><head><meta charset=\"utf-8\"><title>").text(heading);
    page.tag(" · ").text(slot).tag("</title><meta name=\"viewport\" content=\"width=device-width\">");
    page.tag("<meta name=\"color-scheme\" content=\"light dark\"><link id=\"icon\" rel=\"icon\" href=\"");
    page.tag("data:image/svg+xml,").tag(icon(severity)).tag("\"><style>").tag(STYLE).tag("</style>");
    page.tag("<script type=\"module\">").tag(SCRIPT).tag("</script>");
    page.tag("<noscript><meta http-equiv=\"refresh\" content=\"5\"></noscript></head><body class=\"live\">");
}

/// A hidden banner that the script shows when the relay stops responding.
fn offline_banner(page: &mut Markup) {
    page.tag("<section id=\"gone\" class=\"state bad\" role=\"alert\" hidden>").tag(icon(Severity::Bad));
    page.tag("<div><h1>No answer from the relay</h1><p>If it has exited, the end of its log shows why.</p>");
    page.tag("<p class=\"since\">The last answer came <span id=\"age\" aria-hidden=\"true\">some time</span> ago.</p>");
    page.tag("</div></section>");
}

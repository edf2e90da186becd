//! SVG icons for the relay's state, used in the page and as its favicon.
//!
//! They contain no `#` and no double quote, so they can be embedded in a `data:` URL inside an attribute.

use super::labels::Severity;

macro_rules! svg {
    ($colour:literal, $path:literal) => {
        concat!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 24 24' aria-hidden='true' fill='",
            $colour,
            "' fill-rule='evenodd'><path d='",
            $path,
            "'/></svg>"
        )
    };
}

/// A tick, a pause, or an exclamation mark in a circle or a triangle.
pub(super) fn icon(severity: Severity) -> &'static str {
    match severity {
        Severity::Good => {
            svg!(
                "seagreen",
                "M12 1a11 11 0 1 0 0 22 11 11 0 0 0 0-22Zm-1.5 16.2-5.2-5.2 2-2 3.2 3.2L16.7 7l2 2Z"
            )
        }
        Severity::Idle => {
            svg!("slategray", "M12 1a11 11 0 1 0 0 22 11 11 0 0 0 0-22ZM8 7h3v10H8Zm5 0h3v10h-3Z")
        }
        Severity::Warning => {
            svg!(
                "darkorange",
                "M12 1a11 11 0 1 0 0 22 11 11 0 0 0 0-22Zm-1.3 5.5h2.6v7h-2.6Zm0 8.7h2.6v2.5h-2.6Z"
            )
        }
        Severity::Bad => svg!("crimson", "M12 2 .8 21.5h22.4ZM10.9 9h2.2v6.2h-2.2Zm0 7.7h2.2V19h-2.2Z"),
    }
}

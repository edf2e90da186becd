//! Logging to stderr. The log never contains a payload or a secret.
//!
//! Some dependencies log message bodies or statement parameters at verbose levels. [`ceiling`] disables those
//! levels regardless of `log.level`.

pub mod recent;

use std::io::Write;
use std::os::unix::fs::MetadataExt as _;

use postrider_config::log_level::directives;
use postrider_config::{Log, LogFormat};
use postrider_terminal as output;
use postrider_terminal::progress::Stderr;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::registry;
use tracing_subscriber::registry::LookupSpan;

use self::recent::Recent;

/// Installs the global subscriber. Returns the buffer of recent warnings and errors, which ignores
/// `log.level`.
pub fn init(log: &Log) -> Recent {
    let recent = Recent::default();
    let kept =
        recent.clone().with_filter(directives("warn").unwrap_or_default()).with_filter(filter_fn(allowed));
    let lines =
        if is_journal() { layer(log, Journal, false).boxed() } else { layer(log, || Stderr, true).boxed() };
    registry().with(lines).with(kept).try_init().expect("the log is set up once");
    recent
}

/// Prints the error that ends the program, which can occur before [`init`]. The journal stores it as an error.
pub fn report_failure(message: &str) {
    if is_journal() {
        output::print_stderr(&format!("<3>postrider: {}", message.trim_end().replace('\n', "\n<3>")));
    } else {
        output::notice(message);
    }
}

/// Whether stderr is connected to the systemd journal; see `$JOURNAL_STREAM` in systemd.exec(5).
fn is_journal() -> bool {
    let stderr = std::fs::metadata("/proc/self/fd/2").map(|file| format!("{}:{}", file.dev(), file.ino()));
    std::env::var("JOURNAL_STREAM").is_ok_and(|journal| stderr.is_ok_and(|stderr| stderr == journal))
}

/// Prefixes each line with its syslog priority, so that `journalctl -p` can filter it; see sd-daemon(3).
struct Journal;

struct Line(&'static [u8]);

impl MakeWriter<'_> for Journal {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line(b"<6>")
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Line {
        Line(match *metadata.level() {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        })
    }
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        // The journal stores each line as a separate entry, so each needs the prefix.
        let lines = bytes.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [self.0, line]);
        Stderr.write_all(&lines.collect::<Vec<_>>().concat())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Stderr.flush()
    }
}

/// Builds the formatting layer. The journal adds its own timestamps, so it does not need ours.
fn layer<S, W>(log: &Log, writer: W, timestamps: bool) -> impl Layer<S>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(writer);
    let lines = match log.format {
        LogFormat::Text if !timestamps => lines.with_ansi(false).without_time().boxed(),
        LogFormat::Text => lines.with_ansi(console::colors_enabled_stderr()).boxed(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_current_span(false).with_span_list(false).boxed()
        }
    };
    let wanted = directives(&log.level).unwrap_or_default();
    lines.with_filter(wanted).with_filter(filter_fn(allowed))
}

fn allowed(metadata: &Metadata<'_>) -> bool {
    *metadata.level() <= ceiling(metadata.target())
}

/// The most verbose level at which `target` logs nothing sensitive.
fn ceiling(target: &str) -> LevelFilter {
    const CEILINGS: [(&str, LevelFilter); 4] = [
        // A returned message, with its body.
        ("lapin::returned_messages", LevelFilter::OFF),
        // Frames, with bodies and, at login, with the password.
        ("lapin", LevelFilter::DEBUG),
        ("amq_protocol", LevelFilter::DEBUG),
        // Statements, with their parameters.
        ("tokio_postgres", LevelFilter::INFO),
    ];
    let found = CEILINGS.iter().find(|(prefix, _)| target.starts_with(prefix));
    found.map_or(LevelFilter::TRACE, |(_, ceiling)| *ceiling)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().expect("no writer panics").extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn logged(format: LogFormat, level: &str, log: impl FnOnce()) -> String {
        let lines = Lines::default();
        let writer = lines.clone();
        let layer = layer(&Log { format, level: level.to_owned() }, move || writer.clone(), true);
        tracing::subscriber::with_default(registry().with(layer), log);
        let bytes = lines.0.lock().expect("no writer panics").clone();
        String::from_utf8(bytes).expect("UTF-8")
    }

    fn log_from_every_target() {
        tracing::warn!(target: "lapin::returned_messages", "the body");
        tracing::trace!(target: "lapin::channels", "the frame");
        tracing::error!(target: "lapin::io_loop", "lapin failed");
        tracing::debug!(target: "tokio_postgres::query", "the parameters");
        tracing::warn!(target: "tokio_postgres::connection", "a notice");
        tracing::info!(target: "hyper", "a request");
        tracing::info!(target: "postrider_postgres::slot", "our message");
        tracing::debug!(target: "postrider", "our detail");
    }

    #[test]
    fn levels_that_may_contain_payloads_are_never_logged() {
        for (level, expected) in [
            ("off", &[][..]),
            ("info", &["a notice", "our message"][..]),
            ("debug", &["a notice", "our message", "our detail"]),
            ("lapin=warn, info", &["lapin failed", "a notice", "our message"]),
            (
                "trace,lapin=trace,lapin::returned_messages=trace,tokio_postgres=trace,hyper=info",
                &["lapin failed", "a notice", "a request", "our message", "our detail"],
            ),
        ] {
            let text = logged(LogFormat::Text, level, log_from_every_target);
            assert_eq!(text.lines().count(), expected.len(), "{level}: {text}");
            for line in expected {
                assert!(text.contains(line), "{level}: {text}");
            }
        }
    }

    #[test]
    fn journal_lines_start_with_their_priority() {
        let priority = |log: fn()| {
            let text = Arc::new(Mutex::new(Vec::new()));
            let recorded = Arc::clone(&text);
            let listen = filter_fn(move |metadata| {
                recorded.lock().expect("no writer panics").extend(Journal.make_writer_for(metadata).0);
                true
            });
            let layer = tracing_subscriber::fmt::layer().with_writer(std::io::sink).with_filter(listen);
            tracing::subscriber::with_default(registry().with(layer), log);
            let text = text.lock().expect("no writer panics").clone();
            String::from_utf8(text).expect("ASCII")
        };
        // A new subscriber is also asked about every other call site, so only the last priority counts.
        assert!(priority(|| tracing::warn!("a")).ends_with("<4>"));
        assert!(priority(|| tracing::error!("b")).ends_with("<3>"));
    }

    #[test]
    fn a_json_line_is_one_object() {
        let text = logged(LogFormat::Json, "info", || {
            tracing::info!(target: "postrider", position = %"0/1/2", "two\nlines");
        });
        let line: serde_json::Value = serde_json::from_str(text.trim_end()).expect("one object");
        assert_eq!(line["level"], "INFO");
        assert_eq!(line["target"], "postrider");
        assert_eq!(line["message"], "two\nlines");
        assert_eq!(line["position"], "0/1/2");
        assert!(line["timestamp"].as_str().is_some_and(|time| time.ends_with('Z')), "{line}");
        assert_eq!(text.lines().count(), 1);
    }

    #[test]
    fn an_invalid_level_is_rejected() {
        for (level, wrong) in [
            ("verbose", "\"verbose\" is not a log level"),
            ("", "\"\" is not a log level"),
            ("lapin=warn", "the level itself is missing"),
            ("info,lapin", "\"lapin\" is not a log level"),
            ("info,lapin=loud", "\"loud\" is not a log level"),
        ] {
            assert_eq!(check(level), Err(wrong.to_owned()));
        }
    }
}

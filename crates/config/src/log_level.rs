//! Parses `log.level`.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// Validates `log.level`: a level, optionally with `target=level` overrides.
pub fn check(level: &str) -> Result<(), String> {
    directives(level).map(|_| ())
}

/// Dependencies that are silenced by default because we log their errors where we handle them.
const QUIET: [&str; 2] = ["lapin", "async_rs"];

pub fn directives(text: &str) -> Result<Targets, String> {
    let mut own = None;
    let mut overrides = Vec::new();
    for word in text.split(',').map(str::trim) {
        match word.split_once('=') {
            Some((target, level)) => overrides.push((target, level_of(level)?)),
            None => own = Some(level_of(word)?),
        }
    }
    let own = own.ok_or_else(|| "the level itself is missing".to_owned())?;
    let targets = Targets::new().with_default(own.min(LevelFilter::WARN)).with_target("postrider", own);
    Ok(targets.with_targets(QUIET.map(|target| (target, LevelFilter::OFF))).with_targets(overrides))
}

fn level_of(word: &str) -> Result<LevelFilter, String> {
    Ok(match word.to_ascii_lowercase().as_str() {
        "off" => LevelFilter::OFF,
        "error" => LevelFilter::ERROR,
        "warn" => LevelFilter::WARN,
        "info" => LevelFilter::INFO,
        "debug" => LevelFilter::DEBUG,
        "trace" => LevelFilter::TRACE,
        _ => return Err(format!("{word:?} is not a log level")),
    })
}

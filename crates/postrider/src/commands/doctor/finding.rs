//! One thing that was looked at, and the report of them all.

use std::fmt::Write;

use serde::{Serialize, Serializer};

use super::list::Code;
use crate::http::metrics::Side;
use crate::output::table::plain;

/// One thing that was looked at.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// As `PR-012`; none of what is as it should be.
    #[serde(rename = "number")]
    pub(super) code: Option<Code>,
    /// A word for the same.
    pub(super) key: Option<&'static str>,
    /// `postgres` or `broker`.
    pub(super) side: &'static str,
    pub(super) level: Level,
    /// What was found.
    pub(super) what: String,
    /// What follows from it; empty where nothing does.
    pub(super) why: String,
    /// The statements and commands that mend it, in order.
    pub(super) cure: Vec<String>,
}

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// As it should be.
    Ok,
    /// Good to know, and no more.
    Note,
    /// A relay runs, and this should be mended.
    Warning,
    /// No relay could run safely.
    Error,
}

impl Level {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

impl Finding {
    pub(super) fn new(
        code: Code,
        side: Side,
        level: Level,
        what: impl Into<String>,
        why: impl Into<String>,
    ) -> Self {
        let (what, why) = (what.into(), why.into());
        Self {
            code: Some(code),
            key: Some(code.key()),
            side: side.as_str(),
            level,
            what,
            why,
            cure: Vec::new(),
        }
    }

    /// Something is as it should be.
    pub(super) fn fine(side: Side, what: impl Into<String>) -> Self {
        let (what, why, cure) = (what.into(), String::new(), Vec::new());
        Self { code: None, key: None, side: side.as_str(), level: Level::Ok, what, why, cure }
    }

    pub(super) fn cure(mut self, step: impl Into<String>) -> Self {
        self.cure.push(step.into());
        self
    }

    /// What it is and what follows, in one line, whatever a server has put into it.
    pub(super) fn line(&self) -> String {
        let why = if self.why.is_empty() { String::new() } else { format!(": {}", self.why) };
        plain(&format!("{}{why}", self.what))
    }

    pub(super) fn number(&self) -> String {
        self.code.map(Code::number).unwrap_or_default()
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.number())
    }
}

/// For people.
pub(super) fn report(findings: &[Finding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let (level, number, side) = (finding.level.as_str(), finding.number(), finding.side);
        writeln!(text, "{level:<8} {number:<6} {side:<9} {}", finding.line()).expect("text takes text");
        for step in &finding.cure {
            writeln!(text, "  cure: {}", plain(step)).expect("text takes text");
        }
    }
    text + &verdict(findings) + "\n"
}

/// Whether a relay could run, in a few words.
pub(super) fn verdict(findings: &[Finding]) -> String {
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    match (count(Level::Error), count(Level::Warning)) {
        (0, 0) => "a relay can run safely".to_owned(),
        (0, warnings) => format!("a relay can run; warnings: {warnings}"),
        (errors, _) => format!("no relay can run safely; errors: {errors}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_ends_with_its_verdict() {
        let fine = || Finding::fine(Side::Broker, "RabbitMQ takes messages");
        let of = |code, level, what, why| Finding::new(code, Side::Postgres, level, what, why);
        let wrong = || of(Code::NoSlot, Level::Error, "no slot", "nothing to read").cure("postrider init");
        let odd = || of(Code::SenderTimeout, Level::Warning, "no limit", "it waits for ever");
        assert_eq!(
            report(&[wrong(), fine()]),
            "error    PR-028 postgres  no slot: nothing to read\n  cure: postrider init\n\
             ok              broker    RabbitMQ takes messages\nno relay can run safely; errors: 1\n"
        );
        assert!(report(&[odd(), fine()]).ends_with("a relay can run; warnings: 1\n"));
        let note = of(Code::KeepUnlimited, Level::Note, "no limit", "");
        assert!(report(&[fine(), note]).ends_with("a relay can run safely\n"));
    }

    #[test]
    fn programs_read_number_and_key() {
        let finding = Finding::new(Code::NoSlot, Side::Postgres, Level::Error, "no slot", "");
        let json = serde_json::to_value(&finding).expect("to JSON");
        assert_eq!((&json["number"], &json["key"]), (&"PR-028".into(), &"slot_missing".into()));
        let json = serde_json::to_value(Finding::fine(Side::Broker, "")).expect("to JSON");
        assert!(json["number"].is_null() && json["key"].is_null(), "{json}");
    }
}

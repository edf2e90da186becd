//! The results of `doctor`'s checks and their text report.

use postrider_service::metrics::Side;
use postrider_terminal::table::escape;
use serde::{Serialize, Serializer};

use super::list::Code;

/// The result of one check, and one element of the `--json` output.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// Serialised as a number such as `PR-012`. `None` if the check passed.
    #[serde(rename = "number")]
    pub(super) code: Option<Code>,
    /// A symbolic name for `code`.
    pub(super) key: Option<&'static str>,
    /// `postgres` or `broker`.
    pub(super) side: &'static str,
    pub(super) level: Level,
    /// What was found.
    pub(super) what: String,
    /// The consequence, or empty.
    pub(super) why: String,
    /// The statements and commands that fix the problem, in order.
    pub(super) cure: Vec<String>,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// The check passed.
    Ok,
    /// No action is required.
    Note,
    /// A relay can run, but the problem should be fixed.
    Warning,
    /// A relay cannot run safely.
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
    pub(super) fn new(code: Code, side: Side, level: Level, what: String, why: String) -> Self {
        Self { code: Some(code), key: Some(code.key()), level, why, ..Self::passed(side, what) }
    }

    pub(super) fn postgres(
        code: Code,
        level: Level,
        what: impl Into<String>,
        why: impl Into<String>,
    ) -> Self {
        Self::new(code, Side::Postgres, level, what.into(), why.into())
    }

    pub(super) fn broker(code: Code, level: Level, what: impl Into<String>, why: impl Into<String>) -> Self {
        Self::new(code, Side::Broker, level, what.into(), why.into())
    }

    /// Creates the finding for a check that passed.
    pub(super) fn passed(side: Side, what: impl Into<String>) -> Self {
        let (what, why, cure) = (what.into(), String::new(), Vec::new());
        Self { code: None, key: None, side: side.as_str(), level: Level::Ok, what, why, cure }
    }

    /// Appends a step to the suggested fix.
    pub(super) fn fix(self, step: impl Into<String>) -> Self {
        self.fixes([step.into()])
    }

    pub(super) fn fixes(mut self, steps: impl IntoIterator<Item = String>) -> Self {
        self.cure.extend(steps);
        self
    }

    /// Formats the finding as one line, escaping any control characters in text from a server.
    pub(super) fn line(&self) -> String {
        let why = if self.why.is_empty() { String::new() } else { format!(": {}", self.why) };
        escape(&format!("{}{why}", self.what))
    }

    pub(super) fn number(&self) -> String {
        self.code.map_or_default(Code::number)
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.number())
    }
}

/// Formats the findings as text, followed by a summary.
pub(super) fn report(findings: &[Finding]) -> String {
    let mut lines = Vec::new();
    for finding in findings {
        let (level, number, side) = (finding.level.as_str(), finding.number(), finding.side);
        lines.push(format!("{level:<8} {number:<6} {side:<9} {}\n", finding.line()));
        lines.extend(finding.cure.iter().map(|step| format!("  cure: {}\n", escape(step))));
    }
    lines.concat() + &summary(findings) + "\n"
}

/// Whether the checks of the relay's privileges were left out.
pub(super) fn has_operator_login(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.code == Some(Code::OperatorLogin))
}

/// States whether a relay can run.
pub(super) fn summary(findings: &[Finding]) -> String {
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    match (count(Level::Error), count(Level::Warning)) {
        (0, warnings) if has_operator_login(findings) => {
            format!("no errors, but the relay's login was not checked; warnings: {warnings}")
        }
        (0, 0) => "a relay can run safely".to_owned(),
        (0, warnings) => format!("a relay can run; warnings: {warnings}"),
        (errors, _) => format!("no relay can run safely; errors: {errors}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_ends_with_a_summary() {
        let passed = || Finding::passed(Side::Broker, "RabbitMQ takes messages");
        let of = |code, level, what, why| Finding::postgres(code, level, what, why);
        let wrong = || of(Code::NoSlot, Level::Error, "no slot", "nothing to read").fix("postrider init");
        let odd = || of(Code::SenderTimeout, Level::Warning, "no limit", "it waits for ever");
        assert_eq!(
            report(&[wrong(), passed()]),
            "error    PR-028 postgres  no slot: nothing to read\n  cure: postrider init\n\
             ok              broker    RabbitMQ takes messages\nno relay can run safely; errors: 1\n"
        );
        assert!(report(&[odd(), passed()]).ends_with("a relay can run; warnings: 1\n"));
        let note = of(Code::NewerServer, Level::Note, "not tested", "");
        assert!(report(&[passed(), note]).ends_with("a relay can run safely\n"));
    }

    #[test]
    fn json_has_number_and_key() {
        let finding = Finding::postgres(Code::NoSlot, Level::Error, "no slot", "");
        let json = serde_json::to_value(&finding).expect("to JSON");
        assert_eq!((&json["number"], &json["key"]), (&"PR-028".into(), &"slot_missing".into()));
        let json = serde_json::to_value(Finding::passed(Side::Broker, "")).expect("to JSON");
        assert!(json["number"].is_null() && json["key"].is_null(), "{json}");
    }
}

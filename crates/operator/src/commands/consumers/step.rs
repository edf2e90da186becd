//! A missing login, privilege or permission, as the command that provides it.

use std::fmt::Write as _;

use serde::Serialize;

/// No field contains a password.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Step {
    /// Where the command runs, such as "the database billing".
    pub(super) place: String,
    pub(super) command: String,
    /// Who may run it, if the current login may not.
    pub(super) left_to: Option<String>,
    /// False if the server could not be asked, so that the step may be unnecessary.
    pub(super) is_certain: bool,
}

/// Lists the commands under headings that say where and by whom they are run.
pub(super) fn describe(steps: &[Step]) -> String {
    let (mut text, mut last_heading) = (String::new(), String::new());
    for step in steps {
        let who = step.left_to.as_ref().map_or_default(|who| format!(", to be run by {who}"));
        let doubt = if step.is_certain { "" } else { ", unless it is already provided" };
        let heading = format!("in {}{who}{doubt}:\n", step.place);
        if heading != last_heading {
            text.push_str(&heading);
            last_heading = heading;
        }
        for line in step.command.lines() {
            writeln!(text, "  {line}").expect("writing to a String cannot fail");
        }
    }
    text
}

//! Reads and writes the recorded dumps.
//!
//! Most functions are the same in many releases, so [`BODIES`] has each function body once, below a label such as
//! `-- body postrider.cancel 2`. A stored dump has that label in place of the body.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{RELEASES, releases_with};

const BODIES: &str = "function-bodies.txt";
/// The start of a label. No other line of a recorded dump begins with `--`.
const LABEL: &str = "-- body ";
/// What `pg_dump` prints before the dollar quote that opens a body.
const BODY_START: &str = "    AS ";
/// Replaces the test's own name for the slot, publication and exchange.
const RECORDED_NAME: &str = "recorded_shop";

/// Returns the SQL of a stored dump, for a test with this name.
pub(super) fn read(path: &Path, name: &str) -> Result<String> {
    let stored = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    Ok(Bodies::read()?.assemble(&stored)?.replace(RECORDED_NAME, name))
}

/// Stores the dump of a test with this name.
pub(super) fn write(path: &Path, name: &str, dump: &str) -> Result<()> {
    let mut bodies = Bodies::read()?;
    let stored = bodies.extract(&dump.replace(name, RECORDED_NAME))?;
    bodies.write()?;
    Ok(fs::write(path, stored)?)
}

/// The function bodies by their labels. Both include their line breaks.
struct Bodies(BTreeMap<String, String>);

impl Bodies {
    fn read() -> Result<Self> {
        let text = fs::read_to_string(Path::new(RELEASES).join(BODIES))?;
        let mut bodies = Vec::new();
        for line in text.split_inclusive('\n') {
            if line.starts_with(LABEL) {
                bodies.push((line.to_owned(), String::new()));
            } else {
                let (_, body) = bodies.last_mut().context("find the first label")?;
                body.push_str(line);
            }
        }
        Ok(Self(bodies.into_iter().collect()))
    }

    fn write(&self) -> Result<()> {
        let text: String = self.0.iter().flat_map(|(label, body)| [label.as_str(), body.as_str()]).collect();
        Ok(fs::write(Path::new(RELEASES).join(BODIES), text)?)
    }

    /// Replaces each label with its body.
    fn assemble(&self, stored: &str) -> Result<String> {
        let mut dump = String::new();
        for line in stored.split_inclusive('\n') {
            if line.starts_with(LABEL) {
                dump.push_str(self.0.get(line).with_context(|| format!("find {line:?} in {BODIES}"))?);
            } else {
                dump.push_str(line);
            }
        }
        Ok(dump)
    }

    /// Replaces each body with its label.
    fn extract(&mut self, dump: &str) -> Result<String> {
        let (mut stored, mut function) = (String::new(), None);
        let mut lines = dump.split_inclusive('\n');
        while let Some(line) = lines.next() {
            if let Some(signature) = line.strip_prefix("CREATE FUNCTION ") {
                function = signature.split('(').next();
            }
            if line.starts_with(BODY_START)
                && let Some(function) = function.take()
            {
                let tag = line.split('$').nth(1).with_context(|| format!("find the body of {function}"))?;
                let (mut body, end) = (line.to_owned(), format!("${tag}$;\n"));
                while !body.ends_with(&end) {
                    body.push_str(lines.next().with_context(|| format!("find the end of {function}"))?);
                }
                stored.push_str(&self.label(function, body));
            } else {
                stored.push_str(line);
            }
        }
        Ok(stored)
    }

    /// Returns the label of a body. A new body gets the next number of its function.
    fn label(&mut self, function: &str, body: String) -> String {
        if let Some((label, _)) = self.0.iter().find(|(_, known)| **known == body) {
            return label.clone();
        }
        let prefix = format!("{LABEL}{function} ");
        let number = self.0.keys().filter(|label| label.starts_with(&prefix)).count() + 1;
        let label = format!("{prefix}{number}\n");
        self.0.insert(label.clone(), body);
        label
    }
}

#[test]
fn recording_a_dump_again_gives_the_stored_file() -> Result<()> {
    let mut bodies = Bodies::read()?;
    for file in ["database.dump", "polling.dump"] {
        for release in releases_with(file)? {
            let stored = fs::read_to_string(release.join(file))?;
            let dump = bodies.assemble(&stored)?;
            ensure!(bodies.extract(&dump)? == stored, "{file} of {} would change", release.display());
        }
    }
    Ok(())
}

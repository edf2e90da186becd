//! The minor releases of PostgreSQL with a known fault in logical decoding. The relay warns about them, and has no workaround.

use crate::error::{FatalProblem, Reason};
use crate::preflight::inspect::Inspection;
use crate::preflight::source_kind::Source;

/// Each major version with the minor release that corrects [`Fault::StaleCatalog`]. That correction causes
/// [`Fault::FailedAllocation`], which the following release corrects. Later major versions have neither fault.
const CORRECTED_IN: [(u32, u32); 4] = [(14, 18), (15, 13), (16, 9), (17, 5)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The walsender misses a change of the catalog if a transaction that writes to the table is open meanwhile.
    StaleCatalog,
    /// The walsender's cache invalidations multiply until it fails with `invalid memory alloc request size`.
    FailedAllocation,
}

/// Returns the fault of a server, and the first release without a known one. `version` looks like `15.4 (Debian 15.4-1)`.
fn fault_of(version: &str) -> Option<(Fault, String)> {
    let (major, rest) = version.split_once('.')?;
    let minor: u32 = rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()?;
    let (major, corrected) = CORRECTED_IN.into_iter().find(|(known, _)| major.parse() == Ok(*known))?;
    let fault = match minor.cmp(&corrected) {
        std::cmp::Ordering::Less => Fault::StaleCatalog,
        std::cmp::Ordering::Equal => Fault::FailedAllocation,
        std::cmp::Ordering::Greater => return None,
    };
    Some((fault, format!("{major}.{}", corrected + 1)))
}

impl Inspection {
    pub(crate) fn server_fault(&self) -> Option<Fault> {
        Some(fault_of(&self.server_version)?.0)
    }
}

/// Describes the server's known fault. Polling does not use logical decoding, so it is not affected.
pub fn known_server_fault(inspection: &Inspection) -> Option<FatalProblem> {
    let is_decoding = inspection.source().kind() == Source::Wal;
    let (fault, sound) = fault_of(&inspection.server_version).filter(|_| is_decoding)?;
    let what = format!("PostgreSQL {} has a known fault in logical decoding", inspection.server_version);
    let effect = match fault {
        Fault::StaleCatalog => {
            "it can silently omit the events of a table that is added to the publication while a transaction writes to it"
        }
        Fault::FailedAllocation => {
            "concurrent DDL can make the slot fail for good with \"invalid memory alloc request size\""
        }
    };
    Some(FatalProblem::new(
        Reason::SlotLost,
        what,
        format!("{effect}; upgrade the server to {sound} or later"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_faulty_release_is_recognized() {
        for (version, expected) in [
            ("14.0", Some((Fault::StaleCatalog, "14.19"))),
            ("14.17", Some((Fault::StaleCatalog, "14.19"))),
            ("14.18", Some((Fault::FailedAllocation, "14.19"))),
            ("14.19", None),
            ("15.12 (Debian 15.12-0+deb12u2)", Some((Fault::StaleCatalog, "15.14"))),
            ("15.13 (Debian 15.13-0+deb12u1)", Some((Fault::FailedAllocation, "15.14"))),
            ("15.14", None),
            ("16.8", Some((Fault::StaleCatalog, "16.10"))),
            ("16.9-custom", Some((Fault::FailedAllocation, "16.10"))),
            ("16.10", None),
            ("17.2", Some((Fault::StaleCatalog, "17.6"))),
            ("17.5", Some((Fault::FailedAllocation, "17.6"))),
            ("17.6", None),
            ("18.0", None),
            ("19rc1 (Debian 19~rc1-1.pgdg)", None),
        ] {
            let expected = expected.map(|(fault, sound)| (fault, sound.to_owned()));
            assert_eq!(fault_of(version), expected, "{version}");
        }
    }
}

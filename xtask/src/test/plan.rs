//! Assigns tests to tiers and groups them into processes, based on the names of their binaries and modules.
//!
//! | Name | Meaning |
//! | --- | --- |
//! | `extended` | Runs in the second tier, as does the binary `clients` |
//! | `versioned` | Runs again in the second tier, on the current server versions |
//! | `faults` | Breaks private servers, so it runs in a separate process |
//!
//! [`super::polling`] lists the tests that also run with the polling source.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use testenv::Source;

use super::binaries::{SECOND_TIER, TestBinary};
use super::polling;

/// The tests that the command line asks for.
pub(super) struct Selection {
    pub(super) first_tier: bool,
    pub(super) second_tier: bool,
    /// False when the user chose the server versions, which then apply to the whole run.
    pub(super) repeat_versioned: bool,
    pub(super) source: Source,
    pub(super) filters: Vec<String>,
}

impl Selection {
    pub(super) fn matches(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }
}

/// The part of the suite that a job belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    FirstTier,
    SecondTier,
    /// The second tier's repetition of version-sensitive tests.
    CurrentServers,
    /// Tests that both sources share, run with polling.
    Polling,
}

/// Tests of one binary that run in one process, where they can share servers.
pub(super) struct Job<'a> {
    pub(super) binary: &'a TestBinary,
    pub(super) group: Group,
    pub(super) faults: bool,
    pub(super) tests: Vec<&'a str>,
}

impl Job<'_> {
    /// The name under which a test is listed, filtered and reported.
    pub(super) fn label(&self, test: &str) -> String {
        let suffix = match self.group {
            Group::CurrentServers => " [current servers]",
            Group::Polling => " [polling]",
            Group::FirstTier | Group::SecondTier => "",
        };
        format!("{}/{} {test}{suffix}", self.binary.package, self.binary.target)
    }

    /// A rough relative duration, used only to order the jobs.
    fn cost(&self) -> usize {
        let per_test = match self.binary.target.as_str() {
            "unit" => 1,
            _ if self.faults => 400,
            _ => 100,
        };
        per_test * self.tests.len()
    }
}

/// Returns the selected tests as jobs, longest first.
pub(super) fn jobs<'a>(binaries: &'a [TestBinary], selection: &Selection) -> Vec<Job<'a>> {
    let mut jobs = BTreeMap::new();
    for (index, binary) in binaries.iter().enumerate() {
        for test in &binary.tests {
            let is_in =
                |name: &str| binary.target == name || test.rsplit("::").skip(1).any(|module| module == name);
            let extended = is_in("extended") || SECOND_TIER.contains(&binary.target.as_str());
            let faults = is_in("faults");
            let wal = selection.source == Source::Wal;
            let in_tier = if extended { selection.second_tier } else { selection.first_tier };
            let polled = if wal {
                selection.second_tier && polling::is_in_second_tier(binary, test)
            } else {
                in_tier && polling::is_shared(binary, test)
            };
            for (group, selected) in [
                (Group::FirstTier, wal && in_tier && !extended),
                (Group::SecondTier, wal && in_tier && extended),
                (
                    Group::CurrentServers,
                    wal && selection.second_tier && selection.repeat_versioned && is_in("versioned"),
                ),
                (Group::Polling, polled),
            ] {
                let job = Job { binary, group, faults, tests: Vec::new() };
                if selected && selection.matches(&job.label(test)) {
                    jobs.entry((index, group, faults)).or_insert(job).tests.push(test);
                }
            }
        }
    }
    let mut jobs: Vec<_> = jobs.into_values().collect();
    jobs.sort_by_key(|job| Reverse(job.cost()));
    jobs
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test labels of each planned job, joined by commas.
    fn plan(first_tier: bool, second_tier: bool, filters: &[&str]) -> Vec<String> {
        let binary = |target: &str, tests: &[&str]| TestBinary {
            package: "p".to_owned(),
            target: target.to_owned(),
            tests: tests.iter().map(ToString::to_string).collect(),
            ..TestBinary::default()
        };
        let binaries = [
            binary("real", &["extended_query::a", "m::extended::b", "versioned::c", "faults::d"]),
            binary("extended", &["e"]),
            binary("clients", &["f"]),
        ];
        let filters = filters.iter().map(ToString::to_string).collect();
        let selection =
            Selection { first_tier, second_tier, repeat_versioned: true, source: Source::Wal, filters };
        let labels =
            |job: &Job<'_>| job.tests.iter().map(|test| job.label(test)).collect::<Vec<_>>().join(", ");
        jobs(&binaries, &selection).iter().map(labels).collect()
    }

    #[test]
    fn the_first_tier_starts_with_fault_tests_and_omits_extended_tests() {
        assert_eq!(
            plan(true, false, &[]),
            ["p/real faults::d", "p/real extended_query::a, p/real versioned::c"]
        );
    }

    #[test]
    fn the_second_tier_runs_the_rest_and_repeats_versioned_tests() {
        let expected =
            ["p/real m::extended::b", "p/real versioned::c [current servers]", "p/extended e", "p/clients f"];
        assert_eq!(plan(false, true, &[]), expected);
    }

    #[test]
    fn polling_runs_the_shared_tests_and_the_second_tier_repeats_some() {
        let tests = ["relay::standby::a", "rabbitmq::b", "postgres::idle_slot::c"];
        let binaries = [TestBinary {
            package: "postrider".to_owned(),
            target: "faults".to_owned(),
            tests: tests.map(str::to_owned).into(),
            ..TestBinary::default()
        }];
        for (source, first_tier, count) in [(Source::Polling, true, 2), (Source::Wal, false, 1)] {
            let selection = Selection {
                first_tier,
                second_tier: true,
                repeat_versioned: true,
                source,
                filters: Vec::new(),
            };
            let planned: Vec<_> =
                jobs(&binaries, &selection).into_iter().map(|job| (job.group, job.tests)).collect();
            assert_eq!(planned, [(Group::Polling, tests[..count].to_vec())]);
        }
        assert!(polling::check_lists(&binaries).is_err());
    }

    #[test]
    fn filters_match_binary_and_test_names() {
        assert_eq!(plan(true, true, &["p/clients", "::d"]), ["p/real faults::d", "p/clients f"]);
    }
}

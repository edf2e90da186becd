//! Assigns tests to tiers and groups them into processes, based on the names of their binaries and modules.
//!
//! | Name | Meaning |
//! | --- | --- |
//! | `extended` | Runs in the second tier, as does the binary `clients` |
//! | `versioned` | Runs again in the second tier, on the current server versions |
//! | `faults` | Breaks private servers, so it runs in a separate process |
//!
//! [`super::polling`] lists the tests that also run with the polling source, [`super::permissions`] those that also run
//! on the newest RabbitMQ, and [`super::weekly`] those that do not run in CI.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use testenv::Source;

use super::binaries::{SECOND_TIER, TestBinary};
use super::{permissions, plain, polling, weekly};

/// This number divided by the number of workers is the highest cost of a job. A larger job would still be running after
/// the other workers have finished, and smaller ones would spend too much time on starting servers.
const COST_OF_A_ROUND: usize = 2400;

/// The tests that the command line asks for.
#[expect(clippy::struct_excessive_bools, reason = "each field is an independent choice")]
pub(super) struct Selection {
    pub(super) first_tier: bool,
    pub(super) second_tier: bool,
    pub(super) weekly: bool,
    /// False when the user chose the server versions, which then apply to the whole run.
    pub(super) repeat_versioned: bool,
    pub(super) source: Source,
    pub(super) filters: Vec<String>,
}

impl Selection {
    /// Returns true if the selection needs the second tier's tools, such as other languages and other server versions.
    pub(super) fn needs_all_tools(&self) -> bool {
        self.second_tier || self.weekly
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }
}

/// The part of the suite that a job belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// The tests that plain `cargo test` also runs.
    Plain,
    FirstTier,
    SecondTier,
    /// The second tier's repetition of version-sensitive tests.
    CurrentServers,
    /// The second tier's repetition of the tests of permissions.
    NextBroker,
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
            Group::NextBroker => " [next broker]",
            Group::Polling => " [polling]",
            Group::Plain | Group::FirstTier | Group::SecondTier => "",
        };
        self.binary.label(test) + suffix
    }

    /// Whether the job needs the machine to itself.
    pub(super) fn is_exclusive(&self) -> bool {
        self.tests.iter().any(|test| weekly::is_exclusive(&self.label(test)))
    }

    /// The sum of the tests' typical durations in seconds. It is used only to divide and to order the jobs.
    fn cost(&self) -> usize {
        let per_test = match (self.binary.target.as_str(), self.group) {
            ("unit", _) => 0,
            ("clients", _) => 40,
            (_, Group::SecondTier) => 20,
            _ if self.faults => 14,
            _ => 5,
        };
        per_test * self.tests.len()
    }
}

/// Returns the selected tests as jobs for this many workers. Unit tests come first, and then the longest jobs.
pub(super) fn jobs<'a>(binaries: &'a [TestBinary], selection: &Selection, workers: usize) -> Vec<Job<'a>> {
    let mut jobs = BTreeMap::new();
    for (index, binary) in binaries.iter().enumerate() {
        for test in &binary.tests {
            let is_in =
                |name: &str| binary.target == name || test.rsplit("::").skip(1).any(|module| module == name);
            let extended = is_in("extended") || SECOND_TIER.contains(&binary.target.as_str());
            let faults = is_in("faults");
            let wal = selection.source == Source::Wal;
            let own = if binary.is_plain && !plain::is_in_gated_module(&binary.label(test)) {
                Group::Plain
            } else if extended {
                Group::SecondTier
            } else {
                Group::FirstTier
            };
            let polled =
                if wal { polling::is_in_second_tier(binary, test) } else { polling::is_shared(binary, test) };
            for (group, applies, is_second) in [
                (own, wal, extended),
                (Group::CurrentServers, wal && selection.repeat_versioned && is_in("versioned"), true),
                (
                    Group::NextBroker,
                    wal && selection.repeat_versioned && permissions::contains(&binary.label(test)),
                    true,
                ),
                (Group::Polling, polled, wal || extended),
            ] {
                let job = Job { binary, group, faults, tests: Vec::new() };
                let label = job.label(test);
                let in_tier = match (is_second, weekly::contains(&label)) {
                    (false, _) => selection.first_tier,
                    (true, false) => selection.second_tier,
                    (true, true) => selection.weekly,
                };
                if applies && in_tier && selection.matches(&label) {
                    // The tests of a job run concurrently, so each exclusive test needs a job of its own.
                    let key = (index, group, faults, weekly::is_exclusive(&label).then_some(test));
                    jobs.entry(key).or_insert(job).tests.push(test);
                }
            }
        }
    }
    let mut jobs: Vec<_> = jobs.into_values().flat_map(|job| split(job, workers)).collect();
    jobs.sort_by_key(|job| (job.cost() > 0, Reverse(job.cost())));
    jobs
}

/// Divides a large job into equal parts. Each part runs in its own process and starts its own servers.
fn split(job: Job<'_>, workers: usize) -> Vec<Job<'_>> {
    let parts = (job.cost() * workers).div_ceil(COST_OF_A_ROUND);
    // The tests of the client libraries share their package builds, and coordinate them within the process.
    if parts <= 1 || job.binary.target == "clients" {
        return vec![job];
    }
    let size = job.tests.len().div_ceil(parts);
    job.tests.chunks(size).map(|tests| Job { tests: tests.to_vec(), ..job }).collect()
}

/// Returns the label of every test, including the labels of its runs with polling and on the current server versions.
pub(super) fn all_labels(binaries: &[TestBinary]) -> Vec<String> {
    let everything = Selection {
        first_tier: true,
        second_tier: true,
        weekly: true,
        repeat_versioned: true,
        source: Source::Wal,
        filters: Vec::new(),
    };
    let jobs = jobs(binaries, &everything, 1);
    jobs.iter().flat_map(|job| job.tests.iter().map(|test| job.label(test))).collect()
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
        let selection = Selection {
            first_tier,
            second_tier,
            weekly: false,
            repeat_versioned: true,
            source: Source::Wal,
            filters,
        };
        let labels =
            |job: &Job<'_>| job.tests.iter().map(|test| job.label(test)).collect::<Vec<_>>().join(", ");
        jobs(&binaries, &selection, 3).iter().map(labels).collect()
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
            ["p/clients f", "p/real m::extended::b", "p/extended e", "p/real versioned::c [current servers]"];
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
                weekly: false,
                repeat_versioned: true,
                source,
                filters: Vec::new(),
            };
            let planned: Vec<_> =
                jobs(&binaries, &selection, 3).into_iter().map(|job| (job.group, job.tests)).collect();
            assert_eq!(planned, [(Group::Polling, tests[..count].to_vec())]);
        }
        assert!(polling::check_lists(&binaries).is_err());
    }

    #[test]
    fn a_long_variant_runs_only_weekly_and_its_short_form_stays() {
        let binaries = [TestBinary {
            package: "postrider".to_owned(),
            target: "faults".to_owned(),
            tests: vec!["versioned::a".to_owned()],
            ..TestBinary::default()
        }];
        for (weekly, group) in [(false, Group::FirstTier), (true, Group::CurrentServers)] {
            let selection = Selection {
                first_tier: !weekly,
                second_tier: !weekly,
                weekly,
                repeat_versioned: true,
                source: Source::Wal,
                filters: Vec::new(),
            };
            assert_eq!(
                jobs(&binaries, &selection, 3).iter().map(|job| job.group).collect::<Vec<_>>(),
                [group]
            );
        }
        assert!(weekly::check_list(&all_labels(&binaries)).is_err());
    }

    #[test]
    fn each_exclusive_test_gets_a_job_of_its_own() {
        let tests = [
            "frameworks::celery",
            "conformance::catching_up::every_adapter",
            "conformance::catching_up::every_loop",
        ];
        let binaries = [TestBinary {
            package: "inbox".to_owned(),
            target: "clients".to_owned(),
            tests: tests.map(str::to_owned).into(),
            ..TestBinary::default()
        }];
        let selection = Selection {
            first_tier: false,
            second_tier: false,
            weekly: true,
            repeat_versioned: true,
            source: Source::Wal,
            filters: Vec::new(),
        };
        let planned: Vec<_> =
            jobs(&binaries, &selection, 3).into_iter().map(|job| (job.is_exclusive(), job.tests)).collect();
        assert_eq!(planned, [(false, vec![tests[0]]), (true, vec![tests[1]]), (true, vec![tests[2]])]);
    }

    #[test]
    fn a_test_without_a_gate_runs_as_with_plain_cargo() {
        let binaries = [TestBinary {
            package: "relay".to_owned(),
            target: "simulation".to_owned(),
            is_plain: true,
            tests: ["a", "extended::gated", "m::extended::b"].map(str::to_owned).into(),
            ..TestBinary::default()
        }];
        let selection = Selection {
            first_tier: true,
            second_tier: true,
            weekly: true,
            repeat_versioned: true,
            source: Source::Wal,
            filters: Vec::new(),
        };
        let planned: BTreeMap<_, _> =
            jobs(&binaries, &selection, 3).into_iter().map(|job| (job.group, job.tests)).collect();
        assert_eq!(planned[&Group::Plain], ["a", "m::extended::b"]);
        assert_eq!(planned[&Group::SecondTier], ["extended::gated"]);
    }

    #[test]
    fn a_long_job_is_split_into_more_parts_for_more_workers() {
        let binary = TestBinary::default();
        let sizes = |workers| {
            let job = Job { binary: &binary, group: Group::FirstTier, faults: false, tests: vec!["a"; 300] };
            split(job, workers).iter().map(|part| part.tests.len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(3), [150; 2]);
        assert_eq!(sizes(6), [75; 4]);
    }

    #[test]
    fn filters_match_binary_and_test_names() {
        assert_eq!(plan(true, true, &["p/clients", "::d"]), ["p/clients f", "p/real faults::d"]);
    }
}

//! Runs plans against a model of the broker and the record, with edits and interruptions between them.

use std::collections::BTreeSet;

use postrider_relay::matches_topic;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::*;

const PATTERNS: [&str; 6] = ["#", "a.#", "a.*", "a.x", "*.y", "b.x"];
const KEYS: [&str; 6] = ["a", "a.x", "a.y", "b.x", "b.y", "c"];
const RELAY: &str = "relay";

/// One section for each consumer, and whether it has `history = true`.
type File = Vec<(Description, bool)>;

fn section(number: usize, patterns: &[&str], exchange: Option<&str>) -> Description {
    Description {
        name: number.to_string(),
        queue: number.to_string(),
        exchange: exchange.map(str::to_owned),
        bindings: patterns.iter().map(ToString::to_string).collect(),
        partitions: None,
        has_inbox: true,
    }
}

fn file() -> impl Strategy<Value = File> {
    let exchanges = vec![None, None, None, Some(RELAY), Some("other")];
    let one = (subsequence(&PATTERNS[..], 1..=3), select(exchanges), prop::bool::weighted(0.2));
    prop::collection::vec(one, 3).prop_map(|sections| {
        let describe = |(number, (patterns, exchange, history)): (_, (Vec<_>, _, _))| {
            (section(number, &patterns, exchange), history)
        };
        sections.into_iter().enumerate().map(describe).collect()
    })
}

#[derive(Default)]
struct World {
    now_us: i64,
    records: Vec<Record>,
    queues: BTreeSet<usize>,
    /// Each with its consumer, exchange and pattern.
    bindings: BTreeSet<(usize, String, String)>,
    /// Each event that was ever owed, with its consumer, exchange, key and time.
    owed: BTreeSet<(usize, &'static str, &'static str, i64)>,
}

fn exchange(name: Option<&String>) -> String {
    name.map_or(RELAY, String::as_str).to_owned()
}

impl World {
    fn facts(&mut self, file: &File) -> Facts {
        for (description, _) in file.iter().skip(self.records.len()).cloned() {
            self.records.push(Record {
                description,
                patterns: Vec::new(),
                owner: String::new(),
                holds_back: None,
            });
        }
        let sections = file.iter().cloned().enumerate().map(|(at, (wanted, history))| Section {
            wanted,
            history,
            record: self.records[at].clone(),
            has_queue: self.queues.contains(&at),
            missing: Vec::new(),
            unbound: Vec::new(),
            since: None,
            excuse_before_us: None,
        });
        let routing = Routing { exchange: RELAY.to_owned(), optional_keys: Vec::new() };
        Facts { routing, has_past: true, sections: sections.collect(), undescribed: Vec::new() }
    }

    fn owes(&self, at: usize, on: &str, key: &str, us: i64) -> bool {
        self.records[at].patterns.iter().any(|owed| {
            let is_selected = exchange(owed.exchange.as_ref()) == on && matches_topic(&owed.pattern, key);
            is_selected && !owed.awaits_history() && owed.includes(Some(us))
        })
    }

    /// Sends one event of each route, and returns the routes that are owed to somebody.
    fn tick(&mut self) -> BTreeSet<(&'static str, &'static str)> {
        let mut routes = BTreeSet::new();
        for (on, key) in [RELAY, "other"].into_iter().flat_map(|on| KEYS.map(|key| (on, key))) {
            for at in 0..self.records.len() {
                if self.owes(at, on, key, self.now_us) {
                    let selects = |(own, name, pattern): &(_, String, String)| {
                        *own == at && name == on && matches_topic(pattern, key)
                    };
                    assert!(self.bindings.iter().any(selects), "{key} is owed to {at}, but not bound");
                    self.owed.insert((at, on, key, self.now_us));
                    routes.insert((on, key));
                }
            }
        }
        self.now_us += 1;
        routes
    }

    /// Applies the file. It stops after `limit` writes, which count separately for the broker and for the record.
    fn apply(&mut self, file: &File, mut limit: usize) {
        let plan = plan(&self.facts(file)).expect("plan");
        let mut lasting = self.tick();
        lasting.retain(|(on, key)| {
            let selects = |section: &Description| {
                exchange(section.exchange.as_ref()) == *on
                    && section.bindings.iter().any(|it| matches_topic(it, key))
            };
            file.iter().any(|(section, _)| selects(section))
        });
        for (Step { section: at, action }, is_record) in
            plan.steps.iter().flat_map(|step| [(step, false), (step, true)])
        {
            if limit == 0 {
                break;
            }
            limit -= 1;
            match action {
                _ if is_record => action.update(&mut self.records[*at], self.now_us, true),
                Action::Bind { patterns, .. } => self.bind(*at, patterns),
                Action::Unbind(Binding { exchange: name, pattern }) => {
                    self.bindings.remove(&(*at, exchange(name.as_ref()), pattern.clone()));
                }
                _ => {}
            }
            assert!(
                self.tick().is_superset(&lasting),
                "a key that both files select is owed to nobody after {action:?}"
            );
        }
        assert!(
            self.owed.iter().all(|&(at, on, key, us)| self.owes(at, on, key, us)),
            "an event was excused"
        );
    }

    fn bind(&mut self, at: usize, patterns: &[String]) {
        let on = exchange(self.records[at].description.exchange.as_ref());
        self.queues.insert(at);
        self.bindings.extend(patterns.iter().map(|pattern| (at, on.clone(), pattern.clone())));
    }

    /// Does what `consumers start` does for every consumer.
    fn start(&mut self) {
        for at in 0..self.records.len() {
            let waiting = self.records[at].patterns.iter().filter(|owed| owed.awaits_history());
            self.bind(at, &waiting.map(|owed| owed.pattern.clone()).collect::<Vec<_>>());
            self.records[at].finish_fill();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn edits_and_interruptions_lose_and_excuse_nothing(
        edits in prop::collection::vec((file(), 0..50_usize, any::<bool>()), 1..5),
        last in file(),
    ) {
        let mut world = World::default();
        for (file, limit, starts) in edits {
            world.apply(&file, limit);
            if starts && world.records.iter().all(|record| !record.patterns.is_empty()) {
                world.start();
            }
        }
        world.apply(&last, usize::MAX);
        world.start();
        world.apply(&last, usize::MAX);
        let described = last.iter().enumerate().flat_map(|(at, (section, _))| {
            section.bindings.iter().map(move |pattern| (at, exchange(section.exchange.as_ref()), pattern.clone()))
        });
        prop_assert_eq!(&world.bindings, &described.collect::<BTreeSet<_>>());
        for Step { action, .. } in plan(&world.facts(&last)).expect("plan").steps {
            prop_assert!(matches!(&action, Action::Bind { new, .. } if new.is_empty()), "{:?} is left", action);
        }
    }
}

#[test]
fn patterns_are_compared_by_the_keys_that_they_select() {
    for (one, other) in PATTERNS.into_iter().flat_map(|one| PATTERNS.map(|other| (one, other))) {
        let keys =
            |pattern| KEYS.into_iter().filter(|key| matches_topic(pattern, key)).collect::<BTreeSet<_>>();
        assert_eq!(covers(one, other), keys(one).is_superset(&keys(other)), "{one} {other}");
        assert_eq!(overlaps(one, other), !keys(one).is_disjoint(&keys(other)), "{one} {other}");
    }
}

#[test]
fn only_a_key_that_loses_its_last_binding_is_warned_of() {
    let file =
        |first, second| vec![(section(0, &[first], None), false), (section(1, &[second], None), false)];
    let mut world = World::default();
    world.apply(&file("a.x", "b.x"), usize::MAX);
    let mut warnings = |file: File, optional: &str| {
        let mut facts = world.facts(&file);
        facts.routing.optional_keys.push(optional.to_owned());
        plan(&facts).expect("plan").warnings.len()
    };
    assert_eq!(warnings(file("b.x", "a.*"), "c"), 0);
    assert_eq!(warnings(file("a.y", "b.x"), "c"), 1);
    assert_eq!(warnings(file("a.y", "b.x"), "a.#"), 0);
}

#[test]
fn since_applies_only_to_the_first_description() {
    let (mut world, file) = (World::default(), vec![(section(0, &["a.x"], None), false)]);
    world.apply(&file, usize::MAX);
    let mut facts = world.facts(&file);
    facts.sections[0].since = Some(Since::Time(1000));
    assert_eq!(intend(&facts, &facts.sections[0]).as_ref(), Ok(&world.records[0]));
    facts.sections[0].excuse_before_us = Some(1000);
    assert_eq!(intend(&facts, &facts.sections[0]).expect("plan").patterns[0].since_us, Some(1000));
}

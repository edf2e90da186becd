//! Decides which events each consumer is owed, and compares them with those that it has handled. Nothing here does I/O.
//!
//! A command takes effect at some moment while it runs. A consumer is therefore *owed* only the events that were written between
//! the end of the edit that gave it their key and the beginning of the edit that took it away. It *may* also get the events of
//! those edits, and earlier ones that the relay had yet to send.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail, ensure};

use super::edits::{Past, Section, Sections};

/// How many events an error lists.
const SHOWN_MAX: usize = 8;

/// An event that the application has written, and does not roll back.
struct Event {
    id: String,
    aggregate: String,
    key: &'static str,
    /// Its transaction lies between these two times.
    began: SystemTime,
    committed: Option<SystemTime>,
    /// When its row was found to be gone.
    pruned: Option<SystemTime>,
}

/// The time for which a consumer's section selects a key.
struct Period {
    key: &'static str,
    /// The number of the edit that has added the key.
    edit: usize,
    /// It includes the events that were retained when it was bound.
    has_past: bool,
    /// When the commands that add the key had ended.
    bound: Option<SystemTime>,
    /// When the edit that removes the key began, and when its commands had ended.
    removed: Option<SystemTime>,
    unbound: Option<SystemTime>,
    /// The consumer to which that edit has moved the key.
    heir: Option<char>,
}

impl Period {
    fn has_begun_for(&self, event: &Event) -> bool {
        let is_included = |bound| {
            if self.has_past {
                event.pruned.is_none_or(|pruned| pruned > bound)
            } else {
                event.began >= bound
            }
        };
        self.key == event.key && event.committed.is_some() && self.bound.is_some_and(is_included)
    }

    fn owes(&self, event: &Event) -> bool {
        self.has_begun_for(event) && self.removed.is_none_or(|removed| event.committed < Some(removed))
    }

    fn allows(&self, event: &Event) -> bool {
        self.key == event.key && self.unbound.is_none_or(|unbound| event.began < unbound)
    }
}

#[derive(Default)]
struct Account {
    periods: Vec<Period>,
    /// The indexes of the events whose effects its database has, in the order in which it has handled them.
    handled: Vec<usize>,
    /// The events that it had handled before a rebuild without being owed them. The inbox may or may not remember them.
    unowed: BTreeSet<usize>,
}

impl Account {
    fn owes(&self, event: &Event) -> bool {
        self.periods.iter().any(|period| period.owes(event))
    }

    fn has(&self, at: usize) -> bool {
        self.handled.contains(&at) || self.unowed.contains(&at)
    }

    /// The past of a new pattern is not ordered against the events that the consumer gets through its earlier patterns.
    fn may_swap(&self, pair: [&Event; 2]) -> bool {
        self.periods.iter().filter(|period| period.has_past).any(|new| {
            let earlier = || self.periods.iter().filter(|period| period.edit < new.edit);
            let is_past = |event: &&Event| {
                new.key == event.key
                    && new.bound.is_none_or(|bound| event.began < bound)
                    && !earlier().any(|period| period.owes(event))
            };
            pair.iter().any(is_past) && pair.iter().any(|event| earlier().any(|period| period.allows(event)))
        })
    }
}

/// All events, and what each consumer is owed and has handled.
pub(in crate::model) struct Ledger {
    origin: SystemTime,
    /// The events of an aggregate are in the order of their commits.
    events: Vec<Event>,
    by_id: BTreeMap<String, usize>,
    accounts: BTreeMap<char, Account>,
    edits: usize,
}

impl Ledger {
    pub(in crate::model) fn new(origin: SystemTime) -> Self {
        Self { origin, events: Vec::new(), by_id: BTreeMap::new(), accounts: BTreeMap::new(), edits: 0 }
    }

    /// Adds an event whose writer still holds the aggregate's lock, and returns its index.
    pub(in crate::model) fn write(
        &mut self,
        id: String,
        aggregate: String,
        key: &'static str,
        began: SystemTime,
    ) -> usize {
        self.by_id.insert(id.clone(), self.events.len());
        self.events.push(Event { id, aggregate, key, began, committed: None, pruned: None });
        self.events.len() - 1
    }

    pub(in crate::model) fn commit(&mut self, at: usize, time: SystemTime) {
        self.events[at].committed = Some(time);
    }

    /// Records that the operator begins to apply `sections` at `time`.
    pub(in crate::model) fn begin_edit(&mut self, sections: &Sections, past: &Past, time: SystemTime) {
        self.edits += 1;
        let mut heirs = BTreeMap::new();
        for (name, section) in sections {
            let periods = &mut self.accounts.entry(*name).or_default().periods;
            for key in section.keys() {
                let is_new = !periods.iter().any(|period| period.key == key && period.removed.is_none());
                let has_past = past.get(name).is_some_and(|keys| keys.contains(key));
                if is_new {
                    heirs.insert(key, *name);
                }
                if is_new || has_past {
                    let (bound, removed, unbound, heir) = Default::default();
                    periods.push(Period { key, edit: self.edits, has_past, bound, removed, unbound, heir });
                }
            }
        }
        for (name, account) in &mut self.accounts {
            let keys = sections.get(name).map_or_default(Section::keys);
            for period in
                account.periods.iter_mut().filter(|it| it.removed.is_none() && !keys.contains(it.key))
            {
                (period.removed, period.heir) = (Some(time), heirs.get(period.key).copied());
            }
        }
    }

    /// Records that `consumers start` has sent a consumer the past of its new patterns.
    pub(in crate::model) fn finish_start(&mut self, name: char, time: SystemTime) {
        for period in self.account(name).periods.iter_mut().filter(|period| period.has_past) {
            period.bound.get_or_insert(time);
        }
    }

    /// Records that all commands of the edits so far have succeeded.
    pub(in crate::model) fn finish_edit(&mut self, time: SystemTime) {
        for period in self.accounts.values_mut().flat_map(|account| &mut account.periods) {
            period.bound.get_or_insert(time);
            period.unbound = period.removed.and(period.unbound.or(Some(time)));
        }
    }

    pub(in crate::model) fn retire(&mut self, name: char) {
        self.accounts.remove(&name);
        for period in self.accounts.values_mut().flat_map(|account| &mut account.periods) {
            period.heir.take_if(|heir| *heir == name);
        }
    }

    /// Records that the inbox has let a consumer handle an event.
    pub(in crate::model) fn handle(&mut self, name: char, id: &str) -> Result<()> {
        let at =
            *self.by_id.get(id).with_context(|| format!("{name} got {id}, which was never committed"))?;
        let (account, event) = (&self.accounts[&name], &self.events[at]);
        ensure!(!account.handled.contains(&at), "{name} has handled {} twice", self.show(&[at]));
        let is_allowed = account.periods.iter().any(|period| period.allows(event));
        ensure!(is_allowed, "{name} is not bound for {}", self.show(&[at]));
        self.account(name).handled.push(at);
        Ok(())
    }

    /// Takes a consumer back to the earliest state from which the outbox still has every later event. Returns the events that it
    /// has lost, each with whether it is owed.
    pub(in crate::model) fn restore(&mut self, name: char) -> Vec<(String, bool)> {
        let handled = &self.accounts[&name].handled;
        let kept = handled.iter().rposition(|at| self.events[*at].pruned.is_some()).map_or(0, |at| at + 1);
        let lost = self.account(name).handled.split_off(kept);
        let events = lost.into_iter().map(|at| &self.events[at]);
        events.map(|event| (event.id.clone(), self.accounts[&name].owes(event))).collect()
    }

    /// Undoes the effects of the events from `since` on.
    pub(in crate::model) fn undo(&mut self, name: char, since: Option<SystemTime>) {
        let (account, events) = (self.accounts.entry(name).or_default(), &self.events);
        let is_undone = |at: &usize| Some(events[*at].began) >= since;
        let mut undone: Vec<_> = account.handled.extract_if(.., |at| is_undone(at)).collect();
        undone.extend(account.unowed.extract_if(.., is_undone));
        undone.retain(|at| !account.owes(&events[*at]));
        account.unowed.extend(undone);
    }

    /// Whether the outbox still has an event from `since` on that the consumer must receive.
    pub(in crate::model) fn owes_any(&self, name: char, since: Option<SystemTime>) -> bool {
        let mut events =
            self.events.iter().filter(|event| event.pruned.is_none() && Some(event.began) >= since);
        events.any(|event| self.accounts[&name].owes(event))
    }

    /// The time of the latest commit whose row has been pruned.
    pub(in crate::model) fn pruned_until(&self) -> Option<SystemTime> {
        self.events.iter().filter(|event| event.pruned.is_some()).filter_map(|event| event.committed).max()
    }

    pub(in crate::model) fn is_all_pruned(&self) -> bool {
        self.events.iter().all(|event| event.pruned.is_some())
    }

    pub(in crate::model) fn has_handled(&self, name: char, id: &str) -> bool {
        self.by_id.get(id).is_some_and(|at| self.accounts[&name].handled.contains(at))
    }

    /// Takes the ids of the rows that were read just after `time`, and fails if a consumer lacks an event that is not among them.
    pub(in crate::model) fn check_pruned(&mut self, rows: &BTreeSet<String>, time: SystemTime) -> Result<()> {
        for event in self.events.iter_mut().filter(|event| event.committed.is_some_and(|it| it < time)) {
            if !rows.contains(&event.id) {
                event.pruned.get_or_insert(time);
            }
        }
        self.check_all(|event| event.pruned.is_some()).context("keep the rows of the events that are lacking")
    }

    /// Fails if a consumer lacks an event that it is owed from before `time`.
    pub(in crate::model) fn check_consumer(&self, name: char, time: SystemTime) -> Result<()> {
        self.check_owed(name, |event| event.committed < Some(time))
    }

    /// Fails if any event from before `time` is lacking.
    pub(in crate::model) fn check_complete(&self, time: SystemTime) -> Result<()> {
        self.check_all(|event| event.committed < Some(time))
    }

    /// Fails if a consumer has handled two events that it is owed against the order of their aggregate.
    pub(in crate::model) fn check_order(&self) -> Result<()> {
        for (name, account) in &self.accounts {
            let mut seen = BTreeMap::<&str, BTreeSet<usize>>::new();
            for &at in account.handled.iter().filter(|at| account.owes(&self.events[**at])) {
                let event = &self.events[at];
                let before = seen.entry(&event.aggregate).or_default();
                if let Some(&later) =
                    before.range(at..).find(|it| !account.may_swap([event, &self.events[**it]]))
                {
                    bail!("{name} has handled two events in the wrong order: {}", self.show(&[later, at]));
                }
                before.insert(at);
            }
        }
        Ok(())
    }

    /// Formats a time as the seconds since the first edit.
    pub(in crate::model) fn clock(&self, time: Option<SystemTime>) -> String {
        let elapsed = time.and_then(|time| time.duration_since(self.origin).ok());
        elapsed.map_or_else(|| "-".to_owned(), |elapsed| format!("{:.3}", elapsed.as_secs_f64()))
    }

    fn account(&mut self, name: char) -> &mut Account {
        self.accounts.entry(name).or_default()
    }

    fn select(&self, is_selected: impl Fn(usize, &Event) -> bool) -> Vec<usize> {
        (0..self.events.len()).filter(|at| is_selected(*at, &self.events[*at])).collect()
    }

    fn check_owed(&self, name: char, is_due: impl Fn(&Event) -> bool) -> Result<()> {
        let account = &self.accounts[&name];
        let lacking = self.select(|at, event| is_due(event) && account.owes(event) && !account.has(at));
        ensure!(lacking.is_empty(), "{name} lacks {}", self.show(&lacking));
        Ok(())
    }

    /// Also requires that one of its two consumers has each event of a key that has moved.
    fn check_all(&self, is_due: impl Fn(&Event) -> bool) -> Result<()> {
        for (name, account) in &self.accounts {
            self.check_owed(*name, &is_due)?;
            for (period, heir) in account.periods.iter().filter_map(|period| Some((period, period.heir?))) {
                let lacking = self.select(|at, event| {
                    let has_moved = is_due(event) && period.has_begun_for(event) && period.allows(event);
                    has_moved && !account.has(at) && !self.accounts[&heir].has(at)
                });
                ensure!(lacking.is_empty(), "neither {name} nor {heir} has {}", self.show(&lacking));
            }
        }
        Ok(())
    }

    fn show(&self, indexes: &[usize]) -> String {
        let lines = indexes.iter().take(SHOWN_MAX).map(|at| {
            let Event { id, aggregate, key, began, committed, pruned } = &self.events[*at];
            let [began, committed, pruned] = [Some(*began), *committed, *pruned].map(|time| self.clock(time));
            format!("#{at} {id} {aggregate} {key}, written {began} to {committed}, pruned {pruned}")
        });
        format!("{} event(s):\n  {}", indexes.len(), lines.collect::<Vec<_>>().join("\n  "))
    }
}

impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pruned = self.select(|_, event| event.pruned.is_some()).len();
        write!(f, "{} events were written, and {pruned} pruned", self.events.len())?;
        for (name, account) in &self.accounts {
            write!(f, "\n{name} has handled {}", account.handled.len())?;
            for Period { key, has_past, bound, removed, unbound, .. } in &account.periods {
                let [bound, removed, unbound] = [*bound, *removed, *unbound].map(|time| self.clock(time));
                let past = if *has_past { " with its past" } else { "" };
                write!(f, "\n  {key}: bound {bound}{past}, removed {removed} to {unbound}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const KEY: &str = "invoice.paid";

    fn second(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number)
    }

    /// Moves the key from `a` to `b` between the seconds 10 and 20. Each event's id is the second in which it is written.
    fn ledger(handled: &[(char, &str)]) -> Result<Ledger> {
        let mut ledger = Ledger::new(second(0));
        for (name, began, ended) in [('a', 0, 1), ('b', 10, 20)] {
            let section = Section { bind: BTreeSet::from([KEY]), history: false };
            ledger.begin_edit(&Sections::from([(name, section)]), &Past::new(), second(began));
            ledger.finish_edit(second(ended));
        }
        for time in [2, 3, 15, 25] {
            let at = ledger.write(time.to_string(), "invoice/1".to_owned(), KEY, second(time));
            ledger.commit(at, second(time));
        }
        handled.iter().try_for_each(|(name, id)| ledger.handle(*name, id))?;
        Ok(ledger)
    }

    #[test]
    fn each_kind_of_wrong_delivery_is_found() {
        let check = |handled: &[(char, &str)]| {
            let ledger = ledger(handled)?;
            ledger.check_complete(second(30)).and_then(|()| ledger.check_order())
        };
        for heir in ['a', 'b'] {
            check(&[('a', "2"), ('a', "3"), (heir, "15"), ('b', "25")]).unwrap();
        }
        for (handled, expected) in [
            (&[('a', "2"), ('a', "3"), ('b', "25")][..], "neither a nor b"),
            (&[('a', "2"), ('a', "15"), ('b', "25")], "a lacks"),
            (&[('a', "3"), ('a', "2"), ('a', "15"), ('b', "25")], "wrong order"),
            (&[('a', "2"), ('a', "2")], "twice"),
            (&[('a', "25")], "not bound"),
        ] {
            let error = check(handled).unwrap_err().to_string();
            assert!(error.contains(expected), "{handled:?}: {error}");
        }
    }

    #[test]
    fn only_the_row_of_a_handled_event_may_be_pruned() {
        let mut ledger = ledger(&[('a', "2")]).unwrap();
        let mut rows = BTreeSet::from(["3", "15", "25"].map(str::to_owned));
        ledger.check_pruned(&rows, second(30)).unwrap();
        rows.remove("3");
        assert!(format!("{:#}", ledger.check_pruned(&rows, second(31)).unwrap_err()).contains("a lacks"));
    }
}

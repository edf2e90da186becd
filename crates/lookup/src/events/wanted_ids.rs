//! Finds the values of `--id` that select no row.

use std::collections::HashSet;

use postrider_postgres::quarantine::spellings::canonical_uuid;

/// The values of `--id` for which no row has been found yet.
#[derive(Default)]
pub struct WantedIds {
    given: Vec<String>,
    found: HashSet<String>,
}

impl WantedIds {
    pub fn new(ids: &[String]) -> Self {
        Self { given: ids.to_vec(), found: HashSet::new() }
    }

    /// Notes the id of a selected row, as PostgreSQL prints it.
    pub fn note(&mut self, id: Option<&str>) {
        if !self.given.is_empty() {
            self.found.extend(id.map(|id| id.trim_end().to_owned()));
        }
    }

    /// The ids that no row has had, in the spelling in which they were given.
    pub fn missing(&self) -> Vec<String> {
        let is_found = |id: &String| {
            let number = id.parse::<i64>().ok().map(|number| number.to_string());
            let spellings = [Some(id.trim_end().to_owned()), canonical_uuid(id), number];
            spellings.iter().flatten().any(|id| self.found.contains(id))
        };
        self.given.iter().filter(|id| !is_found(id)).cloned().collect()
    }
}

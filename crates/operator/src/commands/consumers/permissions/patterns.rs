//! Extends the regular expression of a RabbitMQ permission. This module performs no I/O.
//!
//! RabbitMQ may limit an expression to 1,024 bytes, so the names that differ only in their stem share one alternative, as in
//! `^(billing|mail)\.parked$`. The rest of the expression is kept as it is.

use std::collections::{BTreeMap, BTreeSet};

use regex_lite::Regex;

/// The expression that allows nothing.
const NOTHING: &str = "^$";

/// What may follow the stem of a name. A form comes before those with which it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Form {
    Everything,
    OrPartitionsAndExchange,
    OrPartitions,
    ParkedPartitions,
    Partitions,
    Parked,
    Exact,
}

const FORMS: [Form; 7] = [
    Form::Everything,
    Form::OrPartitionsAndExchange,
    Form::OrPartitions,
    Form::ParkedPartitions,
    Form::Partitions,
    Form::Parked,
    Form::Exact,
];

impl Form {
    fn suffix(self) -> &'static str {
        match self {
            Self::Everything => r"(\.\d+|\.partitions)?(\.parked)?",
            Self::OrPartitionsAndExchange => r"(\.\d+|\.partitions)?",
            Self::OrPartitions => r"(\.\d+)?",
            Self::ParkedPartitions => r"\.\d+\.parked",
            Self::Partitions => r"\.\d+",
            Self::Parked => r"\.parked",
            Self::Exact => "",
        }
    }

    /// The endings of the names that must be allowed, for a queue with this many partitions.
    fn endings(self, partitions: u16) -> Vec<String> {
        // Commands look for the first partition of any queue.
        let numbers = || (0..partitions.max(1)).map(|number| format!(".{number}"));
        match self {
            Self::Everything => [Self::OrPartitionsAndExchange, Self::ParkedPartitions, Self::Parked]
                .into_iter()
                .flat_map(|form| form.endings(partitions))
                .collect(),
            Self::OrPartitionsAndExchange => {
                numbers().chain([String::new(), ".partitions".to_owned()]).collect()
            }
            Self::OrPartitions => numbers().chain([String::new()]).collect(),
            Self::ParkedPartitions => numbers().map(|number| number + ".parked").collect(),
            Self::Partitions => numbers().collect(),
            Self::Parked => vec![".parked".to_owned()],
            Self::Exact => vec![String::new()],
        }
    }
}

/// The names of one exchange, or of some of a consumer's queues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Names {
    pub(super) stem: String,
    pub(super) form: Form,
    pub(super) partitions: u16,
}

impl Names {
    pub(super) fn exactly(name: &str) -> Self {
        Self { stem: name.to_owned(), form: Form::Exact, partitions: 0 }
    }

    /// An expression for these names alone.
    pub(super) fn pattern(&self) -> String {
        format!("^{}{}$", escape(&self.stem), self.form.suffix())
    }

    fn are_allowed_by(&self, regex: &Regex) -> bool {
        self.form
            .endings(self.partitions)
            .iter()
            .all(|ending| regex.is_match(&format!("{}{ending}", self.stem)))
    }
}

/// Returns an expression that also allows `needed`. It is `pattern` itself if nothing is missing.
pub(super) fn extend(pattern: &str, needed: &[Names]) -> String {
    let pattern = if pattern.is_empty() { NOTHING } else { pattern };
    // RabbitMQ uses PCRE. An expression that this parser does not understand is taken to allow nothing that we need.
    let regex = Regex::new(pattern).ok();
    let (other, mut stems) = split(pattern);
    let mut is_changed = false;
    for names in
        needed.iter().filter(|names| !regex.as_ref().is_some_and(|regex| names.are_allowed_by(regex)))
    {
        is_changed |= stems.entry(names.form).or_default().insert(escape(&names.stem));
    }
    if !is_changed {
        return pattern.to_owned();
    }
    let own =
        stems.iter().map(|(form, stems)| match &*stems.iter().map(String::as_str).collect::<Vec<_>>() {
            [stem] => format!("^{stem}{}$", form.suffix()),
            stems => format!("^({}){}$", stems.join("|"), form.suffix()),
        });
    other
        .filter(|other| *other != NOTHING)
        .map(str::to_owned)
        .into_iter()
        .chain(own)
        .collect::<Vec<_>>()
        .join("|")
}

/// Takes the alternatives that have one of our forms from the end of an expression. Returns the rest, and the escaped stems.
fn split(pattern: &str) -> (Option<&str>, BTreeMap<Form, BTreeSet<String>>) {
    let (mut rest, mut stems) = (Some(pattern), BTreeMap::<Form, BTreeSet<String>>::new());
    while let Some(text) = rest {
        let (before, last) = text.rfind("|^").map_or((None, text), |at| (Some(&text[..at]), &text[at + 1..]));
        // The bar may be escaped or quoted.
        if before.is_some_and(|before| before.ends_with('\\') || before.contains(r"\Q")) {
            break;
        }
        let Some((form, found)) = parse(last) else { break };
        stems.entry(form).or_default().extend(found);
        rest = before;
    }
    (rest, stems)
}

fn parse(alternative: &str) -> Option<(Form, Vec<String>)> {
    let body = alternative.strip_prefix('^')?.strip_suffix('$')?;
    FORMS.into_iter().find_map(|form| {
        let stem = body.strip_suffix(form.suffix())?;
        let stems = match stem.strip_prefix('(') {
            Some(group) => literals(group.strip_suffix(')')?)?,
            None => literals(stem).filter(|stems| stems.len() == 1)?,
        };
        Some((form, stems))
    })
}

/// Splits `a|b\.c` at its bars. Returns `None` if a part is empty or has another operator.
fn literals(text: &str) -> Option<Vec<String>> {
    let (mut all, mut characters) = (vec![String::new()], text.chars());
    while let Some(character) = characters.next() {
        match character {
            '|' => all.push(String::new()),
            '\\' => all.last_mut()?.extend(['\\', characters.next().filter(char::is_ascii_punctuation)?]),
            _ if is_plain(character) => all.last_mut()?.push(character),
            _ => return None,
        }
    }
    (!all.iter().any(String::is_empty)).then_some(all)
}

fn is_plain(character: char) -> bool {
    !character.is_ascii_punctuation() || "_-<>".contains(character)
}

fn escape(name: &str) -> String {
    name.chars().flat_map(|c| (!is_plain(c)).then_some('\\').into_iter().chain([c])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(stem: &str, form: Form) -> Names {
        Names { stem: stem.to_owned(), form, partitions: 2 }
    }

    #[test]
    fn only_missing_names_are_added() {
        let needed = [Names::exactly("a.b"), Names::exactly("c|^d")];
        for (pattern, extended) in [
            ("", r"^(a\.b|c\|\^d)$"),
            ("^$", r"^(a\.b|c\|\^d)$"),
            (".*", ".*"),
            ("^(a|c)", "^(a|c)"),
            ("^a", r"^a|^c\|\^d$"),
            ("^(?!a)x|^e$", r"^(?!a)x|^(a\.b|c\|\^d|e)$"),
            (r"x\|^e$", r"x\|^e$|^(a\.b|c\|\^d)$"),
            ("^e|f$", r"^e|f$|^(a\.b|c\|\^d)$"),
        ] {
            assert_eq!(extend(pattern, &needed), extended);
            assert_eq!(extend(extended, &needed), extended);
        }
        assert_eq!(extend("", &[]), "^$");
        assert_eq!(extend(r"^q\.0$", &[queue("q", Form::Partitions)]), r"^q\.\d+$|^q\.0$");
    }

    #[test]
    fn an_extension_allows_the_old_and_the_new_names_and_no_others() {
        let endings = Form::Everything.endings(2);
        let names: Vec<_> = ["a", "b.c", "bxc", "amq.gen", "z"]
            .iter()
            .flat_map(|stem| endings.iter().map(move |ending| format!("{stem}{ending}")))
            .collect();
        for (first, second) in FORMS.into_iter().flat_map(|first| FORMS.map(|second| (first, second))) {
            let (old, new) = (queue("a", first), queue("b.c", second));
            let before = format!(r"^amq\.|{}", old.pattern());
            let patterns =
                [extend(&before, std::slice::from_ref(&new)), format!("{before}|{}", new.pattern())];
            let [compact, plain] = patterns.map(|pattern| Regex::new(&pattern).expect("a valid expression"));
            assert!(new.are_allowed_by(&compact));
            for name in &names {
                assert_eq!(compact.is_match(name), plain.is_match(name), "{name} in {compact}");
            }
        }
    }

    #[test]
    fn eighty_consumers_fit_and_the_patterns_of_earlier_releases_shrink() {
        let all: Vec<_> =
            (0..80).map(|number| queue(&format!("consumer-{number}"), Form::OrPartitions)).collect();
        let earlier = all[..30].iter().map(Names::pattern).collect::<Vec<_>>().join("|");
        let pattern = (31..=80).fold(earlier, |pattern, count| extend(&pattern, &all[..count]));
        assert!(pattern.len() <= 1024, "{pattern}");
        assert_eq!(extend(&pattern, &all), pattern);
    }
}

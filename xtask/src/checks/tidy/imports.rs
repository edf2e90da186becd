//! Extracts module declarations and imports from Rust source text.
//!
//! Comments, literals and items under `#[cfg(test)]` or `#[cfg(doc)]` are skipped. `#[path]` attributes and
//! glob imports are not followed.

/// The modules and paths that one file refers to.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// Submodules declared with `mod name;`.
    pub(super) children: Vec<String>,
    /// Every imported name.
    pub(super) uses: Vec<Use>,
    /// Every path or identifier outside `use` declarations.
    pub(super) paths: Vec<Vec<String>>,
}

/// One leaf of a `use` tree.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Use {
    /// The path segments, such as `super`, `row`, `Cell`.
    pub(super) path: Vec<String>,
    /// The local name.
    pub(super) name: String,
    /// Whether this is a `pub use`.
    pub(super) reexported: bool,
}

impl Imports {
    /// Parses a source file.
    pub(super) fn of(text: &str) -> Self {
        let tokens = without_tests(&tokens(text));
        let mut imports = Self::default();
        let mut at = 0;
        while let Some(&word) = tokens.get(at) {
            let before = at.checked_sub(1).map_or("", |before| tokens[before]);
            let after = |steps: usize| tokens.get(at + steps).copied().unwrap_or_default();
            if word == "mod" && after(2) == ";" {
                imports.children.push(after(1).to_owned());
                at += 3;
            } else if word == "use" && after(1) != "<" {
                let reexported = matches!(before, "pub" | ")");
                at = imports.tree(&tokens, at + 1, &[], reexported);
            } else if is_name(word) && !matches!(before, "::" | ".") {
                let mut path = vec![word.to_owned()];
                at += 1;
                while tokens.get(at) == Some(&"::") && tokens.get(at + 1).is_some_and(|next| is_name(next)) {
                    path.push(tokens[at + 1].to_owned());
                    at += 2;
                }
                imports.paths.push(path);
            } else {
                at += 1;
            }
        }
        imports
    }

    /// Parses one branch of a `use` tree below `stem` and returns the index after it.
    fn tree(&mut self, tokens: &[&str], mut at: usize, stem: &[String], reexported: bool) -> usize {
        let mut path = stem.to_vec();
        while let Some(&word) = tokens.get(at) {
            at += 1;
            match word {
                "::" => {}
                "{" => {
                    while tokens.get(at).is_some_and(|&word| word != "}") {
                        at = self.tree(tokens, at, &path, reexported);
                        if tokens.get(at) == Some(&",") {
                            at += 1;
                        }
                    }
                    return at + 1;
                }
                "as" => {
                    let name = tokens.get(at).copied().unwrap_or_default().to_owned();
                    self.uses.push(Use { path, name, reexported });
                    return at + 1;
                }
                _ if is_name(word) => {
                    // `self` at the end of a branch is the stem.
                    if word != "self" || path.is_empty() {
                        path.push(word.to_owned());
                    }
                    if !matches!(tokens.get(at), Some(&"::" | &"as")) {
                        let name = path.last().cloned().unwrap_or_default();
                        self.uses.push(Use { path, name, reexported });
                        return at;
                    }
                }
                "*" => return at,
                // The end of the statement or of the branch.
                _ => return at - 1,
            }
        }
        at
    }
}

fn is_name(word: &str) -> bool {
    word.starts_with(|letter: char| letter == '_' || letter.is_alphabetic())
}

/// Removes items marked `#[cfg(test)]` or `#[cfg(doc)]`.
fn without_tests<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut kept = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let gate = tokens.get(at..at + 7);
        if !matches!(gate, Some(["#", "[", "cfg", "(", "test" | "doc", ")", "]"])) {
            kept.push(tokens[at]);
            at += 1;
            continue;
        }
        at += 7;
        let mut depth = 0_usize;
        while let Some(&word) = tokens.get(at) {
            at += 1;
            match word {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" => depth = depth.saturating_sub(1),
                "}" => {
                    depth = depth.saturating_sub(1);
                    if depth == 0 {
                        break;
                    }
                }
                ";" if depth == 0 => break,
                _ => {}
            }
        }
    }
    kept
}

/// Splits source text into identifiers, numbers, `::` and single punctuation characters.
fn tokens(text: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let taken = ignored_prefix_len(rest);
        if taken > 0 {
            rest = &rest[taken..];
            continue;
        }
        let size = if rest.starts_with("::") {
            2
        } else {
            let name = rest.find(|letter: char| letter != '_' && !letter.is_alphanumeric());
            name.unwrap_or(rest.len()).max(first.len_utf8())
        };
        tokens.push(&rest[..size]);
        rest = &rest[size..];
    }
    tokens
}

/// The length of the comment, literal, lifetime or whitespace at the start of `text`, or 0.
fn ignored_prefix_len(text: &str) -> usize {
    let to = |end: Option<usize>| end.unwrap_or(text.len());
    if text.starts_with(char::is_whitespace) {
        return to(text.find(|letter: char| !letter.is_whitespace()));
    }
    if text.starts_with("//") {
        return to(text.find('\n'));
    }
    if text.starts_with("/*") {
        return to(text.find("*/").map(|at| at + 2));
    }
    let literal = text.strip_prefix(['b', 'c']).unwrap_or(text);
    let prefix = text.len() - literal.len();
    if let Some(raw) = literal.strip_prefix('r') {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        if raw[hashes..].starts_with('"') {
            let end = format!("\"{}", "#".repeat(hashes));
            let body = &raw[hashes + 1..];
            return to(body.find(&end).map(|at| prefix + 1 + hashes + 1 + at + end.len()));
        }
    }
    if let Some(body) = literal.strip_prefix('"') {
        return to(closing(body, '"').map(|at| prefix + 1 + at));
    }
    if let Some(body) = literal.strip_prefix('\'') {
        let mut letters = body.chars();
        let is_letter = letters.next() == Some('\\') || letters.next() == Some('\'');
        if is_letter {
            return to(closing(body, '\'').map(|at| prefix + 1 + at));
        }
        return to(body
            .find(|letter: char| letter != '_' && !letter.is_alphanumeric())
            .map(|at| prefix + 1 + at));
    }
    0
}

/// The offset after the first unescaped `quote`.
fn closing(text: &str, quote: char) -> Option<usize> {
    let mut escaped = false;
    for (at, letter) in text.char_indices() {
        if letter == quote && !escaped {
            return Some(at + 1);
        }
        escaped = letter == '\\' && !escaped;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses(text: &str) -> Vec<(String, String, bool)> {
        let all = Imports::of(text).uses.into_iter();
        all.map(|one| (one.path.join("::"), one.name, one.reexported)).collect()
    }

    fn paths(text: &str) -> Vec<String> {
        Imports::of(text).paths.iter().map(|path| path.join("::")).collect()
    }

    #[test]
    fn every_branch_of_a_use_is_read() {
        let check = |text, expected: &[(&str, &str, bool)]| {
            let expected: Vec<_> =
                expected.iter().map(|&(path, name, on)| (path.to_owned(), name.to_owned(), on)).collect();
            assert_eq!(uses(text), expected, "{text}");
        };
        check("use crate::row::Cell;", &[("crate::row::Cell", "Cell", false)]);
        check("pub(crate) use row::Cell as Field;", &[("row::Cell", "Field", true)]);
        check(
            "use super::{a, b::{self, C}, d::*};",
            &[("super::a", "a", false), ("super::b", "b", false), ("super::b::C", "C", false)],
        );
        check("fn f() -> impl Sized + use<'_> {}", &[]);
    }

    #[test]
    fn comments_and_literals_are_skipped() {
        let text = r##"
            // crate::a /* */
            /* crate::b */
            const C: &str = "crate::c \" crate::d";
            const R: &str = r#"crate::e " crate::f"#;
            fn g<'x>(_: char, y: &'x u8) { h('"', b'\'', '\\'); crate::i::j(y.crate_k) }
        "##;
        let found = paths(text);
        assert!(found.iter().any(|path| path == "crate::i::j"), "{found:?}");
        assert!(!found.iter().any(|path| path.starts_with("crate::") && path != "crate::i::j"), "{found:?}");
        assert!(!found.iter().any(|path| path == "x"), "{found:?}");
    }

    #[test]
    fn tests_and_docs_are_passed_over() {
        let text = "
            mod a;
            #[cfg(test)]
            mod tests;
            #[cfg(doc)]
            use crate::Relay;
            #[cfg(test)]
            #[derive(Debug)]
            mod inner { fn f(_: [u8; 3]) { crate::b::c() } }
            mod d;";
        let found = Imports::of(text);
        assert_eq!(found.children, ["a", "d"]);
        assert_eq!(found.uses, []);
        assert!(!paths(text).iter().any(|path| path.starts_with("crate")));
    }
}

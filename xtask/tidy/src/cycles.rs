//! Finds import cycles between the files of a crate, imports against the order of its folders, and imports between
//! the commands.
//!
//! An import depends on the module that its path names and, for a re-export, also on the defining module.
//! Imports from a file's ancestor modules are ignored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::slice;

use anyhow::{Result, anyhow};

use super::imports::Imports;

/// A module's path in its crate; the root's is empty.
type Module = Vec<String>;

/// The longest chain of re-exports that is followed.
const STEPS: usize = 8;

/// The file whose modules may not import each other.
const COMMANDS: &str = "crates/operator/src/commands.rs";

/// Describes each cycle and each misdirected import in `files`, which maps paths to source text.
pub(super) fn violations(files: &BTreeMap<String, String>) -> Vec<String> {
    let roots = files.keys().filter(|path| is_root(path));
    roots
        .flat_map(|root| {
            Tree::of(root, files).map_or_else(|error| vec![format!("{error:#}")], |tree| tree.violations())
        })
        .collect()
}

/// Whether `path` is the root file of a library, binary, test or example.
fn is_root(path: &str) -> bool {
    let mut parts = path.rsplit('/');
    let (name, folder) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    matches!(name, "lib.rs" | "main.rs")
        || matches!(folder, "tests" | "examples" | "benches") && !path.contains("/src/")
}

/// The files of one crate.
#[derive(Default)]
struct Tree {
    files: BTreeMap<Module, (String, Imports)>,
    /// The folders that a table in a module's comments lists. Each may import only those before it.
    orders: Vec<Vec<Module>>,
}

impl Tree {
    fn of(root: &str, files: &BTreeMap<String, String>) -> Result<Self> {
        let mut tree = Self::default();
        let folder = root.rsplit_once('/').map_or("", |(folder, _)| folder);
        tree.add(root, Module::new(), folder, files)?;
        Ok(tree)
    }

    fn add(
        &mut self,
        path: &str,
        module: Module,
        folder: &str,
        files: &BTreeMap<String, String>,
    ) -> Result<()> {
        let Some(text) = files.get(path) else { return Ok(()) };
        let imports = Imports::of(text).map_err(|error| anyhow!("{path} is not valid Rust: {error}"))?;
        for child in &imports.children {
            let inner = format!("{folder}/{child}");
            for path in [format!("{inner}.rs"), format!("{inner}/mod.rs")] {
                self.add(&path, [&module[..], slice::from_ref(child)].concat(), &inner, files)?;
            }
        }
        let comments = text.lines().filter_map(|line| line.strip_prefix("//! ").or(line.strip_prefix("// ")));
        let rows = comments.skip_while(|line| !line.starts_with("| folder |"));
        let names = rows.filter_map(|row| Some(row.strip_prefix("| `")?.split_once('`')?.0.to_owned()));
        let path_of =
            |name: String| module.iter().cloned().chain(name.split("::").map(str::to_owned)).collect();
        self.orders.push(names.map(path_of).collect());
        self.files.insert(module, (path.to_owned(), imports));
        Ok(())
    }

    /// Reports the shortest cycle through each file that is not part of an already reported cycle, and then
    /// the imports from later folders.
    fn violations(&self) -> Vec<String> {
        let edges: BTreeMap<_, _> = self.files.keys().map(|module| (module, self.targets(module))).collect();
        let mut named = BTreeSet::new();
        let mut violations = Vec::new();
        for &start in edges.keys() {
            let Some(cycle) = cycle(start, &edges).filter(|_| !named.contains(start)) else { continue };
            let paths: Vec<&str> = cycle.iter().map(|&module| &*self.files[module].0).collect();
            violations.push(format!("{} imports itself through {}", paths[0], paths[1..].join(", then ")));
            named.extend(cycle);
        }
        for order in &self.orders {
            let rank = |module: &Module| order.iter().position(|folder| module.starts_with(folder));
            for (&module, targets) in &edges {
                let latest = targets.iter().filter_map(|&target| rank(target)).max();
                if let Some((_, later)) = rank(module).zip(latest).filter(|(own, latest)| latest > own) {
                    let (path, folder) = (&self.files[module].0, order[later].join("::"));
                    violations
                        .push(format!("{path} imports {folder}, which comes later in the order of folders"));
                }
            }
        }
        violations.extend(self.imports_between_commands(&edges));
        violations
    }

    fn imports_between_commands(&self, edges: &BTreeMap<&Module, BTreeSet<&Module>>) -> Vec<String> {
        let Some((parent, _)) = self.files.iter().find(|(_, (path, _))| path == COMMANDS) else {
            return Vec::new();
        };
        let command = |module: &Module| module.strip_prefix(&parent[..])?.first().cloned();
        let describe = |(&module, targets): (&&Module, &BTreeSet<&Module>)| {
            let own = command(module)?;
            let other = targets.iter().filter_map(|target| command(target)).find(|other| *other != own)?;
            let path = &self.files[module].0;
            Some(format!("{path} imports the command {other}; move what both need into a shared module"))
        };
        edges.iter().filter_map(describe).collect()
    }

    /// The modules that `module` imports, excluding its ancestors.
    fn targets(&self, module: &Module) -> BTreeSet<&Module> {
        let imports = &self.files[module].1;
        let is_used = |name: &String| imports.paths.iter().any(|path| path.first() == Some(name));
        let uses = imports.uses.iter().filter(|one| !one.reexported || is_used(&one.name));
        let paths = uses.map(|one| &one.path).chain(imports.paths.iter().filter(|path| path.len() > 1));
        let mut found = BTreeSet::new();
        for path in paths {
            self.follow(module, path, STEPS, &mut found);
        }
        found.retain(|target| !module.starts_with(target));
        found
    }

    /// Resolves `path` from `module` and adds every module on the way to `found`.
    fn follow<'a>(
        &'a self,
        module: &Module,
        path: &[String],
        steps: usize,
        found: &mut BTreeSet<&'a Module>,
    ) {
        let mut at = module.clone();
        let mut rest = path;
        while let [name, behind @ ..] = rest {
            match &**name {
                "crate" => at.clear(),
                "self" => {}
                "super" => drop(at.pop()),
                _ => {
                    let child = [&at[..], slice::from_ref(name)].concat();
                    if !self.files.contains_key(&child) {
                        break;
                    }
                    at = child;
                }
            }
            rest = behind;
        }
        let Some((here, (_, imports))) = self.files.get_key_value(&at) else { return };
        // If no segment was consumed, the path starts with an imported name or another crate.
        if rest.len() < path.len() {
            found.insert(here);
        }
        let Some(steps) = steps.checked_sub(1) else { return };
        let Some((name, behind)) = rest.split_first() else { return };
        for one in imports.uses.iter().filter(|one| one.name == *name && one.path != path) {
            self.follow(&at, &[&one.path[..], behind].concat(), steps, found);
        }
    }
}

/// Finds the shortest cycle through `start` by breadth-first search.
fn cycle<'a>(
    start: &'a Module,
    edges: &BTreeMap<&'a Module, BTreeSet<&'a Module>>,
) -> Option<Vec<&'a Module>> {
    let mut ways = VecDeque::from([vec![start]]);
    let mut seen = BTreeSet::new();
    while let Some(way) = ways.pop_front() {
        for &next in way.last().and_then(|last| edges.get(last)).into_iter().flatten() {
            if next == start {
                return Some(way);
            }
            if seen.insert(next) {
                ways.push_back([&way[..], &[next]].concat());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[(&str, &str)], expected: &[&str]) {
        let files = files.iter().map(|&(path, text)| (format!("c/src/{path}"), text.to_owned())).collect();
        assert_eq!(violations(&files), expected);
    }

    #[test]
    fn two_files_that_import_each_other_are_found() {
        let root = ("lib.rs", "mod a; mod b; mod c;");
        let cycle = ["c/src/a.rs imports itself through c/src/b.rs"];
        check(&[root, ("a.rs", "use crate::b::B;"), ("b.rs", "use super::a::A;")], &cycle);
        check(&[root, ("a.rs", "fn f() { crate::b::f() }"), ("b.rs", "use crate::a::{self, A};")], &cycle);
        check(&[root, ("a.rs", "use crate::b;"), ("b.rs", "use crate::c::C; // crate::a")], &[]);
        let tests = "#[cfg(test)] mod tests { use crate::a::A; }";
        check(&[root, ("a.rs", "use crate::b::B;"), ("b.rs", tests)], &[]);
    }

    #[test]
    fn a_module_can_order_its_own_folders() {
        let parent = ("m.rs", "// | folder |\n// | `a` |\n// | `b` |\nmod a; mod b;");
        let files = |a, b| [("lib.rs", "mod m;"), parent, ("m/a.rs", a), ("m/b.rs", b)];
        check(&files("", "use super::a::A;"), &[]);
        check(
            &files("use super::b::B;", ""),
            &["c/src/m/a.rs imports m::b, which comes later in the order of folders"],
        );
    }

    #[test]
    fn no_command_imports_another() {
        let files = [
            ("lib.rs", "mod commands; mod shared;"),
            ("shared.rs", ""),
            ("commands.rs", "mod find; mod verify;"),
            ("commands/find/mod.rs", "mod page; use self::page::Page; use crate::shared::Table;"),
            ("commands/find/page.rs", ""),
            ("commands/verify/mod.rs", "use super::find::page::Page;"),
        ];
        let files = files.map(|(path, text)| (format!("crates/operator/src/{path}"), text.to_owned()));
        let found = violations(&files.into());
        assert!(
            matches!(&found[..], [one] if one.contains("verify/mod.rs imports the command find")),
            "{found:?}"
        );
    }

    #[test]
    fn a_long_cycle_is_reported_once() {
        check(
            &[
                ("main.rs", "mod a; mod b; mod c; use a::A; fn main() { A }"),
                ("a.rs", "use crate::b::B;"),
                ("b.rs", "use crate::c::C;"),
                ("c.rs", "use crate::a::A;"),
            ],
            &["c/src/a.rs imports itself through c/src/b.rs, then c/src/c.rs"],
        );
    }

    #[test]
    fn a_folder_imports_only_those_listed_before_it() {
        let root =
            ("lib.rs", "//! | folder | purpose |\n//! | `a` | x |\n//! | `b` | y |\nmod a; mod b; mod c;");
        check(&[root, ("a.rs", "use crate::c::C;"), ("b.rs", "use crate::a::A;"), ("c.rs", "")], &[]);
        check(
            &[root, ("a.rs", "mod inner;"), ("a/inner.rs", "fn f() { crate::b::f() }"), ("b.rs", "")],
            &["c/src/a/inner.rs imports b, which comes later in the order of folders"],
        );
    }

    #[test]
    fn a_part_of_a_folder_can_be_listed_before_the_rest() {
        let root = ("lib.rs", "//! | folder |\n//! | `b::low` |\n//! | `a` |\n//! | `b` |\nmod a; mod b;");
        let files = |a, low| [root, ("a.rs", a), ("b.rs", "mod low;"), ("b/low.rs", low)];
        check(&files("use crate::b::low::L;", ""), &[]);
        check(
            &files("", "use crate::a::A;"),
            &["c/src/b/low.rs imports a, which comes later in the order of folders"],
        );
    }

    #[test]
    fn reexports_are_followed() {
        let cycle = ["c/src/a.rs imports itself through c/src/b.rs"];
        let root = ("lib.rs", "mod a; mod b; pub use a::A;");
        check(&[root, ("a.rs", "use crate::b::B;"), ("b.rs", "use crate::A;")], &cycle);
        let root = ("lib.rs", "mod a; mod b;");
        let inner = ("a/inner.rs", "pub struct A;");
        let outer = "mod inner; pub use inner::A;";
        // Importing a re-export from `a` still counts as a dependency on `a`.
        let both = format!("{outer} use crate::b::B;");
        check(&[root, ("a.rs", &both), inner, ("b.rs", "use crate::a::A;")], &cycle);
        check(&[root, ("a.rs", outer), inner, ("b.rs", "use crate::a::A;")], &[]);
    }

    #[test]
    fn imports_from_ancestors_are_ignored() {
        let root = ("lib.rs", "mod a;");
        let outer = ("a.rs", "mod b; mod c; struct A; fn f() { b::f() }");
        check(&[root, outer, ("a/b.rs", "use super::A;"), ("a/c.rs", "use super::b::B;")], &[]);
        check(
            &[root, outer, ("a/b.rs", "use super::c::C;"), ("a/c.rs", "use super::b::B;")],
            &["c/src/a/b.rs imports itself through c/src/a/c.rs"],
        );
    }
}

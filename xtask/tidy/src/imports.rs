//! Extracts module declarations and imports from Rust source text.
//!
//! Code under `#[cfg(test)]` or `#[cfg(doc)]` is skipped. `#[path]` attributes and glob imports are not followed.

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{
    Attribute, Field, Ident, ImplItem, Item, ItemMod, ItemUse, Macro, Path, Stmt, UseTree, Variant,
    Visibility,
};

/// The modules and paths that one file refers to.
#[derive(Debug, Default)]
pub(super) struct Imports {
    /// Submodules declared with `mod name;`.
    pub(super) children: Vec<String>,
    /// Every imported name.
    pub(super) uses: Vec<Use>,
    /// Every path outside `use` declarations.
    pub(super) paths: Vec<Vec<String>>,
    /// Whether the visited node has one of the attributes that exclude it.
    is_excluded: bool,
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
    pub(super) fn of(text: &str) -> syn::Result<Self> {
        let mut imports = Self::default();
        imports.visit_file(&syn::parse_file(text)?);
        Ok(imports)
    }

    /// Adds what `visit` finds in a node, unless the node is excluded.
    fn add_node(&mut self, visit: impl FnOnce(&mut Self)) {
        let mut node = Self::default();
        visit(&mut node);
        if !node.is_excluded {
            self.children.extend(node.children);
            self.uses.extend(node.uses);
            self.paths.extend(node.paths);
        }
    }

    /// Adds the leaves of the `use` tree below `stem`.
    fn add_uses(&mut self, tree: &UseTree, stem: &[String], reexported: bool) {
        // `self` at the end of a branch is the stem.
        let path_to = |name: &Ident| match name.to_string() {
            name if name == "self" && !stem.is_empty() => stem.to_vec(),
            name => [stem, &[name]].concat(),
        };
        match tree {
            UseTree::Path(branch) => self.add_uses(&branch.tree, &path_to(&branch.ident), reexported),
            UseTree::Group(group) => {
                group.items.iter().for_each(|tree| self.add_uses(tree, stem, reexported));
            }
            UseTree::Name(leaf) => {
                let path = path_to(&leaf.ident);
                let name = path.last().cloned().unwrap_or_default();
                self.uses.push(Use { path, name, reexported });
            }
            UseTree::Rename(leaf) => {
                self.uses.push(Use { path: path_to(&leaf.ident), name: leaf.rename.to_string(), reexported });
            }
            UseTree::Glob(_) => {}
        }
    }

    /// Adds everything that looks like a path in the arguments of a macro, which have no fixed syntax.
    fn add_tokens(&mut self, tokens: TokenStream) {
        let mut colons = 0;
        for token in tokens {
            match (&token, self.paths.last_mut()) {
                (TokenTree::Ident(name), Some(path)) if colons == 2 => path.push(name.to_string()),
                (TokenTree::Ident(name), _) => self.paths.push(vec![name.to_string()]),
                (TokenTree::Group(group), _) => self.add_tokens(group.stream()),
                _ => {}
            }
            colons =
                if matches!(token, TokenTree::Punct(mark) if mark.as_char() == ':') { colons + 1 } else { 0 };
        }
    }
}

impl Visit<'_> for Imports {
    fn visit_attribute(&mut self, attribute: &Attribute) {
        self.is_excluded |= attribute.path().is_ident("cfg")
            && attribute.parse_args::<Ident>().is_ok_and(|name| name == "test" || name == "doc");
    }

    fn visit_item(&mut self, item: &Item) {
        self.add_node(|node| visit::visit_item(node, item));
    }

    fn visit_impl_item(&mut self, item: &ImplItem) {
        self.add_node(|node| visit::visit_impl_item(node, item));
    }

    fn visit_stmt(&mut self, statement: &Stmt) {
        self.add_node(|node| visit::visit_stmt(node, statement));
    }

    fn visit_field(&mut self, field: &Field) {
        self.add_node(|node| visit::visit_field(node, field));
    }

    fn visit_variant(&mut self, variant: &Variant) {
        self.add_node(|node| visit::visit_variant(node, variant));
    }

    fn visit_item_mod(&mut self, module: &ItemMod) {
        if module.content.is_none() {
            self.children.push(module.ident.to_string());
        }
        visit::visit_item_mod(self, module);
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        self.add_uses(&item.tree, &[], !matches!(item.vis, Visibility::Inherited));
        visit::visit_item_use(self, item);
    }

    fn visit_path(&mut self, path: &Path) {
        self.paths.push(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &Macro) {
        self.visit_path(&call.path);
        self.add_tokens(call.tokens.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uses(text: &str) -> Vec<(String, String, bool)> {
        let all = Imports::of(text).unwrap().uses.into_iter();
        all.map(|one| (one.path.join("::"), one.name, one.reexported)).collect()
    }

    fn paths(text: &str) -> Vec<String> {
        Imports::of(text).unwrap().paths.iter().map(|path| path.join("::")).collect()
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
    fn paths_are_found_in_code_and_in_macros() {
        let text = r#"fn f(_: Vec<crate::a::A>) { crate::b::f(); m!("crate::no", (x: crate::c::C)); }"#;
        let found: Vec<_> = paths(text).into_iter().filter(|path| path.starts_with("crate")).collect();
        assert_eq!(found, ["crate::a::A", "crate::b::f", "crate::c::C"]);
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
        let found = Imports::of(text).unwrap();
        assert_eq!(found.children, ["a", "d"]);
        assert_eq!(found.uses, []);
        assert!(!paths(text).iter().any(|path| path.starts_with("crate")));
    }
}

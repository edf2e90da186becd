//! `cargo xtask book`: builds the manual with mdBook, and checks the links of the result.
//!
//! The pages also link to files outside `docs/`, which mdBook does not publish. The output therefore has the layout of
//! the checkout: the book is in `docs/`, and each linked file is added at its own path.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testenv::{install, process};
use xtask::workspace;

/// Builds the book and returns the path of its first page.
pub(crate) fn build(root: &Path) -> Result<PathBuf> {
    let output = workspace::target_folder(root)?.join("book");
    if output.exists() {
        fs::remove_dir_all(&output).context("remove the previous book")?;
    }
    let mut mdbook = Command::new(install::conda("mdbook=0.5")?.join("bin/mdbook"));
    process::run(mdbook.arg("build").arg(root.join("docs")).arg("--dest-dir").arg(output.join("docs")))?;
    let broken = Site { root, files: &workspace::files(root)?, output: &output }.follow_links()?;
    ensure!(broken.is_empty(), "follow the book's links:\n{}", broken.join("\n"));
    Ok(output.join("docs/index.html"))
}

/// The checkout and the built book. The paths of pages and link targets are relative to both.
struct Site<'a> {
    root: &'a Path,
    /// The files of the checkout that may be published.
    files: &'a [String],
    output: &'a Path,
}

impl Site<'_> {
    /// Adds the missing targets of all pages that the table of contents leads to, and returns the broken links.
    fn follow_links(&self) -> Result<Vec<String>> {
        let mut pending = vec![PathBuf::from("docs/toc.html")];
        let (mut seen, mut broken) = (BTreeSet::new(), Vec::new());
        while let Some(page) = pending.pop() {
            if !seen.insert(page.clone()) {
                continue;
            }
            let html = self.read(&page)?;
            for link in links(&html) {
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { Some(page.clone()) } else { resolve(&page, file) };
                match target.map(|target| self.publish(target)).transpose()?.flatten() {
                    Some(target) if self.has_anchor(&target, anchor)? => {
                        pending.extend(is_html(&target).then_some(target));
                    }
                    _ => broken.push(format!("{}: {link}", page.display())),
                }
            }
        }
        Ok(broken)
    }

    /// Returns the file that a link to `target` opens, after adding it from the checkout if necessary.
    fn publish(&self, target: PathBuf) -> Result<Option<PathBuf>> {
        if self.output.join(&target).is_file() {
            return Ok(Some(target));
        }
        let files = || self.files.iter().map(Path::new);
        let read =
            |path: &Path| fs::read(self.root.join(path)).with_context(|| format!("read {}", path.display()));
        // mdBook changes the extension of every link to a Markdown file.
        let markdown = target.with_extension("md");
        let (path, content) = if files().any(|file| file == target) {
            let content = read(&target)?;
            (target, content)
        } else if is_html(&target) && files().any(|file| file == markdown) {
            let text = String::from_utf8_lossy(&read(&markdown)?).replace('&', "&amp;").replace('<', "&lt;");
            (target, plain_page(&markdown, &text))
        } else {
            let entries = files().filter_map(|file| file.strip_prefix(&target).ok());
            let entries: Vec<_> =
                entries.map(|name| format!("<a href=\"{0}\">{0}</a>", name.display())).collect();
            if entries.is_empty() {
                return Ok(None);
            }
            (target.join("index.html"), plain_page(&target, &entries.join("\n")))
        };
        let file = self.output.join(&path);
        fs::create_dir_all(file.parent().unwrap_or(self.output))
            .and_then(|()| fs::write(&file, content))
            .with_context(|| format!("write {}", file.display()))?;
        Ok(Some(path))
    }

    fn has_anchor(&self, page: &Path, anchor: &str) -> Result<bool> {
        Ok(anchor.is_empty() || self.read(page)?.contains(&format!(" id=\"{anchor}\"")))
    }

    fn read(&self, page: &Path) -> Result<String> {
        fs::read_to_string(self.output.join(page)).with_context(|| format!("read {}", page.display()))
    }
}

fn is_html(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "html")
}

fn plain_page(title: &Path, html: &str) -> Vec<u8> {
    format!("<!doctype html><meta charset=\"utf-8\"><title>{}</title><pre>{html}</pre>\n", title.display())
        .into()
}

/// The destinations of a page's links and images, except those on other sites.
fn links(html: &str) -> impl Iterator<Item = &str> {
    let destinations = html.split('<').filter_map(|tag| {
        let (name, attributes) = tag.split_once('>')?.0.split_once(' ')?;
        let attribute = match name {
            "a" => "href=\"",
            "img" => "src=\"",
            _ => return None,
        };
        attributes.split_once(attribute)?.1.split('"').next()
    });
    destinations.filter(|link| !link.contains(':'))
}

/// The path that a relative link on `page` refers to, or `None` if it leaves the site.
fn resolve(page: &Path, link: &str) -> Option<PathBuf> {
    let mut path = page.parent()?.to_owned();
    for component in Path::new(link).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            Component::ParentDir if path.pop() => {}
            _ => return None,
        }
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use testenv::process::{Account, WorkDir};

    use super::*;

    #[test]
    fn linked_files_are_added_and_broken_links_are_reported() -> Result<()> {
        let folder = WorkDir::create("book", Account::current())?;
        let (root, output) = (folder.folder(), &folder.folder().join("book"));
        fs::create_dir_all(output.join("docs"))?;
        fs::create_dir(root.join("sql"))?;
        let files = ["README.md", "sql/a.sql"].map(str::to_owned);
        for file in &files {
            fs::write(root.join(file), "<a>")?;
        }
        let good = ["#top", "../README.html", "../sql", "https://example.com/"];
        let bad = ["#bottom", "gone.html", "../sql/b.sql", "../../README.md"];
        let links = good.iter().chain(&bad).map(|link| format!("<a id=\"top\" href=\"{link}\">"));
        fs::write(output.join("docs/toc.html"), links.collect::<String>())?;

        let broken = Site { root, files: &files, output }.follow_links()?;
        assert_eq!(broken, bad.map(|link| format!("docs/toc.html: {link}")));
        assert_eq!(fs::read_to_string(output.join("sql/a.sql"))?, "<a>");
        assert!(fs::read_to_string(output.join("README.html"))?.contains("<pre>&lt;a></pre>"));
        Ok(())
    }
}

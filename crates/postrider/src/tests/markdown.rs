//! Checks the links and the `postrider` commands in the Markdown files. External links are not fetched.

use std::path::{Path, PathBuf};

use clap::Parser as _;
use postrider_operator::Cli;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::pages;

#[derive(Default)]
struct Page {
    links: Vec<String>,
    anchors: Vec<String>,
    code_lines: Vec<String>,
}

impl Page {
    fn read(path: &Path) -> Page {
        let markdown = std::fs::read_to_string(path).expect("read a page");
        let (mut page, mut text) = (Page::default(), String::new());
        for event in Parser::new_ext(&markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Start(Tag::Heading { .. } | Tag::CodeBlock(_)) => text.clear(),
                Event::Text(part) | Event::Code(part) => text += &part,
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&text)),
                Event::End(TagEnd::CodeBlock) => {
                    page.code_lines.extend(text.replace("\\\n", "").lines().map(str::to_owned));
                }
                _ => {}
            }
        }
        page
    }
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    heading.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "")
}

/// Lists a directory, given relative to `docs/`.
fn entries(directory: &str) -> impl Iterator<Item = PathBuf> {
    let entries = pages::path(directory).read_dir().expect("list a directory");
    entries.map(|entry| entry.expect("read a directory entry").path())
}

fn is_markdown(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|extension| extension == "md")
}

fn markdown_files() -> impl Iterator<Item = PathBuf> {
    let readmes = entries("../crates").map(|directory| directory.join("README.md"));
    [".", "..", "../.github"].into_iter().flat_map(entries).chain(readmes).filter(|path| is_markdown(path))
}

#[test]
fn links_point_to_existing_files_and_headings() {
    let mut broken = Vec::new();
    for path in markdown_files() {
        for link in Page::read(&path).links.iter().filter(|link| !link.contains("://")) {
            let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor = || Page::read(&target).anchors.iter().any(|anchor| anchor == fragment);
            if !(target.exists() && (fragment.is_empty() || has_anchor())) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn every_page_is_within_two_links_of_the_readme() {
    const INDEX: &str = "SUMMARY.md";
    let readme = Page::read(&pages::path("../README.md"));
    assert!(readme.links.contains(&format!("docs/{INDEX}")), "link to docs/{INDEX} in the README");

    let links = Page::read(&pages::path(INDEX)).links;
    let is_linked = |path: &Path| path.ends_with(INDEX) || links.iter().any(|link| path.ends_with(link));
    let missing: Vec<_> = entries(".").filter(|path| is_markdown(path) && !is_linked(path)).collect();
    assert!(missing.is_empty(), "add to docs/{INDEX}: {missing:#?}");
}

#[test]
fn example_commands_have_valid_arguments() {
    let (mut checked, mut invalid) = (0, Vec::new());
    for path in markdown_files() {
        for line in Page::read(&path).code_lines {
            let command = line.trim_start_matches("$ ").trim_start_matches("sudo ");
            if command.starts_with("postrider ") {
                let args = shlex::Shlex::new(command).take_while(|word| !word.starts_with(['&', '|', '>']));
                checked += 1;
                if let Err(error) = Cli::try_parse_from(args) {
                    invalid.push(format!("{}: {line}: {}", path.display(), error.kind()));
                }
            }
        }
    }
    assert!(checked > 0 && invalid.is_empty(), "invalid commands: {invalid:#?}");
}

//! Copies the manual for the Debian package, without its links to files that only the repository has.

use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result};
use xtask::workspace;

/// The files and folders to copy. They keep their paths, so that the links between them work.
const COPIED: [&str; 4] = ["README.md", "LICENSE-APACHE", "LICENSE-MIT", "docs"];

/// The folders whose files `crates/postrider/Cargo.toml` installs beside the manual.
const ALSO_INSTALLED: [&str; 2] = ["crates/postrider/dist/grafana", "crates/postrider/dist/prometheus"];

/// Replaces the folder `out` with a copy of the manual.
pub(super) fn copy(root: &Path, out: &Path) -> Result<()> {
    if out.exists() {
        fs::remove_dir_all(out).context("remove the old manual")?;
    }
    for file in workspace::files(root)?.iter().map(Path::new).filter(|file| is_in(file, &COPIED)) {
        let folder = file.parent().context("find the folder of a file")?;
        let mut bytes = fs::read(root.join(file)).with_context(|| format!("read {}", file.display()))?;
        if file.extension().is_some_and(|extension| extension == "md") {
            bytes = without_dead_links(&String::from_utf8(bytes)?, root, folder).into_bytes();
        }
        fs::create_dir_all(out.join(folder)).context("create a folder for the manual")?;
        fs::write(out.join(file), bytes).with_context(|| format!("copy {}", file.display()))?;
    }
    Ok(())
}

fn is_in(file: &Path, places: &[&str]) -> bool {
    places.iter().any(|place| file.starts_with(place))
}

/// Replaces each link that would be dead with its text and its target's path. `folder` contains the page.
fn without_dead_links(page: &str, root: &Path, folder: &Path) -> String {
    let mut parts = page.split("](");
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if let Some((target, rest)) = part.split_once(')')
            && let Some(file) = resolve(folder, target)
            && root.join(&file).exists()
            && !is_in(&file, &COPIED)
            && !is_in(&file, &ALSO_INSTALLED)
            && let Some(bracket) = result.rfind('[')
        {
            result.remove(bracket);
            result.extend([" (`", &*file.to_string_lossy(), "` in the repository)", rest]);
        } else {
            result.extend(["](", part]);
        }
    }
    result
}

/// Returns a link's target as a path from the top of the repository, or `None` for a link within the page.
fn resolve(folder: &Path, target: &str) -> Option<PathBuf> {
    let relative = target.split('#').next().filter(|path| !path.is_empty())?;
    let mut path = folder.to_owned();
    for component in Path::new(relative).components() {
        if component == Component::ParentDir {
            path.pop();
        } else {
            path.push(component);
        }
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_files_outside_the_package_become_text() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let rewrite = |page| without_dead_links(page, &root, Path::new("docs"));
        let kept = "[a](#top) [b](cli.md#run) [c](../LICENSE-MIT) [d](shop/orders.py) [e](https://example.com/) \
                    [f](../crates/postrider/dist/grafana/postrider.json) func Consume[T any](ctx)";
        assert_eq!(rewrite(kept), kept);
        assert_eq!(
            rewrite("See [a](cli.md) and [the\nharness](../testenv/README.md#servers)."),
            "See [a](cli.md) and the\nharness (`testenv/README.md` in the repository)."
        );
    }
}

//! Installs pinned tools from crates.io into the user's cache directory.

use std::env;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use testenv::process;
use xtask::workspace;

/// Compiling these tools takes much longer than running them, so nothing is optimised. A tool's own manifest may
/// optimise its dependencies, which the settings for `"*"` override.
const QUICK_BUILD: [&str; 4] = [
    "profile.dev.debug=false",
    r#"profile.dev.package."*".opt-level=0"#,
    r#"profile.dev.package."*".debug-assertions=false"#,
    r#"profile.dev.package."*".overflow-checks=false"#,
];

/// Returns the path of the program `name`. The first call on a machine compiles it, which takes minutes.
pub(crate) fn install(name: &str, version: &str) -> Result<PathBuf> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache"))).context("find the home directory")?;
    let root = cache.join(format!("postrider/{name}-{version}"));
    let program = root.join("bin").join(name);
    if !program.exists() {
        let mut cargo = workspace::cargo();
        cargo.args(["install", "--debug", "--locked", name, "--version", version, "--root"]).arg(&root);
        cargo.args(QUICK_BUILD.iter().flat_map(|setting| ["--config", setting]));
        process::run(cargo.env("CARGO_INCREMENTAL", "0"))?;
    }
    Ok(program)
}

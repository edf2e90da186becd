//! Speeds up RabbitMQ's boot by preloading Erlang modules.
//!
//! RabbitMQ inspects every module of its dependencies and of all installed plugins. Loading a module on
//! demand searches the whole code path and copies the code tables, while a batch load does that once. The
//! node is therefore given the full module list at startup and a plugin directory with only the plugins it
//! needs.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::process::work_dir::WorkDir;

/// `rabbit_epmd_monitor` starts a helper VM at boot and every minute. Unsetting the variable keeps those VMs
/// from preloading too.
const UNSET_FLAGS: &str = "-eval 'os:unsetenv(\"ERL_AFLAGS\").' ";

/// Environment variables that enable preloading. The list is empty if the installation's layout is not
/// recognized.
pub(crate) fn environment(
    work_dir: &WorkDir,
    bin: &Path,
    plugins: &[&str],
) -> Result<Vec<(&'static str, String)>> {
    let Some((erlang, server)) = folders(bin) else { return Ok(Vec::new()) };
    let (erlang, server) = (applications(&erlang)?, applications(&server)?);
    // RabbitMQ starts Mnesia explicitly and does not list it as a dependency.
    let mut pending: Vec<String> =
        ["rabbit", "mnesia"].iter().chain(plugins).map(ToString::to_string).collect();
    let mut needed = BTreeMap::new();
    while let Some(name) = pending.pop() {
        let found = server.get(&name).or_else(|| erlang.get(&name));
        if let Some(folder) = found.filter(|_| !needed.contains_key(&name)) {
            pending.extend(dependencies(&folder.join(format!("ebin/{name}.app")))?);
            needed.insert(name, folder);
        }
    }
    let plugins_dir = work_dir.subfolder("plugins")?;
    let mut modules = String::new();
    for (name, folder) in needed {
        if server.contains_key(&name) {
            let link = plugins_dir.join(folder.file_name().context("name an application")?);
            symlink(folder, &link).with_context(|| format!("link {}", link.display()))?;
        }
        for file in names(&folder.join("ebin"))? {
            if let Some(module) = file.strip_suffix(".beam") {
                modules.extend([" ", module]);
            }
        }
    }
    let arguments =
        work_dir.write("preload", &format!("{UNSET_FLAGS}-s code ensure_modules_loaded{modules}\n"))?;
    Ok(vec![
        // erl(1) puts these flags before all other arguments.
        ("ERL_AFLAGS", format!("-args_file {}", arguments.display())),
        ("RABBITMQ_PLUGINS_DIR", plugins_dir.display().to_string()),
    ])
}

/// The application directories of Erlang and of RabbitMQ.
fn folders(bin: &Path) -> Option<(PathBuf, PathBuf)> {
    let server = bin.join("rabbitmq-server").canonicalize().ok()?.parent()?.parent()?.join("plugins");
    let erlang = crate::install::binaries::erlang_root(bin)?.join("lib");
    server.is_dir().then_some((erlang, server))
}

/// Maps application names to their `name-version` directories in `folder`.
fn applications(folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let all = names(folder)?.into_iter();
    Ok(all.filter_map(|name| Some((name.split_once('-')?.0.to_owned(), folder.join(&name)))).collect())
}

/// Reads the `applications` list from an app(4) resource file.
fn dependencies(description: &Path) -> Result<Vec<String>> {
    let text = fs::read_to_string(description).with_context(|| format!("read {}", description.display()))?;
    let list = text.split_once("{applications").and_then(|(_, rest)| rest.split_once('[')?.1.split_once(']'));
    let names = list.map_or("", |(list, _)| list).split(',').map(|name| name.trim().to_owned());
    Ok(names.filter(|name| !name.is_empty()).collect())
}

fn names(folder: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(folder).with_context(|| format!("read {}", folder.display()))?;
    Ok(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect())
}

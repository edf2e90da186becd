//! Finds installed programs on PATH and in the usual package and tarball locations.

use std::env;
use std::fs::DirEntry;
use std::path::{Path, PathBuf};

/// The directories with a link to each of Homebrew's packages, on Apple silicon, on Intel Macs and on Linux.
const HOMEBREW: [&str; 3] = ["/opt/homebrew/opt", "/usr/local/opt", "/home/linuxbrew/.linuxbrew/opt"];
const OLDEST_POSTGRES: u32 = 14;

/// The `bin` directory of the newest installed PostgreSQL server.
pub(crate) fn postgres() -> Option<PathBuf> {
    // Debian, a manual installation, and the PostgreSQL project's RPM packages.
    let places = [("/usr/lib/postgresql", ""), ("/usr/local/lib/postgresql", ""), ("/usr", "pgsql-")];
    let places = places.into_iter().chain(HOMEBREW.map(|opt| (opt, "postgresql@")));
    let versions = places.flat_map(|(parent, name)| numbered(Path::new(parent), name));
    let servers = versions.map(|(major, folder)| (major, folder.join("bin")));
    let has_server = |bin: &Path| bin.join("postgres").is_file() && bin.join("initdb").is_file();
    let newest = servers.filter(|(major, bin)| *major >= OLDEST_POSTGRES && has_server(bin)).max();
    newest.map(|(_, bin)| bin).or_else(|| {
        let usual = ["/usr/bin", "/usr/pgsql/bin", "/usr/local/pgsql/bin"].map(PathBuf::from);
        path().chain(usual).find(|bin| has_server(bin))
    })
}

/// The entries of `parent` whose name is `name` followed by a number, with that number.
pub(crate) fn numbered(parent: &Path, name: &str) -> Vec<(u32, PathBuf)> {
    let entries = parent.read_dir().into_iter().flatten().flatten();
    let number = |entry: &DirEntry| entry.file_name().to_str()?.strip_prefix(name)?.parse().ok();
    entries.filter_map(|entry| Some((number(&entry)?, entry.path()))).collect()
}

/// The directory of RabbitMQ's own scripts. The wrappers that Debian and Fedora put in `/usr/sbin` are unsuitable,
/// because they force the system user and data directory. They have no `rabbitmq-env` beside them.
pub(crate) fn rabbitmq() -> Option<PathBuf> {
    let usual =
        ["/usr/lib/rabbitmq/bin", "/usr/local/lib/rabbitmq/bin", "/opt/rabbitmq/sbin"].map(PathBuf::from);
    let homebrew = HOMEBREW.map(|opt| Path::new(opt).join("rabbitmq/sbin"));
    let mut folders = usual.into_iter().chain(homebrew).chain(["/usr/local/sbin".into()]).chain(path());
    folders.find(|bin| ["rabbitmq-server", "rabbitmq-env"].iter().all(|script| bin.join(script).is_file()))
}

/// The Erlang installation next to the RabbitMQ scripts in `rabbitmq_bin`, or else the system's.
pub fn erlang_root(rabbitmq_bin: &Path) -> Option<PathBuf> {
    let mut roots = Vec::new();
    if let Some(parent) = rabbitmq_bin.ancestors().nth(2) {
        roots.push(parent.join("erlang"));
        // Homebrew's package has the installation in a subdirectory, and may have a version in its name.
        roots.push(parent.join("erlang/lib/erlang"));
        roots.extend(numbered(parent, "erlang@").into_iter().max().map(|(_, opt)| opt.join("lib/erlang")));
    }
    roots.extend(["/usr/lib/erlang", "/usr/lib64/erlang", "/usr/local/lib/erlang"].map(PathBuf::from));
    roots.into_iter().find(|root| root.join("releases").is_dir())
}

/// Finds a program such as `epmd` in the Erlang installation that RabbitMQ uses, or else on PATH.
pub fn erlang_program(rabbitmq_bin: &Path, name: &str) -> Option<PathBuf> {
    let entries = erlang_root(rabbitmq_bin).and_then(|root| root.read_dir().ok());
    let runtimes = entries.into_iter().flatten().flatten().map(|entry| entry.path().join("bin"));
    runtimes.chain(path()).map(|bin| bin.join(name)).find(|program| program.is_file())
}

/// Finds pgbouncer. Debian installs it in `/usr/sbin`, which may not be on PATH.
pub fn pgbouncer() -> Option<PathBuf> {
    let usual = ["/usr/sbin", "/usr/local/sbin", "/opt/homebrew/bin"].map(PathBuf::from);
    path().chain(usual).map(|folder| folder.join("pgbouncer")).find(|program| program.is_file())
}

/// Finds libfaketime, which changes the clock that a process sees.
pub(crate) fn faketime() -> Option<PathBuf> {
    ["/usr/lib", "/usr/local/lib", "/usr/lib64"].iter().find_map(|root| {
        let folders = std::fs::read_dir(root).ok()?.filter_map(Result::ok).map(|entry| entry.path());
        let folders = folders.chain([PathBuf::from(root)]);
        folders.map(|folder| folder.join("faketime/libfaketime.so.1")).find(|library| library.is_file())
    })
}

/// Whether PATH has the program `name`.
pub fn on_path(name: &str) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    path().any(|folder| {
        let found = folder.join(name).metadata();
        found.is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    })
}

/// The directories on PATH.
pub fn path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).collect::<Vec<_>>().into_iter()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn erlang_is_found_among_homebrews_packages() {
        let temporary = tempfile::tempdir().expect("create a folder");
        let opt = temporary.path();
        for package in ["erlang@9", "erlang@27", "erlang"] {
            let root = opt.join(package).join("lib/erlang");
            fs::create_dir_all(root.join("releases")).unwrap();
            assert_eq!(erlang_root(&opt.join("rabbitmq/sbin")), Some(root));
        }
    }
}

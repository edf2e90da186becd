//! Finds installed programs on PATH and in the usual package and tarball locations.

use std::env;
use std::path::{Path, PathBuf};

/// The `bin` directory of the newest installed PostgreSQL server.
pub(crate) fn postgres() -> Option<PathBuf> {
    let mut versions: Vec<(u32, PathBuf)> = ["/usr/lib/postgresql", "/usr/local/lib/postgresql"]
        .iter()
        .filter_map(|folder| std::fs::read_dir(folder).ok())
        .flatten()
        .filter_map(Result::ok)
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path().join("bin"))))
        .filter(|(_, bin)| bin.join("postgres").is_file())
        .collect();
    versions.sort();
    versions.pop().map(|(_, bin)| bin).or_else(|| {
        let usual = ["/usr/pgsql/bin", "/usr/local/pgsql/bin", "/opt/homebrew/bin"].map(PathBuf::from);
        path().chain(usual).find(|bin| bin.join("postgres").is_file() && bin.join("initdb").is_file())
    })
}

/// The directory of RabbitMQ's own scripts. Debian's wrappers in `/usr/sbin` are unsuitable because they
/// force the system user and data directory.
pub(crate) fn rabbitmq() -> Option<PathBuf> {
    let usual = [
        "/usr/lib/rabbitmq/bin",
        "/usr/local/lib/rabbitmq/bin",
        "/opt/rabbitmq/sbin",
        "/usr/local/sbin",
        "/opt/homebrew/sbin",
    ]
    .map(PathBuf::from);
    usual.into_iter().chain(path()).find(|bin| bin.join("rabbitmq-server").is_file())
}

/// The Erlang installation next to the RabbitMQ scripts in `rabbitmq_bin`, or else the system's.
pub(crate) fn erlang_root(rabbitmq_bin: &Path) -> Option<PathBuf> {
    let sibling = rabbitmq_bin.ancestors().nth(2).map(|lib| lib.join("erlang"));
    let system = ["/usr/lib/erlang", "/usr/local/lib/erlang"].map(PathBuf::from);
    sibling.into_iter().chain(system).find(|root| root.is_dir())
}

/// Finds a program such as `epmd` in the Erlang installation that RabbitMQ uses, or else on PATH.
pub(crate) fn erlang_program(rabbitmq_bin: &Path, name: &str) -> Option<PathBuf> {
    let entries = erlang_root(rabbitmq_bin).and_then(|root| root.read_dir().ok());
    let runtimes = entries.into_iter().flatten().flatten().map(|entry| entry.path().join("bin"));
    runtimes.chain(path()).map(|bin| bin.join(name)).find(|program| program.is_file())
}

/// Finds pgbouncer. Debian installs it in `/usr/sbin`, which may not be on PATH.
pub(crate) fn pgbouncer() -> Option<PathBuf> {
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
pub(crate) fn on_path(name: &str) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    path().any(|folder| {
        let found = folder.join(name).metadata();
        found.is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    })
}

/// The directories on PATH.
pub(crate) fn path() -> impl Iterator<Item = PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).collect::<Vec<_>>().into_iter()
}

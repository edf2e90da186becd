//! The connection service file (`~/.pg_service.conf`) and the password file (`~/.pgpass`).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::error::{UrlError, invalid};
use super::parameters::{Environment, Parameters};

/// libpq's system directory is chosen when it is built. This is Debian's.
const SYSTEM_FOLDER: &str = "/etc/postgresql-common";

/// Fills unset parameters from the first file that defines `service`.
pub(super) fn apply_service(
    parameters: &mut Parameters,
    service: &str,
    home: Option<&Path>,
    env: Environment<'_>,
) -> Result<(), UrlError> {
    let explicit = env("PGSERVICEFILE").map(PathBuf::from);
    let user = explicit.clone().or_else(|| Some(home?.join(".pg_service.conf")));
    let system = Path::new(env("PGSYSCONFDIR").as_deref().unwrap_or(SYSTEM_FOLDER)).join("pg_service.conf");
    let header = format!("[{service}]");
    for path in user.into_iter().chain([system]) {
        let text = match crate::file::read_text(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == ErrorKind::NotFound && explicit.as_ref() != Some(&path) => continue,
            Err(e) => return Err(invalid("service", format!("read {}: {e}", path.display()))),
        };
        let mut lines = (1..)
            .zip(text.lines().map(str::trim))
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        if !lines.any(|(_, line)| line.starts_with(&header)) {
            continue;
        }
        for (number, line) in lines.take_while(|(_, line)| !line.starts_with('[')) {
            let source = format!("{} line {number}", path.display());
            let pair = line.split_once('=').filter(|(name, _)| *name != "service");
            match pair.map(|(name, value)| parameters.set_default(name, value, Some(&source))) {
                None | Some(Err(UrlError::Unknown(_))) => {
                    return Err(invalid("service", format!("expected parameter=value in {source}")));
                }
                Some(result) => result?,
            }
        }
        return Ok(());
    }
    Err(invalid(
        "service",
        "it is not defined in PGSERVICEFILE, ~/.pg_service.conf or the system's pg_service.conf",
    ))
}

/// Returns the password of the first line that matches `key`: host, port, database and user.
pub(super) fn find_password(path: &Path, key: [&str; 4]) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    // Like libpq, this does not check the permissions on Windows.
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::mode(&path.metadata().ok()?) & 0o077 != 0 {
        tracing::warn!(
            "ignoring the password file {}, because other users can access it; run chmod 600 on it",
            path.display()
        );
        return None;
    }
    let text = crate::file::read(path)
        .inspect_err(|error| tracing::warn!("ignoring the password file {}: {error}", path.display()))
        .ok()?;
    String::from_utf8_lossy(&text).lines().filter(|line| !line.starts_with('#')).find_map(|mut line| {
        for wanted in key {
            let (field, rest) = split_field(line);
            line = rest.filter(|_| field == wanted || line.starts_with("*:"))?;
        }
        Some(split_field(line).0)
    })
}

/// Unescapes the first field, and returns it with the text after its colon.
fn split_field(line: &str) -> (String, Option<&str>) {
    let (mut field, mut chars) = (String::new(), line.chars());
    while let Some(c) = chars.next() {
        match c {
            ':' => return (field, Some(chars.as_str())),
            '\\' => field.push(chars.next().unwrap_or(c)),
            _ => field.push(c),
        }
    }
    (field, None)
}

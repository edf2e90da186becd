//! Unpacks servers from Debian unstable and experimental, which have new versions before conda-forge does.
//!
//! A server is unpacked with all its libraries, including the C library. These suites change daily, so CI uses them only
//! for the tests of RabbitMQ's permissions.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::unpack::{self, PrivateApt};
use crate::{Tool, cache};

const CACHE: &str = "postrider-debian";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const MIRROR: &str = "http://deb.debian.org/debian";
const PATCHELF: &str = "patchelf";

/// The `bin` directory of a PostgreSQL major version.
pub(crate) fn postgres(major: u32) -> Result<PathBuf> {
    let (package, bin) = (format!("postgresql-{major}"), format!("usr/lib/postgresql/{major}/bin"));
    let prefix = cache::installation(CACHE, &package, |prefix| {
        download(prefix, &package, &package)?;
        unpack::relocate(Path::new(PATCHELF), prefix, &prefix.join(&bin))
    })?;
    Ok(prefix.join(bin))
}

/// The script directory of a RabbitMQ release series, or of its successor once Debian has replaced it.
pub(crate) fn rabbitmq(version: &str) -> Result<PathBuf> {
    let prefix = cache::installation(CACHE, &format!("rabbitmq-server-{version}"), |prefix| {
        download(prefix, "rabbitmq-server", &format!("rabbitmq-server={version}.*"))?;
        unpack::relocate_erlang(Path::new(PATCHELF), prefix)
    })?;
    Ok(prefix.join(unpack::RABBITMQ))
}

/// Unpacks `request` and its dependencies. Only packages built from `source` may come from experimental.
fn download(prefix: &Path, source: &str, request: &str) -> Result<()> {
    ensure!(
        Path::new(KEYRING).is_file(),
        "install {request} from Debian unstable: this needs apt and the package debian-archive-keyring"
    );
    Tool::PATCHELF.require()?;
    eprintln!("Unpacking {request} from Debian unstable into {}", prefix.display());
    let suites = ["unstable", "experimental"]
        .map(|suite| format!("deb [signed-by={KEYRING}] {MIRROR} {suite} main\n"));
    let preferences = format!("Package: src:{source}\nPin: release a=experimental\nPin-Priority: 500\n");
    let mut apt = PrivateApt::new(prefix)?;
    apt.use_sources(&suites.concat(), &preferences)?;
    apt.update()?;
    let packages = apt.resolve(&[request]).or_else(|error| {
        eprintln!("warning: failed to {error:#}; trying Debian's latest {source}");
        apt.resolve(&[source])
    })?;
    apt.unpack(&packages)
}

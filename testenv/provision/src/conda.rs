//! Installs conda-forge packages with micromamba, each in its own cached environment.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::{binaries, cache, command};

const CACHE: &str = "postrider-conda";

/// The test runner sets this variable for tests that must work without micromamba.
pub const FIRST_TIER: &str = "TESTENV_FIRST_TIER";

/// The prefix of the [`environment`] for `spec`, if it has been created.
pub(crate) fn existing(spec: &str) -> Option<PathBuf> {
    cache::existing(CACHE, spec)
}

/// Returns the prefix of an environment that contains `spec`, such as `postgresql=18`.
///
/// The first call on a machine blocks while micromamba creates the environment.
pub fn environment(spec: &str) -> Result<PathBuf> {
    if std::env::var_os(FIRST_TIER).is_some() {
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        // Unlike `eprintln!`, this is not captured by the test harness.
        writeln!(std::io::stderr(), "warning: {test} needs {spec}; move it to a module named `extended`")?;
    }
    cache::installation(CACHE, spec, |prefix| {
        ensure!(
            binaries::on_path("micromamba"),
            "install {spec}: micromamba is not on PATH. It is a single executable that needs no root access; see \
             https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
        );
        eprintln!("Installing {spec} from conda-forge into {}", prefix.display());
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]);
        command::output(create.arg("--prefix").arg(prefix).arg(spec)).map(drop)
    })
}

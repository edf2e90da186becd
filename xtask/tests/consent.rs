//! Checks that xtask asks before it downloads something. A script stands in for micromamba.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::Result;
use nix::pty::openpty;

const QUESTION: &str = "Download? [y/N]";
const MICROMAMBA: &str = "#!/bin/sh\nwhile [ \"$1\" != --prefix ]; do shift; done\n/bin/mkdir \"$2\"\n";

/// A directory that is both the PATH and the temporary directory of xtask.
struct Machine(PathBuf);

impl Machine {
    fn create() -> Result<Self> {
        // xtask would not use a temporary directory with a long path.
        let machine = Self(format!("/tmp/postrider-consent-{}", std::process::id()).into());
        fs::create_dir(&machine.0)?;
        let script = machine.0.join("micromamba");
        fs::write(&script, MICROMAMBA)?;
        for path in [&machine.0, &script] {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        Ok(machine)
    }

    /// Runs xtask, on a terminal if there is an `answer`. Returns whether it succeeded and whether it asked.
    fn xtask(&self, arguments: &str, answer: Option<&str>) -> Result<(bool, bool)> {
        let terminal = openpty(None, None)?;
        let mut keyboard = File::from(terminal.master);
        writeln!(keyboard, "{}", answer.unwrap_or_default())?;
        let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
        xtask.args(arguments.split(' ')).env_clear().env("PATH", &self.0).env("TMPDIR", &self.0);
        let output = xtask.stdin(answer.map_or_else(Stdio::null, |_| terminal.slave.into())).output()?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).contains(QUESTION)))
    }

    fn has_postgres(&self, major: u32) -> bool {
        let user = nix::unistd::Uid::effective();
        self.0.join(format!("postrider-conda-{user}/postgresql-{major}")).is_dir()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // A directory that is left behind does not affect the result.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_download_needs_consent_on_a_terminal() -> Result<()> {
    let machine = Machine::create()?;
    for arguments in ["demo --servers postgres=98", "test --extended", "shop", "dist", "book", "semver"] {
        assert_eq!(machine.xtask(arguments, Some(""))?, (false, true), "{arguments}");
    }
    assert_eq!(fs::read_dir(&machine.0)?.count(), 1, "a refusal leaves nothing behind");

    // Neither `--yes` nor the lack of a terminal is remembered, but an answer is.
    for (major, flag, answer, asks) in [
        (96, " --yes", Some("n"), false),
        (97, "", None, false),
        (98, "", Some("y"), true),
        (99, "", Some("n"), false),
    ] {
        let arguments = format!("install --servers postgres={major}{flag}");
        assert_eq!(machine.xtask(&arguments, answer)?, (true, asks), "{arguments}");
        assert!(machine.has_postgres(major), "{arguments}");
    }
    Ok(())
}

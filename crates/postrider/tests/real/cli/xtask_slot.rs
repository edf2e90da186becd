//! `cargo xtask slot` prints what `postrider slot` prints.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use testenv::relay::{Output, Program};

use crate::support::{BINARY, TestEnv, command, expect};

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A script that replaces cargo. It checks its arguments and runs the binary under test instead of rebuilding
/// it.
fn fake_cargo() -> String {
    let expected = "run --quiet --all-features --bin postrider --manifest-path";
    format!(
        "#!/bin/sh\n[ \"$1 $2 $3 $4 $5 $6\" = '{expected}' ] && [ \"$8\" = -- ] || exit 99\nshift 8\nexec '{BINARY}' \"$@\"\n"
    )
}

/// The output about this test's slot, without sizes and LSNs, which concurrent tests change.
fn comparable(output: &Output, name: &str) -> Vec<String> {
    let list = output.stdout.lines().filter(|line| line.contains(name));
    let lines = list.chain(output.stderr.lines());
    let amount = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit()) || word.ends_with('B');
    let args = lines.flat_map(str::split_whitespace).filter(|word| !amount(word)).map(str::to_owned);
    args.collect()
}

/// The path of the xtask binary. It is built on demand when the test runs outside `cargo xtask test`.
async fn xtask() -> Result<PathBuf> {
    let folder = Path::new(BINARY).parent().context("the binary lies in a folder")?;
    let xtask = folder.join("xtask");
    if !xtask.is_file() {
        let mut cargo = tokio::process::Command::new(env!("CARGO"));
        cargo.args(["build", "--quiet", "--all-features", "--bin", "xtask", "--target-dir"]);
        cargo.arg(folder.parent().context("the target directory")?).current_dir(CHECKOUT);
        let built = cargo.output().await.context("start cargo")?;
        ensure!(built.status.success(), "build xtask: {}", String::from_utf8_lossy(&built.stderr));
    }
    Ok(xtask)
}

mod extended {
    use super::*;

    #[tokio::test]
    async fn xtask_slot_matches_postrider_slot() -> Result<()> {
        let env = TestEnv::new("slot xtask").await?;
        let (binary, name) = (&env.admin, env.name());
        let path = tempfile::NamedTempFile::new()?.into_temp_path();
        std::fs::write(&path, fake_cargo()).context("write the script")?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
            .context("make it a program")?;
        let xtask = Program::new(xtask().await?)
            .env("CARGO", &path)
            .set("postgres.url", env.scope.admin_url())
            .set("postgres.slot", name)
            .set("postgres.publication", name);
        // The first command of each row gives both programs the same starting state.
        for (before, args, code) in [
            ("slot create", "slot list", 0),
            ("slot create", "slot list --json", 0),
            ("slot create", "slot create --json", 0),
            ("slot create", "slot drop", 2),
            ("slot create", "slot advance --to end", 2),
            ("slot create", "slot drop --yes", 0),
            ("slot list", "slot drop --yes", 1),
            ("slot create", "slot create", 0),
            ("slot create", "slot drip", 2),
        ] {
            let mut outputs = Vec::new();
            for program in [binary, &xtask] {
                expect(binary, before, 0).await?;
                let output = command(program, args).await?;
                ensure!(output.code == Some(code), "{args}: {output}");
                outputs.push(comparable(&output, name));
            }
            assert_eq!(outputs[0], outputs[1], "{args}");
        }
        expect(binary, "slot drop --yes", 0).await?;
        assert!(command(&xtask, "slot create").await?.stdout.starts_with(&format!("slot {name}: created\n")));
        Ok(())
    }
}

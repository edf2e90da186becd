//! Builds the release binary. It is static if the musl target is installed, and otherwise links to an old
//! glibc.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use super::tools::Tools;
use super::{output, run_verbose};

/// The oldest glibc that Rust supports (the rustc book, "Platform Support"). It covers Debian 8, Ubuntu 14.04
/// and RHEL 7.
const GLIBC: &str = "2.17";

/// The Cargo profile. It is not called `dist`, because Cargo would then build in the artifacts' directory.
pub(super) const PROFILE: &str = "release-lto";

/// A release build, split into an executable and its debug symbols.
pub(super) struct Binary {
    /// The target triple.
    pub(super) triple: String,
    /// A description of the required C library.
    pub(super) libc: String,
    /// Cargo's output directory.
    pub(super) folder: PathBuf,
    /// The stripped executable.
    pub(super) stripped: PathBuf,
    /// The debug symbols.
    pub(super) symbols: PathBuf,
}

impl Binary {
    pub(super) fn build(root: &Path, target: &Path, tools: &Tools) -> Result<Self> {
        let machine = std::env::consts::ARCH;
        let (musl, glibc) = (format!("{machine}-unknown-linux-musl"), format!("{machine}-unknown-linux-gnu"));
        let (triple, zig_triple, libc) = if has_std(&musl)? {
            (musl.clone(), musl, "no C library of the system: it is static".to_owned())
        } else {
            eprintln!(
                "there is no standard library for {musl} here (`rustup target add {musl}`): linking against an old glibc"
            );
            let zig_triple = format!("{glibc}.{GLIBC}");
            (glibc, zig_triple, format!("glibc {GLIBC} or later"))
        };
        let mut build = tools.cargo()?;
        build.args([
            "zigbuild",
            "--profile",
            PROFILE,
            "--locked",
            "--package",
            "postrider",
            "--target",
            &zig_triple,
        ]);
        if std::env::var_os("RUSTFLAGS").is_none() {
            build.env("RUSTFLAGS", remap_flags(root)?);
        }
        run_verbose(build.current_dir(root))?;
        let folder = target.join(&triple).join(PROFILE);
        let parts = folder.join("dist");
        fs::create_dir_all(&parts).with_context(|| format!("create {}", parts.display()))?;
        let binary = Self {
            triple,
            libc,
            stripped: parts.join("postrider"),
            symbols: parts.join("postrider.debug"),
            folder,
        };
        binary.split_symbols()?;
        Ok(binary)
    }

    /// Moves the symbols to a separate file, which debuggers find next to the binary or in `/usr/lib/debug`.
    fn split_symbols(&self) -> Result<()> {
        let built = self.folder.join("postrider");
        let objcopy = || Command::new("objcopy");
        run_verbose(objcopy().arg("--only-keep-debug").arg(&built).arg(&self.symbols))?;
        let link = format!("--add-gnu-debuglink={}", self.symbols.display());
        run_verbose(objcopy().args(["--strip-all", &link]).arg(&built).arg(&self.stripped))
    }

    /// The name of an artifact of this build.
    pub(super) fn name(&self, ending: &str) -> String {
        format!("postrider-{}-{}{ending}", env!("CARGO_PKG_VERSION"), self.triple)
    }
}

/// Whether the standard library for `triple` is installed.
fn has_std(triple: &str) -> Result<bool> {
    let library = output(Command::new("rustc").args(["--print", "target-libdir", "--target", triple]))?;
    let library = String::from_utf8(library).context("read the name of a folder")?;
    let Ok(mut files) = fs::read_dir(library.trim()) else { return Ok(false) };
    Ok(files.any(|file| file.is_ok_and(|file| file.file_name().to_string_lossy().starts_with("libstd-"))))
}

/// Compiler flags that keep the build machine's paths out of panic messages.
fn remap_flags(root: &Path) -> Result<String> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    let sources = home.context("find the folder of cargo: set CARGO_HOME")?.join("registry/src");
    let mut flags = Vec::new();
    for registry in fs::read_dir(&sources).with_context(|| format!("read {}", sources.display()))? {
        flags.push((registry.context("read the folder of a registry")?.path(), "/crates"));
    }
    flags.push((root.to_owned(), "/postrider"));
    let mut words = Vec::new();
    for (from, to) in flags {
        let from = from.to_str().filter(|from| !from.contains(char::is_whitespace));
        let Some(from) = from else { bail!("remap source paths: they must be UTF-8 and contain no spaces") };
        words.push(format!("--remap-path-prefix={from}={to}"));
    }
    Ok(words.join(" "))
}

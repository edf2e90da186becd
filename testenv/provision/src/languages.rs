//! Prepares test programs written in Python, JavaScript, Java and Go. These functions block while they
//! download or build.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

use crate::command::run;
use crate::lock::Lock;
use crate::{Tool, binaries, cache, conda};

/// The interpreter comes from conda-forge, because the servers' users cannot run one that is in a home directory.
const PYTHON: &str = "python=3.15";
const PYTHON_DRIVERS: [&str; 2] = ["psycopg[binary]==3.3.11", "pika==1.5.2"];
/// A copy of the lock file from the last `npm ci`, used to detect changes.
const INSTALLED_FROM: &str = "node_modules/.installed-from.json";
/// The pip target directory, and a copy of the requirements from the last installation.
const PYTHON_PACKAGES: [&str; 2] = ["python_packages", "python_packages/.installed-from.txt"];

/// Returns a Python interpreter that can import psycopg and pika.
pub fn python() -> Result<PathBuf> {
    let interpreter = conda::environment(PYTHON)?.join("bin/python3");
    let spec = format!("{PYTHON} {}", PYTHON_DRIVERS.join(" "));
    let environment = cache::installation("postrider-python", &spec, |prefix| {
        run(Command::new(interpreter).args(["-m", "venv"]).arg(prefix))?;
        run(Command::new(prefix.join("bin/pip")).args(["install", "--quiet"]).args(PYTHON_DRIVERS))
    })?;
    Ok(environment.join("bin/python3"))
}

/// Installs `folder/requirements.txt` for the [`python`] interpreter and returns the directory to put on
/// `PYTHONPATH`.
pub fn python_packages(folder: &Path) -> Result<PathBuf> {
    pip_install(&python()?, folder)
}

/// Like [`python_packages`], but for any interpreter.
pub fn pip_install(python: &Path, folder: &Path) -> Result<PathBuf> {
    let list = folder.join("requirements.txt");
    let wanted = fs::read(&list).context("read the list of Python's packages")?;
    let [packages, installed_from] = PYTHON_PACKAGES.map(|path| folder.join(path));
    let _lock = Lock::take("postrider-pip")?;
    if fs::read(&installed_from).ok().as_ref() != Some(&wanted) {
        if packages.exists() {
            fs::remove_dir_all(&packages).with_context(|| format!("remove {}", packages.display()))?;
        }
        eprintln!("+ pip install (in {})", folder.display());
        let mut pip = Command::new(python);
        pip.args(["-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target"]).arg(&packages);
        let done = pip.arg("--requirement").arg(&list).stdin(Stdio::null()).output().context("start pip")?;
        if !done.status.success() {
            bail!(
                "install the packages of {} by `{} -m pip`, which needs PyPI: {}",
                list.display(),
                python.display(),
                String::from_utf8_lossy(&done.stderr)
            );
        }
        fs::write(&installed_from, &wanted).with_context(|| format!("write {}", installed_from.display()))?;
    }
    Ok(packages)
}

/// Installs the npm packages locked in `folder` and returns the Node.js program.
pub fn node(folder: &Path) -> Result<PathBuf> {
    Tool::NODE.require()?;
    let wanted = fs::read(folder.join("package-lock.json")).context("read the lock file of npm")?;
    let installed_from = folder.join(INSTALLED_FROM);
    let _lock = Lock::take("postrider-npm")?;
    if fs::read(&installed_from).ok().as_ref() != Some(&wanted) {
        npm_ci(folder)?;
        fs::write(&installed_from, &wanted).with_context(|| format!("write {}", installed_from.display()))?;
    }
    Ok(PathBuf::from("node"))
}

/// Fetches the dependencies in `folder/pom.xml`, compiles the Java files there, and returns a command that
/// runs `class`.
pub fn java(folder: &Path, class: &str) -> Result<Command> {
    Tool::JDK.require()?;
    Tool::MAVEN.require()?;
    let _lock = Lock::take("postrider-java")?;
    let sources = sources(folder, "java")?;
    let built_from = folder.join("target/built-from");
    let mut wanted = fs::read(folder.join("pom.xml")).context("read the list of Java's packages")?;
    for source in &sources {
        wanted.extend(fs::read(source).with_context(|| format!("read {}", source.display()))?);
    }
    if fs::read(&built_from).ok().as_ref() != Some(&wanted) {
        let fetch =
            ["--quiet", "--batch-mode", "dependency:copy-dependencies", "-DoutputDirectory=target/jars"];
        run(Command::new("mvn").args(fetch).current_dir(folder))?;
        let compile = ["-cp", "target/jars/*", "-d", "target/classes"];
        run(Command::new("javac").args(compile).args(sources).current_dir(folder))?;
        fs::write(&built_from, &wanted).with_context(|| format!("write {}", built_from.display()))?;
    }
    let target = folder.join("target").display().to_string();
    let mut java = Command::new("java");
    java.args(["-cp", &format!("{target}/classes:{target}/jars/*"), class]);
    Ok(java)
}

/// Builds the Go module in `folder` and returns a command that runs it.
pub fn go(folder: &Path) -> Result<Command> {
    if !binaries::on_path("go") {
        bail!("find go on PATH");
    }
    let program = folder.join("target/program");
    run(Command::new("go").args(["build", "-o"]).arg(&program).current_dir(folder))?;
    Ok(Command::new(program))
}

fn sources(folder: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let files = fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))?;
    let files = files.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>();
    let mut files = files.context("list the sources")?;
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.sort();
    Ok(files)
}

fn npm_ci(folder: &Path) -> Result<()> {
    run(Command::new("npm").args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]).current_dir(folder))
}

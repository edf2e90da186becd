//! Builds an example from the manual in an empty project outside the checkout, with the printed commands.

pub(crate) mod newest;
pub(crate) mod release;

use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use testenv::install::{self, Tool};
use tokio::sync::{Mutex, MutexGuard, OnceCell};
use tokio::task::spawn_blocking;

const CRATE: &str = env!("CARGO_MANIFEST_DIR");
const BUILD_OUTPUT: [&str; 8] =
    ["__pycache__", "bin", "dist", "jars", "node_modules", "obj", "target", "worker"];
pub(crate) const SQL_FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../sql");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Python,
    TypeScript,
    Go,
    Java,
    CSharp,
}

impl Language {
    /// The library's folder in `clients/`, and its page in the manual.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Python => ("python", "../../docs/inbox-python.md"),
            Self::TypeScript => ("node", "../../docs/inbox-typescript.md"),
            Self::Go => ("go", "../../docs/inbox-go.md"),
            Self::Java => ("java", "../../docs/inbox-java.md"),
            Self::CSharp => ("csharp", "../../docs/inbox-csharp.md"),
        }
    }

    /// An example from the library's page.
    pub(crate) fn example(self, heading: &str) -> Result<Example> {
        Example::read(self.names().1, heading)
    }

    /// Lets one test at a time use the language's package manager, whose cache all projects share.
    pub(crate) async fn lock(self) -> MutexGuard<'static, ()> {
        static LOCKS: [Mutex<()>; 5] = [const { Mutex::const_new(()) }; 5];
        LOCKS[self as usize].lock().await
    }

    async fn toolchain(self) -> Result<Option<PathBuf>> {
        static FOUND: [OnceCell<Option<PathBuf>>; 5] = [const { OnceCell::const_new() }; 5];
        let find = async || spawn_blocking(move || self.find_toolchain()).await?;
        FOUND[self as usize].get_or_try_init(find).await.cloned()
    }

    /// Returns the toolchain's folder if it comes from conda-forge. The others must be on `PATH`.
    fn find_toolchain(self) -> Result<Option<PathBuf>> {
        match self {
            Self::Python => Tool::PYTHON.require()?,
            Self::TypeScript => Tool::NODE.require()?,
            Self::Java => {
                Tool::JDK.require()?;
                Tool::MAVEN.require()?;
            }
            Self::Go if install::binaries::on_path("go") => {}
            Self::Go => return Ok(Some(install::conda("go-nocgo")?.join("bin"))),
            Self::CSharp => return Ok(Some(install::conda("dotnet-sdk=8")?.join("lib/dotnet"))),
        }
        Ok(None)
    }
}

/// The code blocks under one heading of the manual.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Example {
    /// The blocks whose introduction ends with a file name and a colon.
    files: Vec<(String, String)>,
    /// All lines of the `sh` block but the last.
    pub(crate) build: String,
    /// The last line of the `sh` block.
    pub(crate) run: String,
}

impl Example {
    /// Reads an example from a page, whose path is relative to this crate.
    pub(crate) fn read(page: &str, heading: &str) -> Result<Self> {
        let text = read_page(page)?;
        let (_, rest) = text
            .split_once(&format!("## {heading}\n"))
            .with_context(|| format!("find {heading} in {page}"))?;
        let parts: Vec<_> = rest.split("\n##").next().unwrap_or(rest).split("```").collect();
        let mut example = Self::default();
        for pair in parts.as_chunks::<2>().0 {
            let (syntax, code) = pair[1].split_once('\n').context("read a code block")?;
            if syntax == "sh" {
                let (build, run) = code.trim().rsplit_once('\n').unwrap_or(("", code.trim()));
                (example.build, example.run) = (build.to_owned(), run.to_owned());
            } else if let Some((_, name)) =
                pair[0].trim().strip_suffix("`:").and_then(|text| text.rsplit_once('`'))
            {
                example.files.push((name.to_owned(), code.to_owned()));
            }
        }
        ensure!(!example.run.is_empty(), "{heading} in {page} has no example");
        Ok(example)
    }
}

/// A temporary folder with a copy of one library in `clients/` and the user's project in `project/`.
#[derive(Clone)]
pub(crate) struct Project {
    root: PathBuf,
    toolchain: Option<PathBuf>,
    pub(crate) example: Example,
}

impl Project {
    /// The project of the library's own example.
    pub(crate) async fn of_library(language: Language) -> Result<Self> {
        static BUILT: [OnceCell<Project>; 5] = [const { OnceCell::const_new() }; 5];
        let build = || Self::with_driver(Path::new(CRATE), language, language.names().0);
        BUILT[language as usize].get_or_try_init(build).await.cloned()
    }

    /// The same project with the library, example and driver of the latest release, which come from the Git history.
    pub(crate) async fn of_release(language: Language) -> Result<Self> {
        static CHECKOUT: OnceCell<PathBuf> = OnceCell::const_new();
        let commit = release::COMMIT;
        let unpack = async || {
            let folder = Self::empty(None, commit).await?;
            let script = format!(r#"git -C "$DOCS/.." archive {commit} | tar -x"#);
            run(folder.shell(&script)).await?;
            anyhow::Ok(folder.root.join("project/crates/inbox"))
        };
        let origin = CHECKOUT.get_or_try_init(unpack).await?;
        Self::with_driver(origin, language, &format!("{commit}-{}", language.names().0)).await
    }

    /// `origin` is the folder of this crate in some checkout.
    async fn with_driver(origin: &Path, language: Language, name: &str) -> Result<Self> {
        // The conformance driver goes into the project, so that it uses the installed package.
        let add_driver = match language {
            // Installing the linters later could change the packages under a driver that is starting.
            Language::Python => {
                r#"cp "$CLIENTS/python/tests/driver.py" .
                .venv/bin/pip install --requirement "$CLIENTS/python/requirements-lint.txt""#
            }
            Language::TypeScript => {
                r#"cp "$CLIENTS/node/tests/driver.mjs" .
                npm install @opentelemetry/api@1.10.0 @opentelemetry/sdk-metrics@3.2.0 @opentelemetry/exporter-prometheus@0.303.0"#
            }
            Language::Go => r#"go build -C "$CLIENTS/go/internal/driver" -o "$PROJECT/driver""#,
            Language::Java => {
                r#"cp -r "$CLIENTS/java/target/test-classes" driver
                mvn -q -B -f "$CLIENTS/java" dependency:copy-dependencies \
                    -DincludeGroupIds=io.opentelemetry,io.prometheus,com.google.protobuf -DoutputDirectory="$PROJECT/telemetry""#
            }
            Language::CSharp => "",
        };
        let mut example = Example::read(&origin.join(language.names().1).to_string_lossy(), "A consumer")?;
        example.build = format!("{}\n{add_driver}", example.build);
        Self::build_from(origin, language, name, example).await
    }

    /// An empty project, with the toolchain of `language` if that is not Rust.
    pub(crate) async fn empty(language: Option<Language>, name: &str) -> Result<Self> {
        let toolchain = match language {
            Some(language) => language.toolchain().await?,
            None => None,
        };
        let root = project_root(name);
        remove(&root).await?;
        fs::create_dir_all(root.join("project"))?;
        Ok(Self { root, toolchain, example: Example::default() })
    }

    /// Builds the example, unless an earlier test has built it from the same sources.
    pub(crate) async fn build(language: Language, name: &str, example: Example) -> Result<Self> {
        let (name, example) = if newest::is_selected() {
            (format!("newest-{name}"), newest::without_pins(example))
        } else {
            (name.to_owned(), example)
        };
        Self::build_from(Path::new(CRATE), language, &name, example).await
    }

    async fn build_from(origin: &Path, language: Language, name: &str, example: Example) -> Result<Self> {
        let toolchain = language.toolchain().await?;
        let root = project_root(name);
        let sources = sources(origin, &Path::new("clients").join(language.names().0))?;
        let stamp = root.join(format!("built-{:x}", hash((&sources, &example))));
        let project = Self { root, toolchain, example };
        // A scenario that starts a second process must not wait for minutes behind the build of another project.
        let _building = if stamp.exists() { None } else { Some(language.lock().await) };
        if !stamp.exists() {
            remove(&project.root).await?;
            for (path, content) in sources {
                project.write(path, content)?;
            }
            // Without package sources, a build proves that the C# library needs nothing from NuGet.
            project.write(
                "nuget.config",
                "<configuration><packageSources><clear/></packageSources></configuration>",
            )?;
            project.add_files(&project.example)?;
            run(project.shell(&project.example.build)).await?;
            fs::write(stamp, "")?;
        }
        Ok(project)
    }

    /// Builds another program in this project, unless an earlier test has. It becomes the project's example.
    pub(crate) async fn extend(self, language: Language, example: Example) -> Result<Self> {
        let stamp = self.root.join(format!("extended-{:x}", hash(&example)));
        let _building = language.lock().await;
        if !stamp.exists() {
            self.add_files(&example)?;
            run(self.shell(&example.build)).await?;
            fs::write(stamp, "")?;
        }
        Ok(Self { example, ..self })
    }

    pub(crate) fn add_files(&self, example: &Example) -> Result<()> {
        example.files.iter().try_for_each(|(name, code)| self.write(format!("project/{name}"), code))
    }

    /// Puts the shared tables of cases where the library's own tests look for them.
    pub(crate) fn with_tables(self) -> Result<Self> {
        for name in ["cleanup", "commits", "deadlines", "decisions", "routes", "urls"] {
            let table = &format!("tests/{name}.json");
            self.write(
                table,
                fs::read(Path::new(CRATE).join(table)).with_context(|| format!("read {table}"))?,
            )?;
        }
        Ok(self)
    }

    /// A script that starts in the project's folder and stops at the first failing command.
    pub(crate) fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        // `sh -e` ignores a failure on the left of `&&`.
        let script = format!("cd \"$PROJECT\"\n{}", script.replace(" && ", "\n"));
        command.args(["-ec", &script]).stdin(Stdio::null());
        command.env("PROJECT", self.root.join("project")).env("CLIENTS", self.root.join("clients"));
        command.env("SQL_FILES", SQL_FILES).env("DOCS", Path::new(CRATE).join("../../docs"));
        command.env("NUGET_PACKAGES", self.root.join("nuget")).envs([
            // These save time, and keep the tools from phoning home or leaving build servers behind.
            ("JDK_JAVA_OPTIONS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"),
            ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
            ("PIP_COMPILE", "false"),
            ("npm_config_audit", "false"),
            ("DOTNET_CLI_TELEMETRY_OPTOUT", "1"),
            ("DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE", "true"),
            ("DOTNET_GENERATE_ASPNET_CERTIFICATE", "false"),
            ("DOTNET_SYSTEM_GLOBALIZATION_INVARIANT", "1"),
            ("MSBUILDDISABLENODEREUSE", "1"),
            ("UseSharedCompilation", "false"),
        ]);
        if let Some(folder) = &self.toolchain {
            command
                .env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default()));
        }
        command
    }

    /// A program that replaces the shell, so that signals reach it.
    pub(crate) fn program(&self, line: &str) -> Command {
        self.shell(&format!("exec {line}"))
    }

    fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().context("find the parent folder")?)?;
        Ok(fs::write(path, content)?)
    }
}

/// Reads a page whose path is relative to this crate.
pub(crate) fn read_page(page: &str) -> Result<String> {
    match page.strip_prefix("../../docs/") {
        Some(name) if release::is_selected() => release::page(name),
        _ => Ok(fs::read_to_string(Path::new(CRATE).join(page))?),
    }
}

/// Runs a command to its end. The error contains its output.
pub(crate) async fn run(mut command: Command) -> Result<()> {
    spawn_blocking(move || {
        let output = command.output()?;
        let text = [output.stdout, output.stderr].concat();
        ensure!(
            output.status.success(),
            "{:?} failed:\n{}",
            command.get_args(),
            String::from_utf8_lossy(&text)
        );
        Ok(())
    })
    .await?
}

/// Deletes the directory of a project, if it exists. The deletion runs on a blocking thread, because it can take long
/// enough for the connections of concurrent scenarios to time out.
async fn remove(root: &Path) -> Result<()> {
    let root = root.to_owned();
    Ok(spawn_blocking(move || if root.exists() { fs::remove_dir_all(root) } else { Ok(()) }).await??)
}

/// The files below a folder of `origin`, sorted, without build output.
fn sources(origin: &Path, folder: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(origin.join(folder))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || BUILD_OUTPUT.contains(&name.as_str()) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            files.extend(sources(origin, &folder.join(name))?);
        } else {
            files.push((folder.join(name), fs::read(entry.path())?));
        }
    }
    files.sort();
    Ok(files)
}

fn project_root(name: &str) -> PathBuf {
    let prefix = if release::is_selected() { "released-" } else { "" };
    std::env::temp_dir().join(format!("postrider-clients-{:x}/{prefix}{name}", hash(CRATE)))
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

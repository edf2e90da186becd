//! The Debian package and its systemd unit.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::postrider;

const CRATE: &str = env!("CARGO_MANIFEST_DIR");
const UNIT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/systemd/postrider.service");

/// The values of a setting, in order.
fn values<'a>(unit: &'a str, setting: &str) -> Vec<&'a str> {
    let lines = unit.lines().filter_map(|line| line.split_once('='));
    lines.filter(|(name, _)| *name == setting).map(|(_, value)| value).collect()
}

/// The source and the installed path of each file in the package.
fn assets() -> Vec<(String, PathBuf)> {
    let manifest = fs::read_to_string(Path::new(CRATE).join("Cargo.toml")).expect("read the manifest");
    let manifest: toml::Table = manifest.parse().expect("a manifest");
    let assets = manifest["package"]["metadata"]["deb"]["assets"].as_array().expect("a list of assets");
    let text = |asset: &toml::Value, at: usize| asset[at].as_str().expect("text").to_owned();
    let installed = |from: &str, to: &str| {
        let to = Path::new("/").join(to);
        // A file that is installed into a folder keeps its name.
        if from.contains('*') || to.to_str().is_some_and(|to| !to.ends_with('/')) {
            return to;
        }
        to.join(Path::new(from).file_name().expect("a file"))
    };
    assets.iter().map(|asset| (text(asset, 0), installed(&text(asset, 0), &text(asset, 1)))).collect()
}

#[test]
fn package_assets_exist() {
    for (from, to) in assets() {
        // Generated files exist only during `cargo xtask dist`, which checks them itself.
        let (folder, name) = from.rsplit_once('/').unwrap_or((".", &from));
        let folder = Path::new(CRATE).join(folder);
        assert!(
            from.starts_with("target/release/dist/")
                || name.contains('*') && folder.is_dir()
                || folder.join(name).is_file(),
            "{} is installed from {from}, which does not exist",
            to.display()
        );
    }
}

#[test]
fn the_manual_links_to_installed_alert_rules_and_dashboards() {
    const LINK: &str = "](../crates/postrider/";
    let page = fs::read_to_string(Path::new(CRATE).join("../../docs/monitoring.md")).expect("read the page");
    let files: Vec<_> = page.split(LINK).skip(1).filter_map(|rest| rest.split(')').next()).collect();
    assert!(files.contains(&"dist/prometheus/postrider.rules.yml"), "{files:?}");
    let assets = assets();
    for file in files {
        let linked = Path::new("/usr/share/doc/postrider/crates/postrider").join(file);
        assert!(assets.contains(&(file.to_owned(), linked)), "the package does not install {file}");
    }
}

#[test]
fn unit_refers_to_installed_files() {
    let unit = fs::read_to_string(UNIT).expect("read the unit");
    let installed: Vec<PathBuf> = assets().into_iter().map(|(_, to)| to).collect();
    let mut credentials = Vec::new();
    for credential in values(&unit, "LoadCredential") {
        let (name, path) = credential.split_once(':').expect("a name and a path");
        let is_optional = values(&unit, "SetCredential").contains(&&*format!(r"{name}:\n"));
        assert!(is_optional || installed.contains(&path.into()), "the package does not install {path}");
        assert!(path.ends_with(&format!("/{name}")), "{path} is called {name}: the configuration names it");
        credentials.push(name);
    }
    assert!(credentials.contains(&"inbox-password"), "{credentials:?}");
    let command = values(&unit, "ExecStart")[0];
    let mut args = command.split(' ');
    assert!(installed.contains(&args.next().expect("a program").into()), "{command}");
    let args: Vec<&str> =
        args.map(|word| word.strip_prefix("${CREDENTIALS_DIRECTORY}/").unwrap_or(word)).collect();
    assert!(credentials.contains(&args[1]), "{command}");
    let understood = postrider(&[], &[&args[..], &["--help"]].concat());
    assert!(understood.status.success(), "{command}: {understood:?}");
}

#[test]
fn the_template_differs_from_the_unit_only_in_its_folder() {
    let settings = |path: &str| {
        let unit = fs::read_to_string(path).expect("read the unit");
        let lines = unit.lines().filter(|line| !line.starts_with('#') && !line.starts_with("Description="));
        lines.collect::<Vec<_>>().join("\n")
    };
    let template = settings(&format!("{CRATE}/dist/systemd/postrider@.service"));
    assert_eq!(template, settings(UNIT).replace("/etc/postrider/", "/etc/postrider/%i/"));
}

#[test]
fn a_command_without_a_configuration_names_the_packaged_file() {
    let done = postrider(&[], &["status"]);
    assert_eq!(done.status.code(), Some(2));
    let error = String::from_utf8_lossy(&done.stderr);
    assert!(error.contains("--config /etc/postrider/postrider.toml"), "{error}");
}

#[cfg(target_os = "linux")]
#[test]
fn a_missing_password_file_is_logged_as_an_error_and_restarts_the_service() {
    use std::os::unix::fs::MetadataExt as _;

    let path = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
    let journal = fs::File::create(&path).expect("create a file");
    let file = journal.metadata().expect("inspect the file");
    let mut relay = std::process::Command::new(env!("CARGO_BIN_EXE_postrider"));
    relay.env_clear().env("JOURNAL_STREAM", format!("{}:{}", file.dev(), file.ino())).stderr(journal);
    relay.args(["--set", "postgres.password_file=/nonexistent/token", "run"]);
    assert_eq!(relay.status().expect("run the relay").code(), Some(2));
    let logged = fs::read_to_string(&path).expect("read the file");
    assert!(logged.starts_with("<3>postrider: failed to read postgres.password_file"), "{logged}");

    let unit = fs::read_to_string(UNIT).expect("read the unit");
    assert_eq!(values(&unit, "Restart"), ["always"]);
    assert!(values(&unit, "RestartPreventExitStatus").is_empty());
}

#[test]
fn the_files_of_an_overridden_url_are_not_opened() {
    const PRIVATE: &str =
        "postgres://a@b/c?sslmode=require&sslcert=/nonexistent/cert.pem&sslkey=/nonexistent/key.pem";
    let path = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
    fs::write(&path, format!("postgres.url = '{PRIVATE}'")).expect("write the file");
    let in_file = ("POSTRIDER_CONFIG", path.to_str().expect("UTF-8"));
    for source in [in_file, ("POSTRIDER_POSTGRES_URL", PRIVATE)] {
        assert_eq!(postrider(&[source], &["config"]).status.code(), Some(2), "{source:?}");
        let done = postrider(&[source], &["--set", "postgres.url=postgres://d@b/c", "config"]);
        assert!(done.status.success(), "{source:?}: {done:?}");
    }
    let done = postrider(&[in_file, ("POSTRIDER_POSTGRES_URL", "postgres://d@b/c")], &["config"]);
    assert!(done.status.success(), "{done:?}");
}

#[test]
fn packaged_configuration_is_valid_when_uncommented() {
    let text =
        fs::read_to_string(Path::new(CRATE).join("dist/debian/postrider.toml")).expect("read the file");
    let temporary = tempfile::tempdir().expect("create a folder");
    let folder = temporary.path();
    for (name, wanted) in [("passwords in the URLs", "# url"), ("passwords in files", "# ")] {
        let uncommented = text.lines().map(|line| match line.strip_prefix("# ") {
            Some(key) if line.starts_with(wanted) && key.contains(" = \"") => {
                key.replace(":PASSWORD", if wanted == "# " { "" } else { ":x" })
            }
            _ => line.to_owned(),
        });
        let file = folder.join("postrider.toml");
        fs::write(&file, uncommented.collect::<Vec<_>>().join("\n")).expect("write the file");
        for password in ["postgres-password", "rabbitmq-password"] {
            fs::write(folder.join(password), "secret\n").expect("write a password");
        }
        let done = postrider(&[], &["--config", file.to_str().expect("UTF-8"), "config"]);
        let printed = String::from_utf8_lossy(&done.stdout).into_owned();
        assert!(done.status.success(), "{name}: {done:?}");
        assert!(
            printed.contains("postgres://postrider_relay") && printed.contains("amqp://relay"),
            "{name}: {printed}"
        );
    }
}

//! The programs that only some tests and commands need.
//!
//! A test calls [`Tool::require`], which installs nothing. xtask installs the missing packages before it starts the tests.

use std::process::{Command, Stdio};

use anyhow::Result;

use crate::lack;

/// Debian's releases of these languages are too old for the libraries.
const INSTALL_LANGUAGES: &str = "install it, for example with `micromamba create --prefix DIR --channel conda-forge \
                                 python=3.15 nodejs=26 openjdk=25 maven=3.10`, and put DIR/bin first on PATH";

/// A program, and the Debian packages that provide it, if there are any.
#[derive(Clone, Copy, Debug)]
pub struct Tool {
    name: &'static str,
    /// A shell command that succeeds if the tool is installed.
    check: &'static str,
    packages: &'static [&'static str],
}

impl Tool {
    /// The Java compiler.
    pub const JDK: Self =
        Self { name: "JDK 25 or later", check: "javac --release 25 --version", packages: &[] };
    /// Maven.
    pub const MAVEN: Self = Self { name: "Maven 3.10 or later", check: "command -v mvn", packages: &[] };
    /// The programs that configure network namespaces.
    pub const NETWORK: Self = Self {
        name: "ip and nft",
        check: "PATH=$PATH:/usr/sbin:/sbin; command -v ip && command -v nft",
        packages: &["iproute2", "nftables"],
    };
    /// npm and Node.js.
    pub const NODE: Self = Self {
        name: "Node.js 26 or later, with npm",
        check: "command -v npm && node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'",
        packages: &[],
    };
    /// patchelf, which makes unpacked programs run in their directory.
    pub const PATCHELF: Self =
        Self { name: "patchelf", check: "command -v patchelf", packages: &["patchelf"] };
    /// Pgpool-II, where Debian installs it.
    pub const PGPOOL: Self =
        Self { name: "Pgpool-II", check: "test -x /usr/sbin/pgpool", packages: &["pgpool2"] };
    /// pip, for any version of Python.
    pub const PIP: Self = Self { name: "pip", check: "python3 -m pip --version", packages: &["python3-pip"] };
    /// The Python that the library requires, with virtual environments.
    pub const PYTHON: Self = Self {
        name: "Python 3.15 or later, with venv",
        check: "python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))'",
        packages: &[],
    };
    /// The system's Ruby with its PostgreSQL driver.
    pub const RUBY: Self =
        Self { name: "Ruby with pg", check: "/usr/bin/ruby -rpg -e1", packages: &["ruby", "ruby-pg"] };

    /// Returns an error that names the packages if the tool is missing. This call blocks.
    pub fn require(self) -> Result<()> {
        let advice = match self.packages {
            [] => INSTALL_LANGUAGES.to_owned(),
            packages => format!("on Debian, run `sudo apt-get install {}`", packages.join(" ")),
        };
        lack::require(self.is_installed(), &format!("{} ({advice})", self.name))
    }

    fn is_installed(self) -> bool {
        let mut check = Command::new("sh");
        check.args(["-c", self.check]).stdin(Stdio::null());
        check.output().is_ok_and(|output| output.status.success())
    }
}

/// The packages of those `tools` that are not installed.
pub(crate) fn missing(tools: &[Tool]) -> Vec<&'static str> {
    tools.iter().filter(|tool| !tool.is_installed()).flat_map(|tool| tool.packages).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_tool_asks_for_its_packages() {
        let present = Tool { name: "one", check: "true", packages: &["a"] };
        let absent = Tool { name: "two", check: "false", packages: &["b", "c"] };
        assert_eq!(missing(&[present, absent]), ["b", "c"]);
        assert!(present.require().is_ok());
        let error = absent.require().unwrap_err().to_string();
        assert_eq!(lack::find(&error), Some("two (on Debian, run `sudo apt-get install b c`)"));
    }
}

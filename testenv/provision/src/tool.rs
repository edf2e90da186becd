//! The programs that come from system packages and that only some tests and commands need.
//!
//! A test calls [`Tool::require`], which installs nothing. xtask installs the missing packages before it starts the tests.

use std::process::{Command, Stdio};

use anyhow::Result;

use crate::lack;

/// A program, and the Debian packages that provide it.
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
        Self { name: "a JDK", check: "command -v javac", packages: &["default-jdk-headless"] };
    /// Maven.
    pub const MAVEN: Self = Self { name: "Maven", check: "command -v mvn", packages: &["maven"] };
    /// The programs that configure network namespaces.
    pub const NETWORK: Self = Self {
        name: "ip and nft",
        check: "PATH=$PATH:/usr/sbin:/sbin; command -v ip && command -v nft",
        packages: &["iproute2", "nftables"],
    };
    /// npm and Node.js.
    pub const NPM: Self = Self { name: "npm", check: "command -v npm", packages: &["nodejs", "npm"] };
    /// patchelf, which makes unpacked programs run in their directory.
    pub const PATCHELF: Self =
        Self { name: "patchelf", check: "command -v patchelf", packages: &["patchelf"] };
    /// Pgpool-II, where Debian installs it.
    pub const PGPOOL: Self =
        Self { name: "Pgpool-II", check: "test -x /usr/sbin/pgpool", packages: &["pgpool2"] };
    /// pip, for any Python interpreter.
    pub const PIP: Self = Self {
        name: "pip",
        check: "/usr/bin/python3 -m pip --version || python3 -m pip --version",
        packages: &["python3-pip"],
    };
    /// The system's Ruby with its PostgreSQL driver.
    pub const RUBY: Self =
        Self { name: "Ruby with pg", check: "/usr/bin/ruby -rpg -e1", packages: &["ruby", "ruby-pg"] };
    /// Python's virtual environments.
    pub const VENV: Self =
        Self { name: "Python's venv", check: "python3 -c 'import ensurepip'", packages: &["python3-venv"] };

    /// Returns an error that names the packages if the tool is missing. This call blocks.
    pub fn require(self) -> Result<()> {
        let what =
            format!("{} (on Debian, run `sudo apt-get install {}`)", self.name, self.packages.join(" "));
        lack::require(self.is_installed(), &what)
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

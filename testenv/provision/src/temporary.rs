//! Chooses the temporary directory for servers and their installations.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::Uid;

/// A socket's path may have 103 bytes on macOS. A server's directory and its socket add up to 60.
const LONGEST: usize = 40;

/// The user's temporary directory if the servers can work in it, and otherwise `/tmp`.
pub fn folder() -> PathBuf {
    let chosen = std::env::temp_dir();
    // Root starts the servers as other users.
    let is_reachable = !Uid::effective().is_root() || chosen.ancestors().all(is_open_to_others);
    if is_short_and_plain(&chosen) && chosen.is_dir() && is_reachable { chosen } else { "/tmp".into() }
}

/// The scripts of RabbitMQ and Erlang do not quote every path.
fn is_short_and_plain(folder: &Path) -> bool {
    let bytes = folder.as_os_str().as_encoded_bytes();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-".contains(byte);
    folder.is_absolute() && bytes.len() <= LONGEST && bytes.iter().all(is_plain)
}

fn is_open_to_others(folder: &Path) -> bool {
    folder.metadata().is_ok_and(|folder| folder.permissions().mode() & 0o001 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_relative_or_unusual_path_is_unsuitable() {
        assert!(is_short_and_plain(Path::new("/run/user/1000/tmp")));
        for folder in ["/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T/", "/home/ann/my files", "tmp", ""] {
            assert!(!is_short_and_plain(Path::new(folder)), "{folder}");
        }
    }
}

//! Reads files up to a limit, so that a wrong path, such as that of a dump or a device, cannot exhaust the memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

/// The limit for settings, secrets and certificates. Parsing a configuration takes more than ten times its size.
const LIMIT_MIB: u64 = 4;
/// A large authority revokes many certificates.
const REVOCATION_LIMIT_MIB: u64 = 64;

/// Like [`std::fs::read_to_string`], but refuses a file of more than 4 MiB.
pub fn read_text(path: &Path) -> io::Result<String> {
    String::from_utf8(read(path)?)
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "it is not valid UTF-8"))
}

pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_up_to(path, LIMIT_MIB)
}

pub(crate) fn read_revocation_lists(path: &Path) -> io::Result<Vec<u8>> {
    read_up_to(path, REVOCATION_LIMIT_MIB)
}

fn read_up_to(path: &Path, limit_mib: u64) -> io::Result<Vec<u8>> {
    // A pipe or a device does not tell its size in advance.
    let (limit, mut bytes) = (limit_mib << 20, Vec::new());
    File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        let message = format!("it is larger than the limit of {limit_mib} MiB; check the path");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_have_the_size_of_the_limit_but_no_more() {
        let file = tempfile::NamedTempFile::new().expect("create a file");
        file.as_file().set_len(LIMIT_MIB << 20).expect("extend the file");
        assert!(read_text(file.path()).is_ok());
        file.as_file().set_len((LIMIT_MIB << 20) + 1).expect("extend the file");
        assert_eq!(read_text(file.path()).map_err(|error| error.kind()), Err(ErrorKind::FileTooLarge));
    }
}

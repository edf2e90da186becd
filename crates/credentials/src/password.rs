//! A password, given directly or in a file.

use std::fmt;
use std::path::PathBuf;

use crate::{Purpose, Unusable};

/// A configured password. Its `Debug` output is masked.
#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    /// The password itself.
    Known(String),
    /// A file that is read at each login, so that the password can be rotated.
    File(PathBuf),
}

impl Password {
    /// Returns the password, without a file's byte order mark, final newline and trailing blank lines. Blocks while
    /// reading the file.
    pub fn read(&self) -> Result<String, Unusable> {
        let path = match self {
            Password::Known(password) => return Ok(password.clone()),
            Password::File(path) => path,
        };
        let text =
            crate::file::read_text(path).map_err(|error| Unusable::new(Purpose::Password, path, &error))?;
        let text = text.strip_prefix('\u{FEFF}').unwrap_or(&text);
        // Spaces at the end of the last line belong to the password.
        let (visible, blank) = text.split_at(text.trim_end().len());
        Ok(visible.to_owned() + blank.split(['\r', '\n']).next().unwrap_or_default())
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Password::Known(_) => f.write_str("***"),
            Password::File(path) => write!(f, "*** of {}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_each_time() {
        let path = tempfile::NamedTempFile::new().expect("create a file").into_temp_path();
        let password = Password::File(path.to_path_buf());
        for (text, expected) in [
            ("old", "old"),
            ("new\n", "new"),
            ("of windows\r\n", "of windows"),
            ("blank line\n\n", "blank line"),
            ("blank lines\r\n \t\r\n\r\n", "blank lines"),
            (" spaces \n\n", " spaces "),
            ("two\nlines\n", "two\nlines"),
            ("", ""),
        ] {
            std::fs::write(&path, text).expect("write the file");
            assert_eq!(password.read(), Ok(expected.to_owned()));
        }
        std::fs::remove_file(&path).expect("remove the file");
        let error = password.read().expect_err("the file was removed").to_string();
        assert!(error.starts_with(&path.display().to_string()), "{error}");
    }

    #[test]
    fn debug_output_is_masked() {
        assert_eq!(format!("{:?}", Password::Known("hunter2".to_owned())), "***");
    }
}

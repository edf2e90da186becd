//! Quoting for untrusted text in suggested shell commands.

use std::fmt::Write;

use super::table::is_hidden;

/// Quotes one shell argument. Invisible characters use `$'…'`, which needs bash, zsh, ksh or a POSIX 2024
/// shell.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@%+".contains(c);
    if word.contains(is_hidden) {
        let mut written = String::new();
        for character in word.chars() {
            match character {
                '\'' | '\\' => written.extend(['\\', character]),
                // Always write three octal digits, so that a following digit is not read as part of the
                // escape.
                _ if is_hidden(character) => {
                    for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                        write!(written, "\\{byte:03o}").expect("writing to a String cannot fail");
                    }
                }
                _ => written.push(character),
            }
        }
        format!("$'{written}'")
    } else if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn untrusted_text_is_quoted_as_one_shell_argument() {
        for (word, shell) in [
            ("E-42", "E-42"),
            ("", "''"),
            ("my worker", "'my worker'"),
            ("x'; touch y; '", r"'x'\''; touch y; '\'''"),
            ("$(id)", "'$(id)'"),
            ("-dash", "-dash"),
            ("é", "'é'"),
            ("a\t1", r"$'a\0111'"),
            ("\u{1b}[2J\u{9b}\n'x\\", r"$'\033[2J\302\233\012\'x\\'"),
        ] {
            assert_eq!(quoted(word), shell);
        }
    }
}

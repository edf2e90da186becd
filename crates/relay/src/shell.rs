//! Builds the commands that messages suggest, so that they can be pasted into a POSIX shell whatever their values contain.
//!
//! Publishers control ids and names. A command is therefore always one line without invisible characters.

use std::fmt::{self, Write as _};

/// How a value is quoted if it has no characters that require another form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quotes {
    /// No quotes, or else single quotes.
    IfNeeded,
    /// Single quotes.
    Single,
    /// Double quotes, or else single quotes.
    Double,
}

impl Quotes {
    /// Formats `value` as one word for the shell. [`ShellCommand`] also keeps a program from taking it for an option.
    pub fn around(self, value: &str) -> String {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@%+".contains(c);
        match self {
            _ if value.contains(is_hidden) => escaped(value),
            Self::IfNeeded if !value.is_empty() && value.chars().all(is_plain) => value.to_owned(),
            Self::Double if !value.contains(['"', '$', '`', '\\', '!']) => format!("\"{value}\""),
            _ => format!("'{}'", value.replace('\'', r"'\''")),
        }
    }
}

/// Formats a value that has invisible characters as a call of `printf`, because dash lacks `$'…'`. A command substitution
/// drops final newlines, so only those need that syntax.
fn escaped(value: &str) -> String {
    let text = value.trim_end_matches('\n');
    let mut format = String::new();
    for (offset, character) in text.char_indices() {
        if is_hidden(character) || "%\\'`!".contains(character) || (offset, character) == (0, '-') {
            // Always write three octal digits, so that a following digit is not read as part of the escape.
            for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                write!(format, "\\{byte:03o}").expect("writing to a String cannot fail");
            }
        } else {
            format.push(character);
        }
    }
    let word = format!("\"$(printf '{format}')\"");
    match value.len() - text.len() {
        0 => word,
        newlines => format!("{word}$'{}'", r"\n".repeat(newlines)),
    }
}

/// Whether a character is a control character, a line separator or an invisible format character (category
/// Cf).
pub fn is_hidden(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{1bca0}'..='\u{1bca3}'
                | '\u{1d173}'..='\u{1d17a}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// A command line for a program that accepts `--option=VALUE`, and `--` before its positional arguments.
#[derive(Clone, Debug)]
#[must_use]
pub struct ShellCommand {
    program: &'static str,
    quotes: Quotes,
    parts: Vec<Part>,
    /// Whether a positional argument begins with a hyphen.
    needs_separator: bool,
}

#[derive(Clone, Debug)]
struct Part {
    text: String,
    is_positional: bool,
}

impl ShellCommand {
    /// Starts with a program and its subcommands, such as `postrider slot drop`.
    pub fn new(program: &'static str) -> Self {
        Self { program, quotes: Quotes::IfNeeded, parts: Vec::new(), needs_separator: false }
    }

    /// Chooses the quotes for the values that are added from now on.
    pub fn quotes(self, quotes: Quotes) -> Self {
        Self { quotes, ..self }
    }

    /// Adds options that contain no value from outside, such as `--yes`.
    pub fn flags(self, flags: &'static str) -> Self {
        self.push(flags.to_owned(), false)
    }

    /// Adds `NAME VALUE`, or `NAME=VALUE` if the value begins with a hyphen.
    pub fn option(self, name: &'static str, value: &str) -> Self {
        if value.starts_with('-') {
            return self.joined_option(name, value);
        }
        let text = format!("{name} {}", self.quotes.around(value));
        self.push(text, false)
    }

    /// Adds `NAME=VALUE`.
    pub fn joined_option(self, name: &'static str, value: &str) -> Self {
        let text = format!("{name}={}", self.quotes.around(value));
        self.push(text, false)
    }

    /// Adds an option with a number, which needs no quotes.
    pub fn number(self, name: &'static str, value: i64) -> Self {
        self.push(format!("{name} {value}"), false)
    }

    /// Adds a positional argument. If it begins with a hyphen, all positional arguments move to the end, after `--`.
    pub fn argument(mut self, value: &str) -> Self {
        self.needs_separator |= value.starts_with('-');
        let text = self.quotes.around(value);
        self.push(text, true)
    }

    fn push(mut self, text: String, is_positional: bool) -> Self {
        self.parts.push(Part { text, is_positional });
        self
    }
}

impl fmt::Display for ShellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (moved, in_place): (Vec<&Part>, Vec<&Part>) =
            self.parts.iter().partition(|part| part.is_positional && self.needs_separator);
        f.write_str(self.program)?;
        for part in in_place {
            write!(f, " {}", part.text)?;
        }
        if self.needs_separator {
            f.write_str(" --")?;
        }
        moved.into_iter().try_for_each(|part| write!(f, " {}", part.text))
    }
}

impl From<ShellCommand> for String {
    fn from(command: ShellCommand) -> Self {
        command.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_is_quoted_as_one_shell_argument() {
        for (quotes, value, word) in [
            (Quotes::IfNeeded, "E-42", "E-42"),
            (Quotes::IfNeeded, "", "''"),
            (Quotes::IfNeeded, "my worker", "'my worker'"),
            (Quotes::IfNeeded, "x'; touch y; '", r"'x'\''; touch y; '\'''"),
            (Quotes::IfNeeded, "$(id)", "'$(id)'"),
            (Quotes::IfNeeded, "é", "'é'"),
            (Quotes::IfNeeded, "a\t1", r#""$(printf 'a\0111')""#),
            (Quotes::IfNeeded, "-\u{9b}!\n\n", r#""$(printf '\055\302\233\041')"$'\n\n'"#),
            (Quotes::Single, "shop", "'shop'"),
            (Quotes::Double, "dbname='shop'", r#""dbname='shop'""#),
            (Quotes::Double, "shop!", "'shop!'"),
        ] {
            assert_eq!(quotes.around(value), word);
        }
    }

    #[test]
    fn only_a_leading_hyphen_changes_the_form_of_a_command() {
        let line =
            |value| ShellCommand::new("p").argument(value).option("--o", value).argument("b").flags("--yes");
        assert_eq!(line("a-").to_string(), "p a- --o a- b --yes");
        assert_eq!(line("-a").to_string(), "p --o=-a --yes -- -a b");
    }
}

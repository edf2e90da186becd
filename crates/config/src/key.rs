//! The definition of a configuration key, and the parsing of its value from a string or from TOML.

use toml::Value;
use toml::de::DeValue;

use crate::preset;

/// One key of the configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key {
    pub(crate) section: &'static str,
    pub(crate) name: &'static str,
    pub(crate) value_type: ValueType,
    /// Whether the value is a list: an array in TOML, and comma-separated elsewhere.
    pub(crate) list: bool,
    pub(crate) default: DefaultValue,
    /// Shown in the reference, the man page and the example file.
    pub(crate) description: &'static str,
}

/// The value of a key that is not set.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DefaultValue {
    /// The default, in the syntax of an environment variable.
    Is(&'static str),
    /// There is no default. The text is an example for the documentation.
    Unset(&'static str),
}

/// The type and allowed range of a value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ValueType {
    /// A string that `check` accepts. `expected` describes the syntax in error messages.
    Text { expected: &'static str, check: fn(&str) -> Result<(), String> },
    /// Like `Text`, but never quoted in an error, because it may contain a password. Only [`Key::check_urls`]
    /// calls `check`.
    Url { expected: &'static str, check: fn(&str) -> Result<(), String> },
    /// A value of a column, which is kept as text. In TOML, an integer or a boolean needs no quotes.
    ColumnValue,
    /// An integer in an inclusive range.
    Integer { min: i64, max: i64 },
    /// A number in an inclusive range.
    Float { min: f64, max: f64 },
    /// `true` or `false`.
    Bool,
    /// One of a fixed set of strings.
    OneOf(&'static [&'static str]),
}

impl Key {
    /// The key's full name, as `section.name`.
    pub(crate) fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// Whether the value may contain a password.
    pub(crate) fn secret(&self) -> bool {
        matches!(self.value_type, ValueType::Url { .. })
    }

    /// Parses the value of an environment variable or `--set`. The error never contains a secret.
    pub(crate) fn parse_text(&self, text: &str) -> Result<Value, String> {
        let parse = |item| {
            self.value_type.parse_text(item).map_err(|problem| self.explain(&problem, &format!("{text:?}")))
        };
        if !self.list {
            return parse(text);
        }
        split_list(text).into_iter().map(parse).collect::<Result<_, _>>().map(Value::Array)
    }

    /// Parses a TOML value. A list key also accepts a single item.
    pub(crate) fn parse_toml(&self, value: &DeValue<'_>) -> Result<Value, String> {
        let read = |value: &DeValue<'_>| {
            self.value_type.parse_toml(value).map_err(|problem| {
                let shown = match value {
                    DeValue::String(text) => format!("{text:?}"),
                    DeValue::Integer(number) => number.as_str().to_owned(),
                    DeValue::Float(number) => number.as_str().to_owned(),
                    _ => format!("one of type {}", value.type_str()),
                };
                self.explain(&problem, &shown)
            })
        };
        match value {
            DeValue::Array(items) if self.list => {
                items.iter().map(|item| read(item.get_ref())).collect::<Result<_, _>>().map(Value::Array)
            }
            _ if self.list => read(value).map(|value| Value::Array(vec![value])),
            _ => read(value),
        }
    }

    /// Checks the URLs in a parsed value. This is a separate step, because it opens the files that they name.
    pub(super) fn check_urls(&self, value: Value) -> Result<Value, String> {
        if let ValueType::Url { check, .. } = self.value_type {
            let urls = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
            urls.iter()
                .filter_map(Value::as_str)
                .try_for_each(check)
                .map_err(|problem| self.explain(&problem, ""))?;
        }
        Ok(value)
    }

    fn explain(&self, problem: &str, shown: &str) -> String {
        let expected = self.value_type.expected();
        let got = if self.secret() { String::new() } else { format!(", got {shown}") };
        let reason = if problem.is_empty() { String::new() } else { format!("{problem}; ") };
        format!("{reason}expected {expected}{got}")
    }
}

impl ValueType {
    /// Describes the valid values, for error messages.
    pub(crate) fn expected(&self) -> String {
        match self {
            ValueType::Text { expected, .. } | ValueType::Url { expected, .. } => (*expected).to_owned(),
            ValueType::ColumnValue => "a string or a whole number".to_owned(),
            ValueType::Integer { min, max } => format!("a whole number from {min} to {max}"),
            ValueType::Float { min, max } => format!("a number from {min:?} to {max:?}"),
            ValueType::Bool => "true or false".to_owned(),
            ValueType::OneOf(choices) => format!("one of {}", choices.join(", ")),
        }
    }

    /// The error is empty if it has nothing to add to [`ValueType::expected`].
    fn parse_text(&self, text: &str) -> Result<Value, String> {
        match self {
            // PostgreSQL text cannot contain NUL.
            ValueType::Text { .. } | ValueType::Url { .. } | ValueType::ColumnValue
                if text.contains('\0') =>
            {
                Err("it contains a NUL character".to_owned())
            }
            ValueType::Text { check, .. } => check(text).map(|()| Value::String(text.to_owned())),
            ValueType::Url { .. } | ValueType::ColumnValue => Ok(Value::String(text.to_owned())),
            ValueType::Integer { min, max } => match text.trim().parse() {
                Ok(number) if (*min..=*max).contains(&number) => Ok(Value::Integer(number)),
                _ => Err(String::new()),
            },
            ValueType::Float { min, max } => match text.trim().parse() {
                Ok(number) if (*min..=*max).contains(&number) => Ok(Value::Float(number)),
                _ => Err(String::new()),
            },
            ValueType::Bool => match &*text.trim().to_ascii_lowercase() {
                "true" | "yes" | "on" | "1" => Ok(Value::Boolean(true)),
                "false" | "no" | "off" | "0" => Ok(Value::Boolean(false)),
                _ => Err(String::new()),
            },
            ValueType::OneOf(choices) => {
                match choices.iter().find(|choice| choice.eq_ignore_ascii_case(text.trim())) {
                    Some(&choice) => Ok(Value::String(choice.to_owned())),
                    None => Err(preset::unsupported_hint(text).to_owned()),
                }
            }
        }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Value, String> {
        match (self, value) {
            (
                ValueType::Text { .. } | ValueType::Url { .. } | ValueType::OneOf(_) | ValueType::ColumnValue,
                DeValue::String(text),
            ) => self.parse_text(text),
            (
                ValueType::Integer { .. } | ValueType::Float { .. } | ValueType::ColumnValue,
                DeValue::Integer(number),
            ) if number.radix() == 10 => self.parse_text(number.as_str()),
            (ValueType::Float { .. }, DeValue::Float(number)) => self.parse_text(number.as_str()),
            (ValueType::ColumnValue, DeValue::Boolean(yes)) => Ok(Value::String(yes.to_string())),
            (ValueType::Bool, DeValue::Boolean(yes)) => Ok(Value::Boolean(*yes)),
            _ => Err(String::new()),
        }
    }
}

/// Splits at commas, except inside the double quotes of an SQL identifier. An empty string is an empty list.
pub(crate) fn split_list(text: &str) -> Vec<&str> {
    let mut quoted = false;
    let items = text.split(|character| {
        quoted ^= character == '"';
        character == ',' && !quoted
    });
    let items: Vec<&str> = items.map(str::trim).collect();
    if items == [""] { Vec::new() } else { items }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::KEYS;

    fn key(path: &str) -> &'static Key {
        KEYS.iter().find(|key| key.path() == path).expect("a key of this name")
    }

    #[test]
    fn string_values_are_parsed_or_rejected_with_the_expected_syntax() {
        for (path, text, read) in [
            ("rabbitmq.lanes", "8", Ok("8")),
            ("rabbitmq.lanes", " 8 ", Ok("8")),
            ("rabbitmq.lanes", "0", Err("expected a whole number from 1 to 256, got \"0\"")),
            ("rabbitmq.lanes", "", Err("expected a whole number from 1 to 256, got \"\"")),
            ("retry.jitter", "1", Ok("1.0")),
            ("retry.jitter", "1.1", Err("expected a number from 0.0 to 1.0, got \"1.1\"")),
            ("retry.jitter", "NaN", Err("expected a number from 0.0 to 1.0, got \"NaN\"")),
            ("rabbitmq.declare", "false", Ok("false")),
            ("rabbitmq.declare", "no", Ok("false")),
            ("rabbitmq.declare", "TRUE", Ok("true")),
            ("rabbitmq.declare", "1", Ok("true")),
            ("rabbitmq.declare", "yes", Ok("true")),
            ("log.level", "INFO", Ok("\"INFO\"")),
            ("log.format", "JSON", Ok("\"json\"")),
            ("rabbitmq.declare", "2", Err("expected true or false, got \"2\"")),
            (
                "outbox.preset",
                "wolverine",
                Err("this framework's outbox table is not supported: write to a Postrider outbox and set \
                     message.preset to this name; expected one of none, axon, brighter, cap, debezium, \
                     eventuate, masstransit, modulith, rebus, watermill, got \"wolverine\""),
            ),
            ("log.format", "xml", Err("expected one of text, json, got \"xml\"")),
            ("postgres.slot", "Slot", Err("expected 1 to 63 of a-z, 0-9 and _, got \"Slot\"")),
            ("http.listen", "", Ok("\"\"")),
            ("http.listen", "localhost:0", Ok("\"localhost:0\"")),
            ("http.listen", "[::1]:9465", Ok("\"[::1]:9465\"")),
            ("http.listen", "9465", Err("expected address:port, or empty for off, got \"9465\"")),
            ("http.listen", "::1", Err("expected address:port, or empty for off, got \"::1\"")),
            ("outbox.table", "a.b, \"c,d\".e", Ok("[\"a.b\", '\"c,d\".e']")),
            ("rabbitmq.urls", "", Ok("[]")),
            (
                "rabbitmq.urls",
                "amqp://a,http://b:hunter2@c",
                Err("its scheme is \"http\", expected amqp or amqps; expected amqp:// or amqps:// URLs"),
            ),
        ] {
            let value = key(path).parse_text(text).and_then(|value| key(path).check_urls(value));
            let value = value.map(|value| value.to_string());
            assert_eq!(value, read.map(str::to_owned).map_err(str::to_owned), "{path}={text}");
        }
    }

    #[test]
    fn toml_values_must_have_the_type_of_their_key() {
        for (path, toml, read) in [
            ("rabbitmq.lanes", "1_6", Ok("16")),
            ("rabbitmq.lanes", "'8'", Err("expected a whole number from 1 to 256, got \"8\"")),
            ("rabbitmq.lanes", "8.0", Err("expected a whole number from 1 to 256, got 8.0")),
            ("retry.jitter", "0", Ok("0.0")),
            ("rabbitmq.declare", "true", Ok("true")),
            (
                "rabbitmq.exchange",
                "true",
                Err("expected a name or template of at most 255 bytes, got one of type boolean"),
            ),
            ("outbox.table", "'a.b'", Ok("[\"a.b\"]")),
            ("outbox.table", "['a.b', 'c.d']", Ok("[\"a.b\", \"c.d\"]")),
            ("outbox.table", "[1]", Err("expected schema.table, with SQL quoting, got 1")),
        ] {
            let parsed = DeValue::parse(toml).expect("TOML");
            let value = key(path).parse_toml(parsed.get_ref()).map(|value| value.to_string());
            assert_eq!(value, read.map(str::to_owned).map_err(str::to_owned), "{path} = {toml}");
        }
    }
}

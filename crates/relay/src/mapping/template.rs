//! Templates such as `{tenant}.{aggregate_type|lower}.{event_type}`, which are rendered for each event.
//!
//! A placeholder consists of a name and optional filters, separated by `|`. `default:TEXT` replaces a NULL
//! value before the other filters run. `{{` and `}}` are literal braces.

mod filter;

use std::fmt;
use std::str::FromStr;

use filter::Filter;

/// A parsed template. `F` identifies a placeholder: its name after parsing, or what that name was resolved
/// to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template<F = Box<str>> {
    parts: Vec<Part<F>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part<F> {
    Text(Box<str>),
    Field(Field<F>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Field<F> {
    source: F,
    filters: Vec<Filter>,
    /// Replaces a NULL value.
    default: Option<Box<str>>,
}

/// An error in a template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// No such placeholder.
    #[error("{{{name}}} is unknown; expected one of {allowed}")]
    Unknown {
        /// The name in the braces.
        name: String,
        /// The list of valid placeholders.
        allowed: String,
    },
    /// No such filter.
    #[error(
        "{{…|{0}}} is unknown; expected one of |lower, |upper, |escape, |json, |uuid, |rfc3339, |package, |name, |colon, \
         |prefix:TEXT, \
         |before:TEXT, |after:TEXT, |replace:TEXT=TEXT or |default:TEXT"
    )]
    Filter(String),
    /// A `{` without its `}`.
    #[error("the brace at byte {0} is not closed (write {{{{ for a brace)")]
    Unclosed(usize),
    /// A `}` without its `{`.
    #[error("the brace at byte {0} has no opening brace (write }}}} for a brace)")]
    Unopened(usize),
}

impl<F> Template<F> {
    /// The text, if there is no placeholder in it.
    pub fn constant(&self) -> Option<&str> {
        match &self.parts[..] {
            [] => Some(""),
            [Part::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// The placeholder, if the template consists of nothing else and it has no filter or default.
    pub(crate) fn plain_field(&self) -> Option<&F> {
        match &self.parts[..] {
            [Part::Field(Field { source, filters, default: None })] if filters.is_empty() => Some(source),
            _ => None,
        }
    }

    /// The placeholders, in order.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &F> {
        self.parts.iter().filter_map(|part| match part {
            Part::Text(_) => None,
            Part::Field(field) => Some(&field.source),
        })
    }

    /// Whether any placeholder selected by `select` lacks the `json` filter.
    pub(crate) fn has_raw(&self, select: impl Fn(&F) -> bool) -> bool {
        self.parts.iter().any(|part| match part {
            Part::Text(_) => false,
            Part::Field(field) => !field.filters.contains(&Filter::Json) && select(&field.source),
        })
    }

    /// Replaces each placeholder with the result of `find`, whose second argument says whether it has the
    /// `json` filter.
    pub(crate) fn resolve<G>(&self, find: impl Fn(&F, bool) -> G) -> Template<G> {
        let parts = self.parts.iter().map(|part| match part {
            Part::Text(text) => Part::Text(text.clone()),
            Part::Field(Field { source, filters, default }) => Part::Field(Field {
                source: find(source, filters.contains(&Filter::Json)),
                filters: filters.clone(),
                default: default.clone(),
            }),
        });
        Template { parts: parts.collect() }
    }

    /// Appends the rendered text to `out`. `value` looks up a placeholder and returns `None` for NULL. `null`
    /// builds the error for a NULL that has no default.
    pub(crate) fn render<'a, E>(
        &'a self,
        out: &mut String,
        mut value: impl FnMut(&'a F) -> Result<Option<&'a str>, E>,
        null: impl Fn(&'a F) -> E,
    ) -> Result<(), E> {
        for part in &self.parts {
            let field = match part {
                Part::Text(text) => {
                    out.push_str(text);
                    continue;
                }
                Part::Field(field) => field,
            };
            let text = match (value(&field.source)?, &field.default) {
                (Some(text), _) => text,
                (None, Some(default)) => default,
                (None, None) if field.filters.contains(&Filter::Json) => {
                    out.push_str("null");
                    continue;
                }
                (None, None) => return Err(null(&field.source)),
            };
            let at = out.len();
            out.push_str(text);
            for filter in &field.filters {
                filter.apply(out, at);
            }
        }
        Ok(())
    }
}

impl Template {
    /// Whether the template contains the placeholder `name`.
    pub fn uses(&self, name: &str) -> bool {
        self.fields().any(|field| &**field == name)
    }

    /// Checks that every placeholder is in `known`, and returns an error for the first one that is not.
    pub fn check<'a>(&self, known: impl IntoIterator<Item = &'a str>) -> Result<(), TemplateError> {
        let known: Vec<&str> = known.into_iter().collect();
        match self.fields().find(|name| !known.contains(&&***name)) {
            None => Ok(()),
            Some(name) => {
                let allowed: Vec<_> = known.iter().map(|name| format!("{{{name}}}")).collect();
                Err(TemplateError::Unknown { name: name.to_string(), allowed: allowed.join(", ") })
            }
        }
    }
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(template: &str) -> Result<Self, TemplateError> {
        let mut parts = Vec::new();
        let mut text = String::new();
        let mut rest = template;
        while let Some(brace) = rest.find(['{', '}']) {
            let at = template.len() - rest.len() + brace;
            text.push_str(&rest[..brace]);
            rest = &rest[brace..];
            if let Some(after) = rest.strip_prefix("{{") {
                text.push('{');
                rest = after;
            } else if let Some(after) = rest.strip_prefix("}}") {
                text.push('}');
                rest = after;
            } else if rest.starts_with('}') {
                return Err(TemplateError::Unopened(at));
            } else {
                let end = rest.find('}').ok_or(TemplateError::Unclosed(at))?;
                if !text.is_empty() {
                    parts.push(Part::Text(std::mem::take(&mut text).into()));
                }
                parts.push(Part::Field(rest[1..end].parse()?));
                rest = &rest[end + 1..];
            }
        }
        text.push_str(rest);
        if !text.is_empty() {
            parts.push(Part::Text(text.into()));
        }
        Ok(Template { parts })
    }
}

impl FromStr for Field<Box<str>> {
    type Err = TemplateError;

    fn from_str(inside: &str) -> Result<Self, TemplateError> {
        let mut words = inside.split('|');
        let source = words.next().unwrap_or_default().into();
        let (mut filters, mut default) = (Vec::new(), None);
        for word in words {
            match word.strip_prefix("default:") {
                Some(text) => default = Some(text.into()),
                None => filters.push(Filter::parse(word).ok_or_else(|| TemplateError::Filter(word.into()))?),
            }
        }
        Ok(Field { source, filters, default })
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts.iter().try_for_each(|part| match part {
            Part::Text(text) => f.write_str(&text.replace('{', "{{").replace('}', "}}")),
            Part::Field(Field { source, filters, default }) => {
                write!(f, "{{{source}")?;
                filters.iter().try_for_each(|filter| write!(f, "|{filter}"))?;
                default.iter().try_for_each(|default| write!(f, "|default:{default}"))?;
                f.write_str("}")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(name: &str) -> Option<&'static str> {
        match name {
            "type" => Some("Order"),
            "id" => Some("4.2*#%"),
            "class" => Some("a.b.C"),
            "nested" => Some("a.b.C+D"),
            "uuid" => Some("67E55044-10B1-426F-9247-BB680E5FE0C8"),
            "time" => Some("2026-11-29 20:11:38.5+00"),
            _ => None,
        }
    }

    #[test]
    fn renders_placeholders_and_filters() {
        let check = |template: &str, expected: Result<&str, &str>| {
            let parsed: Template = template.parse().unwrap();
            let mut out = String::new();
            let rendered = parsed.render(&mut out, |name| Ok(value(name)), |name| format!("{name} is NULL"));
            assert_eq!(rendered.as_ref().map(|()| &*out).map_err(|error| &**error), expected, "{template}");
            assert_eq!(parsed.to_string(), template);
        };
        check("{type}.placed", Ok("Order.placed"));
        check("{id}{type}", Ok("4.2*#%Order"));
        check("", Ok(""));
        check("plain", Ok("plain"));
        check("{{{type}}}", Ok("{Order}"));
        check("{{type}}", Ok("{type}"));
        check("é{type}ü", Ok("éOrderü"));
        check("{type|lower}.{type|upper}", Ok("order.ORDER"));
        check("{id|escape}", Ok("4%2E2%2A%23%25"));
        check("{type|lower|escape|default:x}", Ok("order"));
        check("{none|default:x}.y", Ok("x.y"));
        check("{none|upper|default:a.b}", Ok("A.B"));
        check("{none|default:}", Ok(""));
        check("a.{none}", Err("none is NULL"));
        check("{{\"a\":{id|json},\"b\":{none|json}}}", Ok("{\"a\":\"4.2*#%\",\"b\":null}"));
        check("{none|json|default:\"}", Ok("\"\\\"\""));
        check("{class|package}/{class|colon}/{type|package}/{type|colon}", Ok("a.b/a.b:C//Order"));
        check("{class|name}/{nested|name}/{type|name}", Ok("C/D/Order"));
        check("{id|before:*}, {id|after:*}, {id|before:@}, {id|after:@}", Ok("4.2, #%, 4.2*#%, "));
        check("{type|prefix:urn:|json}", Ok("\"urn:Order\""));
        check("{id|uuid}", Ok("4ba2e459-8814-5c48-903b-7852a3ce14d8"));
        check("{uuid|uuid}", Ok("67e55044-10b1-426f-9247-bb680e5fe0c8"));
        check("{time|rfc3339}, {id|rfc3339}", Ok("2026-11-29T20:11:38.500000Z, 4.2*#%"));
        check(
            "{none|rfc3339|default:infinity}, {none|rfc3339|default:0044-03-15 BC}",
            Ok("9999-12-31T23:59:59.999999Z, 0001-01-01T00:00:00.000000Z"),
        );
        check("{class|replace:.=--}, {id|replace:*#=}", Ok("a--b--C, 4.2%"));
    }

    #[test]
    fn a_template_without_placeholders_is_constant() {
        let check = |template: &str, expected| {
            assert_eq!(template.parse::<Template>().unwrap().constant(), expected, "{template}");
        };
        check("", Some(""));
        check("a{{b", Some("a{b"));
        check("{a}", None);
        check("a{b}c", None);
    }

    #[test]
    fn syntax_errors_name_their_cause() {
        let check = |template: &str, expected: &str| {
            let read = template.parse::<Template>().and_then(|read| read.check(["type", "id"]));
            assert_eq!(read.unwrap_err().to_string(), expected, "{template}");
        };
        check("a.{typ}", "{typ} is unknown; expected one of {type}, {id}");
        check("é{type", "the brace at byte 2 is not closed (write {{ for a brace)");
        check("a}b", "the brace at byte 1 has no opening brace (write }} for a brace)");
        check(
            "{id|replace:=a}",
            &"{id|replace:a}".parse::<Template>().unwrap_err().to_string().replace(":a}", ":=a}"),
        );
        check("{", "the brace at byte 0 is not closed (write {{ for a brace)");
        check("{}", "{} is unknown; expected one of {type}, {id}");
        check(
            "{type|loud}",
            "{…|loud} is unknown; expected one of |lower, |upper, |escape, |json, |uuid, |rfc3339, |package, |name, |colon, \
             |prefix:TEXT, \
             |before:TEXT, |after:TEXT, |replace:TEXT=TEXT or |default:TEXT",
        );
    }
}

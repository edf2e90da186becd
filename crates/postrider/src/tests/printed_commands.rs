//! Passes suggested commands with awkward values through `sh` and the argument parser.

use std::process::Command;

use clap::CommandFactory as _;
use postrider_operator::Cli;
use postrider_relay::{Quotes, ShellCommand};
use postrider_terminal::suggest::{self, Events};

const VALUES: [&str; 20] = [
    "E-42",
    "-Nx3",
    "-",
    "--",
    "--help",
    "-a b",
    " two  words ",
    "it's",
    "\"q\"",
    "$HOME `echo a` $(echo b)",
    "a!b",
    "*",
    "[a-z]?{1,2}",
    "~",
    "#a;b|c&d>e",
    "a\\",
    "a=b,c",
    "größe 日本",
    "a\nb\t1",
    "-%s\\n'\"$a`!)\u{1b}\u{85}\u{202e}é",
];

/// Returns the values that the parser finds for `argument` when `sh` has run the command.
fn received(command: &ShellCommand, argument: &str) -> Vec<String> {
    let line = command.to_string();
    assert!(!line.contains(char::is_control), "{line:?}");
    let script = format!("postrider() {{ printf '%s\\0' postrider \"$@\"; }}; {line}");
    let output = Command::new("sh").args(["-c", &script]).output().expect("run sh");
    assert!(output.status.success() && output.stderr.is_empty(), "{line}: {output:?}");
    let words = String::from_utf8(output.stdout).expect("UTF-8");
    let matches = Cli::command().try_get_matches_from(words.split_terminator('\0')).expect(&line);
    let mut innermost = &matches;
    while let Some((_, subcommand)) = innermost.subcommand() {
        innermost = subcommand;
    }
    innermost.get_raw(argument).expect(&line).map(|value| value.to_string_lossy().into_owned()).collect()
}

#[test]
fn the_parser_receives_each_value_unchanged() {
    for value in VALUES {
        for (command, argument) in [
            (suggest::replay(value), "id"),
            (suggest::find(Events::Id(value)), "id"),
            (suggest::erase(&[value.to_owned(), String::new()]), "id"),
            (suggest::inbox_retry(value, value, value), "source"),
            (suggest::bind_queue(value, value), "bind"),
        ] {
            assert_eq!(received(&command, argument), [value], "{command}");
        }
        let aggregate = format!("{value}/{value}");
        assert_eq!(
            received(&suggest::quarantine_retry(Events::Aggregate(&aggregate)), "aggregate"),
            [aggregate]
        );
        for quotes in [Quotes::IfNeeded, Quotes::Single, Quotes::Double] {
            let declare = ShellCommand::new("postrider queue declare").quotes(quotes).argument(value);
            assert_eq!(received(&declare.option("--bind", value), "name"), [value]);
        }
    }
    assert_eq!(received(&suggest::bind_queue("postrider", ""), "bind"), [""]);
}

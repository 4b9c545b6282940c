//! The command line reference, and the examples in the help of both binaries.

use arustio_cli::args::Cli;
use arustio_cli::{EXIT_DEGRADED, EXIT_INTERRUPTED, EXIT_PARTIAL_FAILURE};
use arustio_types::ErrorKind;
use clap::{Arg, Command, CommandFactory as _};

use crate::reference::page::{Page, code_list, escape};
use crate::reference::source;

fn binaries() -> [Command; 2] {
    [Cli::command(), arustio_server::Args::command()].map(|binary| {
        let mut binary = binary.disable_help_subcommand(true);
        binary.build();
        binary
    })
}

/// Returns `command` and all of its subcommands, depth first.
fn commands(command: &Command) -> Vec<&Command> {
    let subcommands = command.get_subcommands().flat_map(commands);
    [command].into_iter().chain(subcommands).collect()
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn examples(command: &Command) -> Vec<String> {
    let text = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    text.lines()
        .skip(1)
        .map(|line| line.trim().to_owned())
        .collect()
}

#[test]
fn every_command_has_an_example_that_parses_as_that_command() {
    for binary in binaries() {
        for command in commands(&binary) {
            let name = full_name(command);
            let examples = examples(command);
            assert!(
                command.has_subcommands() || !examples.is_empty(),
                "{name} has no example"
            );
            for example in examples {
                let words = example.split(' ').map(|word| word.trim_matches('\''));
                let parsed = binary.clone().try_get_matches_from(words);
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
                let mut matches = &parsed.unwrap();
                let mut invoked = example.split(' ').next().unwrap().to_owned();
                while let Some((subcommand, inner)) = matches.subcommand() {
                    invoked = format!("{invoked} {subcommand}");
                    matches = inner;
                }
                assert_eq!(invoked, name, "{example}");
            }
        }
    }
}

#[test]
fn cli_page_is_up_to_date() {
    let mut page = Page::new("Command line");
    page.block(
        "This page covers [`arustio`](#arustio), [`arustio-server`](#arustio-server) and their \
         [exit codes](#exit-codes). A global option is listed once, and also applies to the \
         subcommands. Every command accepts `--help`.",
    );
    for binary in binaries() {
        describe(&mut page, &binary, None);
    }
    exit_codes(&mut page);
    page.check("cli.md");
}

fn describe(page: &mut Page, command: &Command, parent: Option<&Command>) {
    let level = if parent.is_some() { "###" } else { "##" };
    page.block(format!("{level} {}", full_name(command)));
    let about = command.get_long_about().or(command.get_about());
    page.block(escape(&about.unwrap().to_string()));
    page.block(format!("```text\n{}\n```", command.clone().render_usage()));
    let is_inherited = |arg: &Arg| {
        let mut candidates = parent.into_iter().flat_map(Command::get_arguments);
        arg.is_global_set() && candidates.any(|other| other.get_id() == arg.get_id())
    };
    let is_builtin = |arg: &Arg| ["help", "version"].contains(&arg.get_id().as_str());
    let args = command.get_arguments();
    let args = args.filter(|arg| !arg.is_hide_set() && !is_builtin(arg) && !is_inherited(arg));
    page.table(["Argument", "Description"], args.map(argument_row));
    let links = command.get_subcommands().map(|subcommand| {
        let anchor = full_name(subcommand).replace(' ', "-");
        let link = format!("[`{}`](#{anchor})", subcommand.get_name());
        [link, subcommand.get_about().unwrap().to_string()]
    });
    page.table(["Command", "Description"], links);
    let examples = examples(command);
    if !examples.is_empty() {
        page.block(format!("```sh\n{}\n```", examples.join("\n")));
    }
    for subcommand in command.get_subcommands() {
        describe(page, subcommand, Some(command));
    }
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let short = arg.get_long().and(arg.get_short()).into_iter();
    let short = short.chain(arg.get_visible_short_aliases().unwrap_or_default());
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    let names = short
        .map(|short| format!("-{short}"))
        .chain([arg.to_string()])
        .chain(aliases.iter().map(|alias| format!("--{alias}")));
    let mut text = arg.get_long_help().or(arg.get_help()).unwrap().to_string();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        if !values.is_empty() {
            text += &format!(
                " [values: {}]",
                code_list(values.iter().map(|value| value.get_name()))
            );
        }
        for default in arg.get_default_values() {
            text += &format!(" [default: `{}`]", default.to_string_lossy());
        }
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" [environment: `{}`]", variable.to_string_lossy());
    }
    [code_list(names), text]
}

fn exit_codes(page: &mut Page) {
    page.block("## Exit codes");
    page.block("Both binaries print an error as `error[KIND]: message`, and its kind determines the exit code.");
    let source = source::read(&["arustio-types/src/error.rs"]);
    let docs = source::documented_lines(&source, "kinds! {").unwrap();
    let mut rows = vec![
        (0, String::new(), "Success."),
        (
            1,
            String::new(),
            "A check is negative, as in `arustio fs test` or `arustio-server health`, or a running server has failed.",
        ),
        (2, String::new(), "The command line is invalid."),
        (
            EXIT_PARTIAL_FAILURE,
            String::new(),
            "The command succeeded for only some of its paths.",
        ),
        (
            EXIT_DEGRADED,
            String::new(),
            "`arustio admin report` found the cluster degraded.",
        ),
        (
            EXIT_INTERRUPTED,
            String::new(),
            "The command was interrupted.",
        ),
    ];
    for kind in ErrorKind::ALL {
        let prefix = format!("{} =", kind.name());
        let (_, doc) = docs
            .iter()
            .find(|(line, _)| line.starts_with(&prefix))
            .unwrap();
        let first_sentence = doc.split_inclusive(". ").next().unwrap().trim_end();
        rows.push((kind.exit_code(), code_list([kind.name()]), first_sentence));
    }
    rows.sort_by_key(|(code, ..)| *code);
    let rows = rows
        .into_iter()
        .map(|(code, kind, text)| [code.to_string(), kind, text.to_owned()]);
    page.table(["Code", "Kind", "Meaning"], rows);
}

//! Handles command lines that users know from other tools, such as `arustio ls`, `find -name` and
//! `put`.
//!
//! An unambiguous command line is rewritten to the Arustio form. If another tool's subcommand or
//! option has an equivalent here, the error suggests that equivalent instead of the closest
//! spelling.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::args::Cli;

/// Subcommands of other tools and their Arustio equivalents.
const FOREIGN_COMMANDS: [(&str, &str); 24] = [
    ("put", "fs copy-from-local"),
    ("upload", "fs copy-from-local"),
    ("moveFromLocal", "fs copy-from-local"),
    ("get", "fs copy-to-local"),
    ("download", "fs copy-to-local"),
    ("dir", "fs ls"),
    ("tree", "fs ls -R"),
    ("lsr", "fs ls -R"),
    ("rmr", "fs rm -r"),
    ("rmdir", "fs rm"),
    ("del", "fs rm"),
    ("chgrp", "fs chown :GROUP"),
    ("rsync", "fs mirror"),
    ("md5sum", "fs checksum"),
    ("sha256sum", "fs checksum"),
    ("wc", "fs count"),
    ("distributedLoad", "fs load"),
    ("warmup", "fs load"),
    ("stats", "fuse status --watch DIR"),
    ("df", "admin report capacity"),
    ("status", "admin report"),
    ("info", "admin report"),
    ("nodes", "admin node list"),
    ("leader", "admin raft list"),
];

/// Unsupported options of other tools and the hint to print for each.
const FOREIGN_OPTIONS: [(&str, &str); 8] = [
    (
        "-F",
        "to follow a file that grows, run `tail -F` on a FUSE mount",
    ),
    (
        "--follow",
        "to follow a file that grows, run `tail -F` on a FUSE mount",
    ),
    ("--recursive", "use -R"),
    ("--acl", "objects get their permissions from the bucket"),
    ("--endpoint", ENDPOINT_HINT),
    ("--endpoint-url", ENDPOINT_HINT),
    (
        "--cache-size",
        "use `arustio fuse mount -o cache_size=SIZE` for a mount's local files; the size of the \
         shared cache is a setting of arustio-server",
    ),
    ("--cache-dir", "use `arustio fuse mount -o cache_dir=DIR`"),
];

const ENDPOINT_HINT: &str =
    "use `arustio fs mount -o endpoint=URL` for a store, or `--server HOST:PORT` for the cluster";

/// The global options that take a separate value argument.
const OPTIONS_WITH_VALUE: [&str; 3] = ["--server", "--config", "--token-file"];

/// Rewrites the arguments to their canonical form. Inserts `fs` before a bare `fs` subcommand,
/// turns `find`'s `-name` and `-type` into long options, and translates calls from `mount(8)`.
pub(crate) fn normalize_args(args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args = from_mount(args.collect());
    let Some(at) = subcommand_index(&args) else {
        return args;
    };
    let cli = Cli::command();
    let fs = cli.find_subcommand("fs");
    let word = args[at].clone();
    let is_verb = |name: &OsStr| fs.is_some_and(|fs| fs.find_subcommand(name).is_some());
    // Both `fs` and `fuse` have these subcommands.
    let is_ambiguous = matches!(word.to_str(), Some("mount" | "umount" | "unmount"));
    if cli.find_subcommand(&word).is_none() && !is_ambiguous && is_verb(&word) {
        args.insert(at, OsString::from("fs"));
    }
    if args.get(at).is_some_and(|word| word == "fs")
        && args.get(at + 1).is_some_and(|word| word == "find")
    {
        for word in &mut args[at + 2..] {
            if word == "-name" || word == "-type" {
                let mut long = OsString::from("-");
                long.push(&word);
                *word = long;
            }
        }
    }
    args
}

/// Translates `mount.arustio SOURCE DIR [-sfnv] [-o OPTIONS]`, as invoked by `mount(8)`, to `arustio
/// fuse mount`. Returns other command lines unchanged.
fn from_mount(args: Vec<OsString>) -> Vec<OsString> {
    let program = args.first().map(Path::new).and_then(Path::file_name);
    let program = program.and_then(OsStr::to_str);
    let is_helper = matches!(program, Some("mount.arustio" | "mount.fuse.arustio"));
    // A helper starts its background process with the translated arguments.
    if !is_helper || args.len() < 3 || args[1] == "fuse" {
        return args;
    }
    let [source, dir] = [1, 2].map(|at| args[at].clone());
    let words = ["arustio", "fuse", "mount", "--mount-helper"];
    let mut words = words.map(OsString::from).to_vec();
    let mut rest = args.into_iter().skip(3);
    while let Some(word) = rest.next() {
        match word.to_str() {
            Some("-f") => words.push("--fake".into()),
            Some("-s" | "-n" | "-v") => {}
            Some("-t") => drop(rest.next()),
            _ => words.push(word),
        }
    }
    words.extend([dir, source]);
    words
}

/// Returns the index of the first argument that is neither an option nor an option's value.
fn subcommand_index(args: &[OsString]) -> Option<usize> {
    let mut at = 1;
    while let Some(word) = args.get(at) {
        let text = word.to_string_lossy();
        if !text.starts_with('-') {
            return Some(at);
        }
        at += if OPTIONS_WITH_VALUE.contains(&&*text) {
            2
        } else {
            1
        };
    }
    None
}

/// Returns whether `typed` is plausibly a misspelling or the beginning of `known`: at most one edit
/// for every three characters.
pub(crate) fn is_similar(typed: &str, known: &str) -> bool {
    known.starts_with(typed)
        || strsim::damerau_levenshtein(typed, known) <= (typed.len() / 3).max(1)
}

/// Removes the suggested subcommands that are not similar to the unknown one. clap's own threshold
/// is so low that it suggests `umount` for `quota`.
pub(crate) fn drop_unlikely_suggestions(error: &mut clap::Error) {
    let Some(typed) = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string)
    else {
        return;
    };
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        names.retain(|name| is_similar(&typed, name));
        if !names.is_empty() {
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(names),
            );
        }
    }
}

/// Returns a message to print instead of clap's error if the user probably meant another tool's
/// subcommand or option.
pub(crate) fn hint(error: &clap::Error) -> Option<String> {
    let context_value = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let arg = context_value(ContextKind::InvalidSubcommand)?;
            if arg == "mount" {
                return Some(
                    "`mount` is ambiguous: `arustio fs mount PATH URI` mounts a store in the \
                     namespace, and `arustio fuse mount DIR` mounts the namespace as a local \
                     directory"
                        .to_owned(),
                );
            }
            if matches!(arg, "umount" | "unmount") {
                return Some(format!(
                    "`{arg}` is ambiguous: `arustio fuse unmount DIR` unmounts a local directory, \
                     and `arustio fs unmount PATH` removes a store for the whole cluster"
                ));
            }
            if arg == "health" {
                return Some(
                    "unknown command `health`; use `arustio admin report` for the cluster, or \
                     `arustio-server health` for the server on this machine"
                        .to_owned(),
                );
            }
            let (_, equivalent) = FOREIGN_COMMANDS.iter().find(|(verb, _)| *verb == arg)?;
            Some(format!(
                "unknown command `{arg}`; use: arustio {equivalent}"
            ))
        }
        ErrorKind::UnknownArgument => {
            let arg = context_value(ContextKind::InvalidArg)?;
            let (_, why) = FOREIGN_OPTIONS.iter().find(|(option, _)| *option == arg)?;
            Some(format!("{arg} is not supported: {why}"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn normalized(line: &str) -> String {
        let args = line.split(' ').map(OsString::from);
        let words = normalize_args(args).into_iter();
        let words: Vec<_> = words.map(|word| word.into_string().unwrap()).collect();
        words.join(" ")
    }

    #[test]
    fn unambiguous_command_lines_are_normalized() {
        let cases = [
            ("arustio ls /x", "arustio fs ls /x"),
            (
                "arustio --server a:1 -q copyFromLocal a /b",
                "arustio --server a:1 -q fs copyFromLocal a /b",
            ),
            (
                "arustio find /x -name a -type f",
                "arustio fs find /x --name a --type f",
            ),
            ("arustio fs find /x -name a", "arustio fs find /x --name a"),
            ("arustio mount /x s3://b", "arustio mount /x s3://b"),
            ("arustio admin report", "arustio admin report"),
            ("arustio fs ls", "arustio fs ls"),
            ("arustio --version", "arustio --version"),
            (
                "/sbin/mount.arustio /data /mnt -s -o rw,server=a:1",
                "arustio fuse mount --mount-helper -o rw,server=a:1 /mnt /data",
            ),
            (
                "mount.fuse.arustio /data /mnt -f -n -o ro -t fuse.arustio",
                "arustio fuse mount --mount-helper --fake -o ro /mnt /data",
            ),
        ];
        for (input, expected) in cases {
            assert_eq!(normalized(input), expected);
        }
    }

    #[test]
    fn a_bare_unmount_is_rejected_as_ambiguous() {
        for line in ["arustio umount /data", "arustio -q unmount --force /data"] {
            let error = Cli::try_parse_from(normalized(line).split(' ')).unwrap_err();
            assert!(hint(&error).unwrap().contains("arustio fuse unmount"));
        }
    }

    #[test]
    fn only_similar_subcommands_are_suggested() {
        let message = |line: &str| {
            let mut error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            drop_unlikely_suggestions(&mut error);
            hint(&error).unwrap_or_else(|| error.to_string())
        };
        assert!(!message("arustio fs quota").contains("similar"));
        assert!(message("arustio fs mkdri").contains("'mkdir'"));
        assert!(message("arustio fs copy").contains("'copy-to-local'"));
        assert!(message("arustio health").contains("arustio-server health"));
    }

    #[test]
    fn commands_of_other_tools_suggest_their_equivalent() {
        let hint_for = |line: &str| {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            hint(&error).unwrap_or_default()
        };
        assert!(hint_for("arustio put a /b").contains("copy-from-local"));
        assert!(hint_for("arustio fs get /a b").contains("copy-to-local"));
        assert!(hint_for("arustio mount /a s3://b").contains("fs mount"));
        assert!(hint_for("arustio fs tail --follow /a").contains("tail -F"));
        assert!(hint_for("arustio warmup /a").contains("fs load"));
        assert!(hint_for("arustio stats /mnt").contains("fuse status --watch"));
        assert!(hint_for("arustio fs mount /a s3://b --endpoint=c").contains("-o endpoint="));
        assert!(hint_for("arustio fuse mount --cache-size 1G /mnt").contains("-o cache_size="));
        assert_eq!(hint_for("arustio nonsense"), "");
        for (_, equivalent) in FOREIGN_COMMANDS {
            let line = format!("arustio {equivalent} --help");
            let help = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(help.kind(), ErrorKind::DisplayHelp, "{equivalent}");
        }
    }
}

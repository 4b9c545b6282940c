//! Tests that alternative spellings of an option mean the same, and that the help lists options.

use arustio_types::meta::setting::PathConf;
use clap::CommandFactory as _;

use super::*;

fn parsed(line: &str) -> String {
    format!("{:?}", Cli::try_parse_from(line.split(' ')).unwrap())
}

fn help_of(command: &str) -> String {
    let line = format!("arustio {command} --help");
    Cli::try_parse_from(line.split(' '))
        .unwrap_err()
        .to_string()
}

#[test]
fn both_spellings_of_read_only_are_accepted_and_one_is_shown() {
    for (command, rest) in [
        ("fs mount", "/a s3://b"),
        ("fs update-mount", "/a"),
        ("fuse mount", "/a"),
    ] {
        let with = |flag| parsed(&format!("arustio {command} {flag} {rest}"));
        assert_eq!(with("--readonly"), with("--read-only"));
        let help = help_of(command);
        assert!(
            help.contains("--read-only") && !help.contains("--readonly"),
            "{help}"
        );
    }
}

#[test]
fn short_and_long_verbose_agree_in_every_position() {
    for command in [
        "fs list",
        "fs mount",
        "fs cat /a",
        "fs cp /a /b",
        "fs mirror /a /b",
        "fs stat /a",
    ] {
        let expected = parsed(&format!("arustio {command} -v"));
        assert!(!expected.contains("verbose: false"), "{expected}");
        for line in [
            format!("arustio {command} --verbose"),
            format!("arustio {command} -v --verbose"),
            format!("arustio --verbose {command}"),
            format!("arustio -v {command}"),
        ] {
            assert_eq!(parsed(&line), expected, "{line}");
        }
    }
}

#[test]
fn wait_is_an_alias_of_require_cached() {
    let old = parsed("arustio fs load --wait /a");
    assert!(old.contains("require_cached: true"), "{old}");
    assert_eq!(old, parsed("arustio fs load --require-cached /a"));
}

#[test]
fn help_lists_the_options_and_settings() {
    assert!(help_of("fuse mount").contains("- cache_size=SIZE:"));
    assert!(help_of("fs set-conf").contains("- names.ttl:"));
    assert_eq!(help::PATH_SETTINGS.map(|(key, _)| key), PathConf::KEYS);
}

#[test]
fn the_help_of_fs_mount_refers_to_the_reference_for_store_options() {
    let help = help_of("fs mount");
    assert!(help.contains("mount-options.md"), "{help}");
    assert!(!help.contains("sas_token"), "{help}");
}

#[test]
fn every_visible_fs_subcommand_is_in_exactly_one_group() {
    let cli = Cli::command();
    let subcommands = cli.find_subcommand("fs").unwrap().get_subcommands();
    let mut visible: Vec<_> = subcommands
        .filter(|command| !command.is_hide_set())
        .map(|command| command.get_name())
        .collect();
    let groups = help::FS_GROUPS.into_iter();
    let mut grouped: Vec<_> = groups.flat_map(|(_, names)| names.split(' ')).collect();
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, visible);
}

#[test]
fn the_help_of_fs_lists_each_subcommand_under_its_heading() {
    let text = help_of("fs");
    for (heading, names) in help::FS_GROUPS {
        let (_, rest) = text.split_once(&format!("\n{heading}:")).unwrap();
        let (section, _) = rest.split_once("\n\n").unwrap();
        for name in names.split(' ') {
            assert!(section.contains(&format!("\n  {name}")), "{name}: {text}");
        }
    }
    assert!(text.contains("--server"), "{text}");
}

//! Implements `--print-config`: prints every setting and its source as a valid configuration file.

use std::fmt::Write as _;

use arustio_service::error::ServerError;
use toml::{Table, Value};

use super::load::{LoadedConfig, flatten};

/// Settings whose default depends on the machine or on other settings, each with a description of
/// that default.
const COMPUTED_DEFAULTS: [(&str, &str); 10] = [
    ("audit.file", "audit.log in the data directory"),
    (
        "block.disk.capacity",
        "the smaller of 10GiB and 10% of free disk space",
    ),
    (
        "block.memory.capacity",
        "the smaller of 1GiB and 10% of memory",
    ),
    ("cluster.key_file", "cluster.key in the data directory"),
    ("cluster.member", "1 in a single-server cluster"),
    (
        "frames.advertise",
        "the host of the advertised gRPC address",
    ),
    (
        "frames.listen",
        "the host of server.listen and its port plus one",
    ),
    ("frames.socket", "block.sock in the data directory"),
    (
        "s3.listen",
        "the host of server.listen and its port plus three",
    ),
    (
        "server.advertise",
        "this server's address in cluster.members, or else the gRPC listen address or detected \
         local address",
    ),
];

/// Formats the settings as TOML, one per line, each followed by a comment that names its source.
///
/// # Errors
///
/// Fails if a value cannot be represented in TOML.
pub fn print(loaded: &LoadedConfig) -> Result<String, ServerError> {
    let failed = |error: toml::ser::Error| ServerError::Setting {
        setting: "the settings".to_owned(),
        reason: error.to_string(),
    };
    let table = Table::try_from(&loaded.config).map_err(failed)?;
    let mut lines: Vec<(String, String)> = Vec::new();
    for (key, value) in flatten(&table, "") {
        let source = loaded.sources.of(&key).to_owned();
        lines.push((key.clone(), line(&key, &value, &source)));
    }
    for (key, description) in COMPUTED_DEFAULTS {
        if !lines.iter().any(|(known, _)| known == key) {
            let name = key_name(key);
            lines.push((key.to_owned(), format!("# {name}: {description}")));
        }
    }
    // Sort by section, then by key.
    lines.sort_by(|a, b| (section(&a.0), &a.0).cmp(&(section(&b.0), &b.0)));
    Ok(format_sections(&lines))
}

fn format_sections(lines: &[(String, String)]) -> String {
    let mut text = String::new();
    let mut current = "";
    for (key, line) in lines {
        if section(key) != current {
            current = section(key);
            let gap = if text.is_empty() { "" } else { "\n" };
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{gap}[{current}]");
        }
        let _ = writeln!(text, "{line}");
    }
    text
}

fn line(key: &str, value: &Value, source: &str) -> String {
    format!("{} = {value}  # {source}", key_name(key))
}

fn section(key: &str) -> &str {
    key.rsplit_once('.').map_or("", |(section, _)| section)
}

fn key_name(key: &str) -> &str {
    key.rsplit_once('.').map_or(key, |(_, last)| last)
}

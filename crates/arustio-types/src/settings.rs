//! Deserializes the settings of a server or a client, with errors that are meant for users.
//!
//! An error names the full key of an unknown setting, suggests the closest known key, and does not
//! quote the file, which may hold a secret.

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::redact::{redact_parse_error, redact_url};

/// The maximum edit distance at which a known key is suggested for an unknown one.
const MAX_SUGGESTION_DISTANCE: usize = 3;

/// Parses the text of a configuration file. Returns the settings, and the table of those that the
/// file sets.
///
/// # Errors
/// Returns a message with a line number if the syntax, a key or a value is invalid.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<(T, Table), String> {
    let table = text.parse::<Table>();
    let table = table.map_err(|error| redact_parse_error(&error.to_string()))?;
    // Only an error in the text has a line number.
    let settings = toml::from_str(text).map_err(|error| explain::<T>(&error, &table))?;
    Ok((settings, table))
}

/// Converts a table into settings.
///
/// # Errors
/// Returns a message if a key or a value is invalid.
pub fn from_table<T: DeserializeOwned>(table: &Table) -> Result<T, String> {
    T::deserialize(table.clone()).map_err(|error| explain::<T>(&error, table))
}

/// Returns the message for an `error` from deserializing `table`.
fn explain<T: DeserializeOwned>(error: &toml::de::Error, table: &Table) -> String {
    let mut text = redact_parse_error(&error.to_string());
    if !error.message().starts_with("unknown ") {
        return text;
    }
    // Serde names only one part of the key, so find the setting that causes the same error.
    let cause = split(table).into_iter().find(|(_, setting)| {
        T::deserialize(setting.clone()).is_err_and(|other| other.message() == error.message())
    });
    if let Some((key, _)) = cause {
        text = format!("cannot set `{key}`: {text}");
    }
    match suggestion(error.message()) {
        Some(closest) => format!("{text}; did you mean `{closest}`?"),
        None => text,
    }
}

/// Returns the dotted key of each value in `table`, with a table that has only that value.
fn split(table: &Table) -> Vec<(String, Table)> {
    let mut settings = Vec::new();
    for (key, value) in table {
        let nest = |value: Value| Table::from_iter([(key.clone(), value)]);
        // The keys of `ufs.endpoint_map` are URLs.
        let name = redact_url(key);
        if let Value::Table(section) = value {
            for (rest, setting) in split(section) {
                settings.push((format!("{name}.{rest}"), nest(setting.into())));
            }
        } else {
            settings.push((name, nest(value.clone())));
        }
    }
    settings
}

/// Returns the known key that is closest to the unknown one in a serde error message of the form
/// "unknown field `a`, expected one of `b`, `c`". Returns `None` if no key is close enough.
fn suggestion(message: &str) -> Option<&str> {
    let mut quoted = message.split('`').skip(1).step_by(2);
    let unknown = quoted.next()?;
    quoted
        .map(|known| (strsim::damerau_levenshtein(unknown, known), known))
        .filter(|(distance, _)| *distance <= MAX_SUGGESTION_DISTANCE)
        .min()
        .map(|(_, known)| known)
}

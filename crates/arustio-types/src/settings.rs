//! Deserializes the settings of a server or a client, with errors that are meant for users.
//!
//! An error names the full key of an unknown setting, suggests the closest known key, and does not
//! quote the file, which may hold a secret.
//!
//! A boolean may also be `"yes"` or `0`, a keyword may have any letter case, and a path may start with
//! `~/`.

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::input::{expand_home, parse_bool, trim};
use crate::redact::{redact_parse_error, redact_url};
use crate::user_file::check_decoded;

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
    check_decoded(&format!("{table:?}")).map_err(|error| error.to_string())?;
    let settings = from_table(&table).map_err(|message| {
        // Only an error in the text has a line number.
        let in_text = toml::from_str::<T>(text).err();
        let is_same = |error: &toml::de::Error| {
            let normalized = T::deserialize(normalized::<T>(&table));
            normalized.is_err_and(|other| other.message() == error.message())
        };
        let in_text = in_text.filter(is_same);
        in_text.map_or(message, |error| explain::<T>(&error, &table))
    })?;
    Ok((settings, table))
}

/// Converts a table into settings.
///
/// # Errors
/// Returns a message if a key or a value is invalid.
pub fn from_table<T: DeserializeOwned>(table: &Table) -> Result<T, String> {
    let table = normalized::<T>(table);
    T::deserialize(table.clone()).map_err(|error| explain::<T>(&error, &table))
}

/// Returns `table` with each value in the spelling that `T` accepts, where there is one.
fn normalized<T: DeserializeOwned>(table: &Table) -> Table {
    normalized_section(table, &|setting| T::deserialize(setting).is_ok())
}

/// Normalizes a section. `is_valid` checks a copy of the section that has only one setting.
fn normalized_section(section: &Table, is_valid: &dyn Fn(Table) -> bool) -> Table {
    let settings = section.iter().map(|(key, value)| {
        let is_valid = |value: Value| is_valid(Table::from_iter([(key.clone(), value)]));
        let value = if let Value::Table(inner) = value {
            normalized_section(inner, &|setting| is_valid(setting.into())).into()
        } else {
            let given = map_strings(value, &|text| {
                expand_home(text).to_string_lossy().into_owned()
            });
            let keyword = map_strings(value, &|text| trim(text).to_ascii_lowercase());
            let number = value.as_integer().map(|number| number.to_string());
            let boolean = value.as_str().or(number.as_deref()).map(parse_bool);
            let boolean = boolean.and_then(Result::ok).map(Value::Boolean);
            let mut spellings = [given.clone(), keyword].into_iter().chain(boolean);
            spellings.find(|it| is_valid(it.clone())).unwrap_or(given)
        };
        (key.clone(), value)
    });
    settings.collect()
}

/// Returns `value` with `map` applied to every string in it.
fn map_strings(value: &Value, map: &dyn Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => map(text).into(),
        Value::Array(items) => Value::Array(items.iter().map(|it| map_strings(it, map)).collect()),
        Value::Table(table) => {
            let entries = table
                .iter()
                .map(|(key, it)| (key.clone(), map_strings(it, map)));
            Value::Table(entries.collect())
        }
        other => other.clone(),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Typed {
        flag: bool,
        count: u32,
        name: String,
        dir: std::path::PathBuf,
        colors: Vec<Color>,
        inner: Option<Box<Typed>>,
    }

    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(rename_all = "kebab-case")]
    enum Color {
        Red,
    }

    #[test]
    fn settings_as_people_type_them_have_the_same_values() {
        let home = std::env::home_dir().unwrap();
        let same = "count = 1\nname = 'Yes '";
        let typed =
            format!("{same}\nflag = 'Yes'\ndir = '~/a'\n[inner]\nflag = 1\ncolors = ['RED']");
        let dir = home.join("a");
        let clean =
            format!("{same}\nflag = true\ndir = {dir:?}\n[inner]\nflag = true\ncolors = ['red']");
        assert_eq!(
            parse::<Typed>(&typed).unwrap().0,
            toml::from_str(&clean).unwrap()
        );

        let error = parse::<Typed>("flag = 'yes'\nnme = ''").unwrap_err();
        assert!(error.contains("did you mean `name`"), "{error}");
        assert!(parse::<Typed>("\nflag = 2").unwrap_err().contains("line 2"));
        assert!(parse::<Typed>("# caf\u{fffd}").is_ok());
        assert!(
            parse::<Typed>("dir = 'caf\u{fffd}'")
                .unwrap_err()
                .contains("UTF-8")
        );
    }
}

//! Keeps secrets on a command line out of error messages.
//!
//! An error shows the argument that it rejects, except for a token, the value of a secret option, the
//! password and the query of a URL, and other text that is as long as a generated secret.

use std::ffi::OsString;

use arustio_types::redact::{MAX_SHOWN_BYTES, redact_url};
use arustio_types::token::BearerToken;

use crate::config::is_secret;

/// The words of which the name of a secret option has at least one, even if it is misspelled.
const SECRET_WORDS: [&str; 7] = ["secret", "key", "token", "pass", "sas", "sig", "credential"];

/// Returns the usage error `message` with any secret in the `rejected` text replaced, and with its
/// position in `arguments`, which start with the program's name. Returns `None` if there is nothing to
/// hide.
pub fn redact_usage_error(message: &str, rejected: &str, arguments: &[OsString]) -> Option<String> {
    let texts = || arguments.iter().map(|text| text.to_string_lossy());
    let position = texts()
        .rposition(|text| text == rejected)
        .or_else(|| texts().rposition(|text| text.contains(rejected)))
        .filter(|_| !rejected.is_empty())?;
    let previous = arguments[position.saturating_sub(1)].to_string_lossy();
    let previous = previous.strip_suffix('=').unwrap_or(&previous);
    // A space was typed in place of the `=`, or after it. Subcommands have dashes instead of underscores.
    let is_secret_value = is_name(previous)
        && (is_secret(previous) || previous.contains('_') && may_be_secret_key(previous));
    // A list is split at its commas, which may be in a password.
    let is_in_secret = texts()
        .nth(position)
        .is_some_and(|it| !redact_url(&it).contains(rejected));
    let redacted = match redact_argument(rejected) {
        _ if is_secret_value => "REDACTED".to_owned(),
        redacted if redacted != rejected && rejected.contains(['@', '?', '=']) => redacted,
        _ if is_in_secret => "REDACTED".to_owned(),
        redacted if redacted == rejected => return None,
        redacted => redacted,
    };
    let with_position = format!("'{redacted}' (argument {position})");
    // The error of a value parser or a tip may quote the text again.
    let message = message
        .replace(&format!("'{rejected}'"), &with_position)
        .replace(&format!("{rejected:?}"), &format!("{redacted:?}"))
        .replace(&format!("-- {rejected}'"), &format!("-- {redacted}'"));
    Some(message)
}

/// Returns the position of the first argument that is an Arustio token or ends with `=TOKEN`, except
/// for the value of `--token`. Such a token would be taken for a path or an address, which errors
/// quote.
pub fn find_misplaced_token(arguments: &[OsString]) -> Option<usize> {
    (1..arguments.len()).find(|&position| {
        let text = arguments[position].to_string_lossy();
        let previous = arguments[position - 1].to_string_lossy();
        let (option, value) = text.rsplit_once('=').unwrap_or((&previous, &text));
        option != "--token" && value.parse::<BearerToken>().is_ok()
    })
}

/// Returns an unknown argument as an error may show it.
pub fn redact_argument(text: &str) -> String {
    let is_lowercase = !text.contains(|c: char| c.is_ascii_uppercase());
    let is_plain_path = is_lowercase && text.split('/').all(is_name);
    let is_flag = is_lowercase && text.starts_with("--") && text.split('-').all(is_name);
    let has_parts = text.contains("://") || split_option(text).is_some();
    if text.len() <= MAX_SHOWN_BYTES || has_parts || is_plain_path || is_flag {
        redact_value(text)
    } else {
        "REDACTED".to_owned()
    }
}

/// Returns a path or URI as an error may show it. It may be a misplaced `key=value`.
pub fn redact_value(text: &str) -> String {
    match split_option(text) {
        Some((key, _)) if may_be_secret_key(key) => format!("{key}=REDACTED"),
        // An Azure connection string has several pairs.
        Some((key, value)) if value.split('?').next().is_some_and(|it| it.contains('=')) => {
            format!("{key}=REDACTED")
        }
        Some((key, value)) => format!("{key}={}", redact_argument(value)),
        None => redact_url(text),
    }
}

/// Splits `key=value`. A base64 secret, which may end with `=`, has no key.
fn split_option(text: &str) -> Option<(&str, &str)> {
    let is_key = |key: &str| is_name(key.trim()) || is_secret(&key.trim().to_ascii_lowercase());
    let is_option = |(key, value): &(&str, &str)| is_key(key) && !matches!(*value, "" | "=");
    text.split_once('=').filter(is_option)
}

fn may_be_secret_key(key: &str) -> bool {
    let key = key.trim().to_ascii_lowercase();
    is_secret(&key) || SECRET_WORDS.iter().any(|word| key.contains(word))
}

fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    text.len() <= MAX_SHOWN_BYTES && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_be_a_secret_is_hidden() {
        for shown in [
            "10MB",
            "Block",
            "cache_size=1G",
            "/data/a/long/path/of/short/names",
            "s3://Bucket/with/A/long/prefix",
        ] {
            assert_eq!(redact_argument(shown), shown);
        }
        for (text, expected) in [
            ("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "REDACTED"),
            ("MDEyMzQ1Njc4OWFiY2RlZmdoaWprbG1u==", "REDACTED"),
            (
                "BlobEndpoint=http://host;AccountKey=hush",
                "BlobEndpoint=REDACTED",
            ),
            ("secret_acess_key=hush", "secret_acess_key=REDACTED"),
            (
                "misspelled=0123456789012345678901234",
                "misspelled=REDACTED",
            ),
            (
                "endpoint=http://me:a@b@host/x?sig=1",
                "endpoint=http://me:REDACTED@host/x?REDACTED",
            ),
        ] {
            assert_eq!(redact_argument(text), expected);
        }
    }
}

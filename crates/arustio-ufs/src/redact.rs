//! Keeps secrets on a command line out of error messages.
//!
//! A secret that is an argument by itself looks like any other value. A usage error therefore shows
//! the position of the argument that it rejects, and quotes only names.

use std::ffi::OsString;

use arustio_types::redact::redact_url;
use arustio_types::token::BearerToken;

/// The maximum length of an argument that is treated as a name. Generated secrets are longer.
const MAX_NAME_BYTES: usize = 24;

/// Returns the usage error `message` with the text that it rejects replaced by its position in
/// `arguments`, which start with the program's name.
///
/// Returns `None` if there is nothing to hide: `rejected` is not part of an argument, or is the name
/// of an option, or is a name or a path of names in a position that cannot hold the value of an
/// option (`is_positional`).
pub fn redact_usage_error(
    message: &str,
    rejected: &str,
    is_positional: bool,
    arguments: &[OsString],
) -> Option<String> {
    let is_flag = rejected.starts_with('-') && is_name(&rejected.to_ascii_lowercase());
    if rejected.is_empty() || is_flag || is_positional && rejected.split('/').all(is_name) {
        return None;
    }
    let texts = || arguments.iter().map(|text| text.to_string_lossy());
    let position = texts()
        .rposition(|text| text == rejected)
        .or_else(|| texts().rposition(|text| text.contains(rejected)))?;
    let redacted = redact_all_but_key(rejected);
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

/// Returns `text` if it is a short lowercase name, `key=REDACTED` if it starts with such a name and
/// `=`, and otherwise `REDACTED`.
pub fn redact_unless_name(text: &str) -> String {
    if is_name(text) {
        text.to_owned()
    } else {
        redact_all_but_key(text)
    }
}

/// Returns a path or URI with `REDACTED` in place of a URL's credentials and of everything after an
/// `=`. It does so for any key, because the key of a secret may be misspelled.
pub fn redact_value(text: &str) -> String {
    match text.split_once('=') {
        Some((key, _)) if is_name(&key.trim().to_ascii_lowercase()) => format!("{key}=REDACTED"),
        // The `=` may be part of a URL's password.
        _ => match redact_url(text).split_once('=') {
            Some((before, _)) => format!("{before}=REDACTED"),
            None => redact_url(text),
        },
    }
}

fn redact_all_but_key(text: &str) -> String {
    match text.split_once('=') {
        // The check keeps a base64 secret, which may end with `=`, from being shown as a key.
        Some((key, _)) if is_name(key) => format!("{key}=REDACTED"),
        _ => "REDACTED".to_owned(),
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_.".contains(c);
    text.len() <= MAX_NAME_BYTES && text.chars().all(is_allowed)
}

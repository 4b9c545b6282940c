//! Removes mount options and URL credentials from a command line before it is displayed.

use std::ffi::OsString;

use arustio_types::redact::redact_url;

/// Returns a command line without the value of any `key=value` argument, and with URLs redacted as in
/// [`redact_url`]. A usage error quotes the offending argument, so it must be built from this copy.
///
/// The value of a `--flag=value` argument is treated like a separate argument. A secret that is an
/// argument by itself cannot be recognized.
pub fn redact_arguments(arguments: &[OsString]) -> Vec<OsString> {
    let mut accepts_flags = true;
    let redact = |argument: &OsString| {
        let text = argument.to_string_lossy();
        accepts_flags &= text != "--";
        let is_flag = |name: &str| {
            is_option_name(name)
                && (name.starts_with("--") || name.starts_with('-') && name.len() == 2)
        };
        let redacted = match text.split_once('=') {
            Some((flag, value)) if accepts_flags && is_flag(flag) => {
                format!("{flag}={}", redact_value(value))
            }
            _ => redact_value(&text),
        };
        if redacted == text {
            argument.clone()
        } else {
            redacted.into()
        }
    };
    arguments.iter().map(redact).collect()
}

/// Redacts the value of any key, not only of known secrets, because the key may be misspelled.
pub fn redact_value(text: &str) -> String {
    match text.split_once('=') {
        Some((key, _)) if is_option_name(key.trim()) => format!("{key}=REDACTED"),
        // The `=` may be part of a URL's password.
        _ => match redact_url(text).split_once('=') {
            Some((before, _)) => format!("{before}=REDACTED"),
            None => redact_url(text),
        },
    }
}

fn is_option_name(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

//! Removes secrets from URLs and parser errors before they are displayed.

/// The maximum length of unknown text that is shown. Generated secrets are longer.
pub const MAX_SHOWN_BYTES: usize = 24;

/// Returns `text` with the parts of a URL that may hold a secret replaced by `REDACTED`: the password,
/// or a token in place of the user, and the query. The scheme is optional, and the text need not be a
/// valid URL.
pub fn redact_url(text: &str) -> String {
    let scheme_len = text.find("://").map_or(0, |at| at + "://".len());
    let is_scheme = !text[..scheme_len].contains(['@', '?']);
    let (scheme, rest) = text.split_at(if is_scheme { scheme_len } else { 0 });
    let (address, query) = match rest.split_once('?') {
        // The `?` may be part of a password.
        Some((_, query)) if query.contains('@') => return format!("{scheme}REDACTED"),
        Some((address, _)) => (address, "?REDACTED"),
        None => (rest, ""),
    };
    match address.rsplit_once('@') {
        Some((credentials, host)) => match credentials.split_once(':') {
            Some((user, password)) if user.len() <= MAX_SHOWN_BYTES && !password.is_empty() => {
                format!("{scheme}{user}:REDACTED@{host}{query}")
            }
            _ => format!("{scheme}REDACTED@{host}{query}"),
        },
        None => format!("{scheme}{address}{query}"),
    }
}

/// Returns a parser's error on one line, without the quoted line and without a value of the wrong
/// type, since either may hold a secret. The line and column numbers remain.
pub fn redact_parse_error(text: &str) -> String {
    let lines = text
        .lines()
        .filter(|line| !line.contains(" |") && !line.is_empty());
    let text = Vec::from_iter(lines).join(": ");
    if let Some((before, rest)) = text.split_once("invalid type: ")
        && let Some((found, expected)) = rest.rsplit_once(", expected")
    {
        let kind = found
            .split(['"', '`'])
            .next()
            .unwrap_or_default()
            .trim_end();
        return format!("{before}invalid type: {kind}, expected{expected}");
    }
    text
}

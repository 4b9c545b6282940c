//! Removes secrets from URLs and parser errors before they are displayed.

/// Returns `text` with the parts of a URL that may hold a secret replaced by `REDACTED`: everything
/// before an `@`, and the query. The scheme is optional, and the text need not be a valid URL.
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
        Some((_, host)) => format!("{scheme}REDACTED@{host}{query}"),
        None => format!("{scheme}{address}{query}"),
    }
}

/// Returns the text of a TOML parser's error without the quoted line and without a quoted string
/// value, since either may hold a secret. The line and column numbers remain.
pub fn redact_toml_error(text: &str) -> String {
    let lines: Vec<_> = text.lines().filter(|line| !line.contains(" |")).collect();
    let text = lines.join("\n").trim_end().to_owned();
    if let Some((before, rest)) = text.split_once("invalid type: string \"")
        && let Some((_, expected)) = rest.rsplit_once("\", expected")
    {
        return format!("{before}invalid type: string, expected{expected}");
    }
    text
}

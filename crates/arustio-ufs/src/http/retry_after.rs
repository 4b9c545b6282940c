//! Parses the delay that a throttled response requests.

use std::time::Duration;

use http::HeaderMap;

use super::messages::parse_http_date;

/// Maximum delay that a server can impose. It equals the window of the Hub's rate limits.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(5 * 60);

/// Returns the seconds in `Retry-After` (RFC 9110), or else in the Hub's `RateLimit` header, which
/// has the form `"resolvers";r=0;t=55`.
pub(crate) fn retry_after(status: u16, headers: &HeaderMap) -> Option<u16> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let seconds = |text: &str| text.trim().parse().ok().map(Duration::from_secs);
    let until = |date| Some(parse_http_date(date)?.since(parse_http_date(text("date")?)?));
    let delay = match (status, text("retry-after")) {
        (429 | 503, Some(value)) => seconds(value).or_else(|| until(value)),
        (429, None) => text("ratelimit")?
            .split([';', ','])
            .find_map(|parameter| seconds(parameter.trim().strip_prefix("t=")?)),
        _ => None,
    };
    u16::try_from(delay?.min(MAX_DELAY).as_secs()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_parsed_from_seconds_a_date_or_the_rate_limit() {
        for (status, name, value, seconds) in [
            (503, "retry-after", "7", Some(7)),
            (
                429,
                "retry-after",
                "Sun, 06 Nov 1994 08:01:00 GMT",
                Some(60),
            ),
            (429, "retry-after", "Sun, 06 Nov 1994 07:00:00 GMT", Some(0)),
            (429, "retry-after", "-1", None),
            (429, "ratelimit", "\"resolvers\";r=0;t=55", Some(55)),
            (200, "ratelimit", "\"resolvers\";r=9;t=55", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("date", "Sun, 06 Nov 1994 08:00:00 GMT".parse().unwrap());
            headers.insert(name, value.parse().unwrap());
            assert_eq!(retry_after(status, &headers), seconds, "{value}");
        }
    }
}

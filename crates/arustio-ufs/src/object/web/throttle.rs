//! Delays requests to a server that has specified when to retry.
//!
//! The delay applies to all requests of a store, because the layers above retry independently and
//! within a second.

use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::Instant;

use crate::error::{KeyLocation, Result, UfsError};
use crate::object::messages::parse_http_date;

/// Maximum delay that a server can impose. It equals the window of the Hub's rate limits.
const MAX_DELAY: Duration = Duration::from_secs(5 * 60);
/// Maximum time that one request waits. With more time left, it fails without being sent.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// The origin that most recently specified a delay, and the end of that delay.
#[derive(Debug, Default)]
pub(super) struct Throttle(Mutex<Option<(String, Instant)>>);

impl Throttle {
    /// Delays all requests to the origin of `url` by `delay`, or at most [`MAX_DELAY`]. Returns the
    /// delay in effect.
    pub(super) fn delay(&self, url: &Url, delay: Duration) -> Duration {
        let delay = delay.min(MAX_DELAY);
        *self.0.lock() = Some((url.origin().ascii_serialization(), Instant::now() + delay));
        delay
    }

    /// Waits until a request to `url` may be sent. Fails with `RateLimited` if that would take too
    /// long.
    pub(super) async fn wait(&self, at: &KeyLocation, url: &Url) -> Result<()> {
        let delayed = self.0.lock().clone();
        let delayed = delayed.filter(|(origin, _)| *origin == url.origin().ascii_serialization());
        let Some((_, until)) = delayed.filter(|(_, until)| *until > Instant::now()) else {
            return Ok(());
        };
        let time_left = until.saturating_duration_since(Instant::now());
        if time_left > MAX_WAIT {
            return Err(UfsError::RateLimited {
                at: at.clone(),
                retry_after: time_left,
            });
        }
        tokio::time::sleep_until(until).await;
        Ok(())
    }
}

/// Returns the seconds in `Retry-After` (RFC 9110), or else in the Hub's `RateLimit` header, which
/// has the form `"resolvers";r=0;t=55`.
pub(super) fn retry_after(status: u16, headers: &HeaderMap) -> Option<u16> {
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
    Some(u16::try_from(delay?.as_secs()).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use arustio_types::UfsKey;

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

    #[tokio::test(start_paused = true)]
    async fn delay_is_bounded_and_applies_to_one_origin() {
        let at = KeyLocation::new(&"hf://a/b".into(), &UfsKey::default());
        let [hub, cdn] = ["https://hub/a", "https://cdn/a"].map(|url| Url::parse(url).unwrap());
        let throttle = Throttle::default();
        let start = Instant::now();
        throttle.delay(&hub, Duration::MAX);
        throttle.wait(&at, &cdn).await.unwrap();
        throttle.wait(&at, &hub).await.unwrap_err();
        assert_eq!(start.elapsed(), Duration::ZERO);
        tokio::time::advance(MAX_DELAY.saturating_sub(MAX_WAIT)).await;
        throttle.wait(&at, &hub).await.unwrap();
        assert_eq!(start.elapsed().as_secs(), MAX_DELAY.as_secs());
    }
}

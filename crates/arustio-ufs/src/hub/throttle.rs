//! Delays requests to a server that has specified when to retry.
//!
//! The delay applies to all requests of a store, because these servers limit each client as a whole.

use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Url;
use tokio::time::Instant;

use crate::error::{KeyLocation, Result, UfsError};
use crate::http::retry_after::MAX_DELAY;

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
                detail: String::new(),
            });
        }
        tokio::time::sleep_until(until).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::UfsKey;

    use super::*;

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

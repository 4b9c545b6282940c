//! Discovers the region of a bucket from the store's rejection of a request for another region.

use arustio_types::UfsKey;

use super::request::{S3Request, SigningClient};
use crate::config::endpoint::checked_region;
use crate::error::Result;
use crate::http::fault::{Fault, RequestContext};
use crate::http::messages::{READ_DEADLINE, with_timeout};

/// Returns the bucket's region, or `None` if the store does not object to the client's. Lists
/// `prefix`, because every mount has that permission.
pub(super) async fn discover(
    client: &SigningClient,
    prefix: &UfsKey,
    context: RequestContext,
) -> Result<Option<String>> {
    let request = S3Request {
        query: &[
            ("list-type", "2"),
            ("delimiter", "/"),
            ("max-keys", "1"),
            ("prefix", prefix.as_str()),
        ],
        ..S3Request::default()
    };
    let Err(fault) = with_timeout(READ_DEADLINE, client.send(request)).await else {
        return Ok(None);
    };
    if let Fault::Rejected(response) = &fault {
        match response.status {
            300..=400 => {
                return Ok(response
                    .region
                    .as_deref()
                    .and_then(|it| checked_region(it).ok()));
            }
            408 | 429 | 500.. => {}
            // The probe explains other rejections.
            _ => return Ok(None),
        }
    }
    Err(context.into_error(fault))
}

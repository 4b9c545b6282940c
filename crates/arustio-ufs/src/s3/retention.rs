//! Detects the default retention of an S3 bucket, which would keep test objects for years.

use arustio_types::UfsKey;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::client::Bucket;
use super::request::S3Request;
use super::xml::parse;
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, with_timeout};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ObjectLockConfiguration {
    rule: Option<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Rule {
    default_retention: Option<IgnoredAny>,
}

/// Returns whether Object Lock retains every new object of the bucket.
pub(super) async fn has_default_retention(bucket: &Bucket) -> Result<bool> {
    let request = S3Request {
        query: &[("object-lock", "")],
        ..S3Request::default()
    };
    let body = with_timeout(READ_DEADLINE, bucket.client.request(request)).await;
    let context = bucket.route.read_context(&UfsKey::new(""));
    match body.map_err(|fault| context.into_error(fault)) {
        // A store that does not know the request can respond with any document.
        Ok(body) => Ok(parse::<ObjectLockConfiguration>(&body)
            .is_ok_and(|lock| lock.rule.and_then(|rule| rule.default_retention).is_some())),
        Err(UfsError::NotFound { .. } | UfsError::Unsupported { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

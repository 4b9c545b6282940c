//! Evaluates the ETag preconditions `If-Match` and `If-None-Match` for reads, writes, deletes and
//! copy sources.
//!
//! These are pure functions of the current object. The caller holds the lock that keeps the result
//! valid.

use http::HeaderMap;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use s3s::dto::{ETag, ETagCondition};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::object::Object;

/// The ETag preconditions of one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    /// Requires that the object exists and has this ETag.
    pub(crate) if_match: Option<ETagCondition>,
    /// Requires that the object is absent or has a different ETag.
    pub(crate) if_none_match: Option<ETagCondition>,
}

impl Conditions {
    /// Parses the preconditions from headers, for operations whose `s3s` input type lacks them.
    pub(crate) fn from_headers(headers: &HeaderMap) -> S3Result<Self> {
        let parse = |name| {
            let value = headers.get(name);
            value.map(|value: &http::HeaderValue| parse_condition(value.as_bytes()))
        };
        Ok(Self {
            if_match: parse(IF_MATCH).transpose()?,
            if_none_match: parse(IF_NONE_MATCH).transpose()?,
        })
    }

    /// Checks the preconditions for reading `object`.
    pub(crate) fn check_read(&self, object: &Object) -> S3Result<()> {
        self.check_if_match(object)?;
        if is_match(self.if_none_match.as_ref(), object) == Some(true) {
            return Err(s3_error!(NotModified));
        }
        Ok(())
    }

    /// Checks the preconditions for using `object` as the source of a copy.
    pub(crate) fn check_source(&self, object: &Object) -> S3Result<()> {
        self.check_if_match(object)?;
        if is_match(self.if_none_match.as_ref(), object) == Some(true) {
            return Err(precondition_failed("copy-source-if-none-match"));
        }
        Ok(())
    }

    /// Checks the preconditions for writing to a key. `current` is the existing object, if any.
    pub(crate) fn check_write(&self, current: Option<&Object>) -> S3Result<()> {
        match (current, &self.if_match) {
            (_, None) => {}
            (None, Some(_)) => return Err(s3_error!(NoSuchKey)),
            (Some(object), Some(_)) => self.check_if_match(object)?,
        }
        match (current, &self.if_none_match) {
            (_, Some(ETagCondition::ETag(_))) => Err(s3_error!(
                NotImplemented,
                "If-None-Match supports only '*' for writes"
            )),
            (Some(_), Some(ETagCondition::Any)) => Err(precondition_failed("If-None-Match")),
            (None, Some(ETagCondition::Any)) | (_, None) => Ok(()),
        }
    }

    /// Checks the preconditions for deleting a key. `current` is the existing object, if any.
    pub(crate) fn check_delete(&self, current: Option<&Object>) -> S3Result<()> {
        match (current, &self.if_match) {
            (_, None) => Ok(()),
            (None, Some(_)) => Err(precondition_failed("If-Match")),
            (Some(object), Some(_)) => self.check_if_match(object),
        }
    }

    fn check_if_match(&self, object: &Object) -> S3Result<()> {
        match is_match(self.if_match.as_ref(), object) {
            Some(false) => Err(precondition_failed("If-Match")),
            Some(true) | None => Ok(()),
        }
    }
}

fn is_match(condition: Option<&ETagCondition>, object: &Object) -> Option<bool> {
    Some(match condition? {
        ETagCondition::Any => true,
        ETagCondition::ETag(ETag::Strong(tag)) => *tag == object.etag,
        ETagCondition::ETag(ETag::Weak(_)) => false,
    })
}

fn parse_condition(value: &[u8]) -> S3Result<ETagCondition> {
    ETagCondition::parse_http_header(value)
        .map_err(|_| s3_error!(InvalidArgument, "the precondition is not a valid ETag"))
}

fn precondition_failed(condition: &'static str) -> S3Error {
    let message = format!("at least one of the preconditions did not hold: {condition}");
    S3Error::with_message(S3ErrorCode::PreconditionFailed, message)
}

//! Tracks the optional S3 features that a store does not implement.
//!
//! Some stores respond with `501 NotImplemented` to a precondition header or an operation. Such a
//! precondition is omitted from then on and checked with a `HEAD` before the request, as for a
//! store that ignores it. An unsupported operation is replaced by a fallback.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::capability::{Capabilities, Support};
use crate::http::fault::Fault;
use crate::ufs::WriteMode;

/// An optional S3 feature that a store may reject as not implemented. Each value is a bit flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Feature {
    /// Create-only writes, with `If-None-Match` on `PutObject`.
    Create = 1,
    /// Conditional replacement of an object, with `If-Match` on `PutObject`.
    Replace = 2,
    /// Create-only multipart uploads, with `If-None-Match` on `CompleteMultipartUpload`.
    CompleteCreate = 4,
    /// Conditional replacement by a multipart upload, with `If-Match` on `CompleteMultipartUpload`.
    CompleteReplace = 8,
    /// Conditional deletes, with `If-Match` on `DeleteObject`.
    Delete = 16,
    /// A version precondition on the source of a part copy, with `x-amz-copy-source-if-match` on
    /// `UploadPartCopy`.
    PartSource = 32,
    /// The `DeleteObjects` operation, which deletes several objects in one request.
    DeleteBatch = 64,
    /// The verification of `x-amz-checksum-crc32c`, which a response confirms by repeating it.
    Crc32c = 128,
}

impl Feature {
    /// Returns the feature that a single-request write with `mode` needs, or `None` if the write is
    /// unconditional.
    pub(super) fn for_write(mode: &WriteMode) -> Option<Self> {
        match mode {
            WriteMode::CreateOnly => Some(Self::Create),
            WriteMode::Replace => None,
            WriteMode::ReplaceIf(_) => Some(Self::Replace),
        }
    }

    /// Returns the feature that completing an upload with `mode` needs, or `None` if the completion
    /// is unconditional.
    pub(super) fn for_completion(mode: &WriteMode) -> Option<Self> {
        match mode {
            WriteMode::CreateOnly => Some(Self::CompleteCreate),
            WriteMode::Replace => None,
            WriteMode::ReplaceIf(_) => Some(Self::CompleteReplace),
        }
    }
}

/// The set of features that one store is known not to support.
#[derive(Debug, Default)]
pub(super) struct UnsupportedFeatures(AtomicU8);

impl UnsupportedFeatures {
    /// Returns a set that marks all write preconditions as unsupported. It is used for a mount that
    /// disables `conditional_put`.
    pub(super) fn write_preconditions() -> Self {
        let features = [
            Feature::Create,
            Feature::Replace,
            Feature::CompleteCreate,
            Feature::CompleteReplace,
        ];
        Self(AtomicU8::new(
            features.map(|feature| feature as u8).iter().sum(),
        ))
    }

    pub(super) fn contains(&self, feature: Feature) -> bool {
        self.0.load(Ordering::Relaxed) & feature as u8 != 0
    }

    pub(super) fn insert(&self, feature: Feature) {
        self.0.fetch_or(feature as u8, Ordering::Relaxed);
    }

    /// Returns `condition`, or `None` if the store is known not to support it.
    pub(super) fn if_supported(&self, condition: Option<Feature>) -> Option<Feature> {
        condition.filter(|feature| !self.contains(*feature))
    }

    /// Marks `sent_feature` as unsupported if `fault` is a "not implemented" response. Returns
    /// `true` in that case, and the caller should retry without the feature.
    pub(super) fn record_if_unsupported(
        &self,
        sent_feature: Option<Feature>,
        fault: &Fault,
    ) -> bool {
        let Some(feature) = sent_feature.filter(|_| is_not_implemented(fault)) else {
            return false;
        };
        self.insert(feature);
        true
    }

    /// Returns `capabilities`, adjusted for the preconditions that the store does not support. Each
    /// of those is downgraded from `Atomic` to [`Support::Checked`], which means that the client
    /// checks it.
    pub(super) fn restrict(&self, mut capabilities: Capabilities) -> Capabilities {
        let downgrade = |support: Support, conditions: &[Feature]| {
            if conditions.iter().any(|feature| self.contains(*feature)) {
                support.min(Support::Checked)
            } else {
                support
            }
        };
        let completions = [Feature::CompleteCreate, Feature::CompleteReplace];
        capabilities.create_only = downgrade(capabilities.create_only, &[Feature::Create]);
        capabilities.replace_if = downgrade(capabilities.replace_if, &[Feature::Replace]);
        capabilities.complete_if = downgrade(capabilities.complete_if, &completions);
        capabilities.delete_if = downgrade(capabilities.delete_if, &[Feature::Delete]);
        capabilities.verifies_crc32c &= !self.contains(Feature::Crc32c);
        capabilities
    }
}

/// Returns whether `fault` is a `501 NotImplemented` response.
fn is_not_implemented(fault: &Fault) -> bool {
    matches!(fault, Fault::Rejected(response_error) if response_error.status == 501 || response_error.code == "NotImplemented")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fault::ErrorResponse;

    #[test]
    fn only_features_rejected_as_not_implemented_are_disabled() {
        let unsupported = UnsupportedFeatures::default();
        let rejected = |status| {
            Fault::Rejected(ErrorResponse {
                status,
                ..ErrorResponse::default()
            })
        };
        let create = Feature::for_write(&WriteMode::CreateOnly);
        assert!(!unsupported.record_if_unsupported(create, &rejected(412)));
        assert!(!unsupported.record_if_unsupported(None, &rejected(501)));
        assert_eq!(unsupported.if_supported(create), create);
        assert!(unsupported.record_if_unsupported(create, &rejected(501)));
        assert_eq!(unsupported.if_supported(create), None);
        let restricted = unsupported.restrict(Capabilities::full());
        assert_eq!(restricted.create_only, Support::Checked);
        assert_eq!(restricted.replace_if, Support::Atomic);
        let none = UnsupportedFeatures::write_preconditions().restrict(Capabilities::full());
        assert_eq!(none.complete_if, Support::Checked);
        assert_eq!(none.delete_if, Support::Atomic);
    }
}

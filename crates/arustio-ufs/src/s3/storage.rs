//! The encryption, storage class and checksum of an object, in requests and responses.
//!
//! A write can add to the encryption of its mount, but cannot weaken it or choose another key.

use std::sync::Arc;

use arustio_types::headers::MAX_STORAGE_CLASS_BYTES;
use arustio_types::{Encryption, ObjectChecksum, StorageAttributes};
use http::{HeaderMap, HeaderValue};

use super::settings::S3Settings;
use crate::error::{KeyLocation, Result, UfsError};
use crate::write::StorageOptions;

/// The header with which a read requests the checksum of the object.
pub(super) const CHECKSUM_MODE_HEADER: &str = "x-amz-checksum-mode";
/// The header that selects or reports the storage class.
pub(super) const CLASS_HEADER: &str = "x-amz-storage-class";
/// The header that selects the checksum that the store computes.
pub(super) const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";
/// The algorithms of server-side encryption, from the weakest to the strongest.
const ALGORITHMS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];

/// The encryption and storage class that a mount gives to new objects.
#[derive(Debug)]
pub(super) struct StorageDefaults {
    encryption: Option<Encryption>,
    class: Option<String>,
}

impl StorageDefaults {
    pub(super) fn new(settings: &S3Settings) -> Self {
        let key_id = settings.sse_kms_key_id.clone();
        let implied = key_id.as_ref().map(|_| "aws:kms".to_owned());
        let algorithm = settings.sse.clone().or(implied);
        Self {
            encryption: algorithm.map(|algorithm| Encryption {
                algorithm,
                key_id,
                ..Encryption::default()
            }),
            class: settings.storage_class.clone(),
        }
    }

    /// Returns `options` for a copy of an object that has the encryption `source`.
    pub(super) fn for_copy(
        &self,
        options: &StorageOptions,
        source: Option<&Encryption>,
    ) -> StorageOptions {
        let is_allowed = |it: &Encryption| {
            (self.encryption.iter()).all(|mount| strengthened(mount, it).is_some())
        };
        let kept = source.filter(|it| options.keeps_source && it.is_kms() && is_allowed(it));
        StorageOptions {
            encryption: options.encryption.as_ref().or(kept).cloned(),
            ..options.clone()
        }
    }

    /// Returns the encryption and storage class headers of a request that creates the object `at`.
    pub(super) fn headers(&self, at: KeyLocation, options: &StorageOptions) -> Result<HeaderMap> {
        let encryption = match (&self.encryption, &options.encryption) {
            (Some(mount), Some(requested)) => {
                let denied = || weakened_encryption(at.clone(), mount);
                Some(strengthened(mount, requested).ok_or_else(denied)?)
            }
            (mount, requested) => mount.clone().or_else(|| requested.clone()),
        };
        let class = options.class.as_deref().or(self.class.as_deref());
        let pairs = encryption.iter().flat_map(Encryption::to_headers);
        let mut headers = HeaderMap::new();
        for (name, value) in pairs.chain(class.map(|class| (CLASS_HEADER, class))) {
            let Ok(value) = HeaderValue::from_str(value) else {
                let what = format!("the value of {name} contains a control character");
                return Err(UfsError::InvalidArgument { at, what });
            };
            headers.insert(name, value);
        }
        Ok(headers)
    }
}

/// Returns `requested` with the key of the mount, or `None` if it is weaker or names another key.
fn strengthened(mount: &Encryption, requested: &Encryption) -> Option<Encryption> {
    let rank = |it: &Encryption| ALGORITHMS.iter().position(|name| *name == it.algorithm);
    let is_as_strong = requested.algorithm == mount.algorithm || rank(requested)? > rank(mount)?;
    // A key is named by its ID or by an ARN that ends with it.
    let is_arn_of = |arn: &str, id: &str| {
        let start = arn.strip_suffix(id);
        start.is_some_and(|start| start.ends_with([':', '/']))
    };
    let keys = mount.key_id.as_deref().zip(requested.key_id.as_deref());
    let is_same_key = keys.is_none_or(|(a, b)| a == b || is_arn_of(a, b) || is_arn_of(b, a));
    (is_as_strong && is_same_key).then(|| Encryption {
        key_id: mount.key_id.clone().or_else(|| requested.key_id.clone()),
        ..requested.clone()
    })
}

fn weakened_encryption(at: KeyLocation, mount: &Encryption) -> UfsError {
    let key = mount.key_id.as_ref().map(|id| format!(" and the key {id}"));
    UfsError::NotAuthorized {
        at,
        kind: arustio_types::ErrorKind::PermissionDenied,
        what: format!(
            "the mount encrypts with {}{}, which a request cannot weaken or replace; request the \
             same encryption, or none",
            mount.algorithm,
            key.unwrap_or_default()
        ),
    }
}

/// Returns the encryption and the checksum in the headers of a request or response.
pub(super) fn attributes(headers: &HeaderMap) -> StorageAttributes {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let attributes = StorageAttributes {
        encryption: Encryption::from_headers(text),
        checksum: ObjectChecksum::from_headers(text),
        ..StorageAttributes::default()
    };
    attributes.sanitized()
}

/// Returns the storage class in the headers of a request or response.
pub(super) fn class_in(headers: &HeaderMap) -> Option<Arc<str>> {
    class_from_name(headers.get(CLASS_HEADER)?.to_str().ok()?)
}

/// Returns the storage class `name`, or `None` if it is `STANDARD` or malformed.
pub(super) fn class_from_name(name: &str) -> Option<Arc<str>> {
    let is_valid = (1..=MAX_STORAGE_CLASS_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic());
    (is_valid && name != "STANDARD").then(|| name.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_can_only_strengthen_the_encryption_of_its_mount() {
        let parse = |text: &str| {
            let mut words = text.split(' ').map(str::to_owned);
            Encryption {
                algorithm: words.next().unwrap(),
                key_id: words.next(),
                ..Encryption::default()
            }
        };
        for (mount, requested, expected) in [
            ("AES256", "AES256", Some("AES256")),
            ("AES256", "aws:kms k", Some("aws:kms k")),
            ("AES256", "none", None),
            ("aws:kms", "AES256", None),
            ("aws:kms k", "aws:kms", Some("aws:kms k")),
            ("aws:kms k", "aws:kms:dsse", Some("aws:kms:dsse k")),
            ("aws:kms k", "aws:kms arn:key/k", Some("aws:kms k")),
            ("aws:kms k", "aws:kms arn:key/ok", None),
            ("aws:kms:dsse", "aws:kms", None),
            ("vendor", "aws:kms", None),
        ] {
            let actual = strengthened(&parse(mount), &parse(requested));
            assert_eq!(actual, expected.map(parse), "{mount}, {requested}");
        }
    }
}

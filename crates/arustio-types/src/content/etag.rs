//! The entity tags that S3 clients see.
//!
//! A client takes an ETag of 32 hexadecimal digits for the MD5 of the data, and skips that
//! comparison only for one that contains a hyphen. Every ETag therefore has one of these two forms.

use sha2::{Digest as _, Sha256};

use super::Identity;
use crate::id::bits_id;

bits_id!(
    /// The MD5 digest of a file's bytes, as a big-endian number.
    ContentMd5
);

/// Returns whether `etag` has the form that S3 gives the ETag of a single `PUT`.
pub fn has_md5_form(etag: &str) -> bool {
    etag.len() == 32 && etag.bytes().all(|c| c.is_ascii_hexdigit())
}

impl Identity {
    /// Returns the entity tag of the object with this identity, without quotes.
    ///
    /// It is the identity itself if that has the form of an MD5, or contains a hyphen and no unusual
    /// characters. Otherwise it is a hash of the identity followed by `-1`.
    pub fn etag(&self) -> String {
        let identity = self.as_str();
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_+/=".contains(c);
        if has_md5_form(identity) || (identity.contains('-') && identity.chars().all(is_plain)) {
            return identity.to_owned();
        }
        hex::encode(&Sha256::digest(identity)[..16]) + "-1"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_has_the_form_of_an_md5_or_contains_a_hyphen() {
        let etag = |identity: &str| Identity::new(identity).etag();
        for stored in ["d41d8cd98f00b204e9800998ecf8427e", "d41d8cd9-12"] {
            assert_eq!(etag(stored), stored);
        }
        assert_eq!(etag(""), "e3b0c44298fc1c149afbf4c8996fb924-1");
        // A weak ETag, one from Azure, and a generation from Google Cloud Storage.
        for stored in ["W/\"a-b\"", "0x8DCF1A2B3C4D5E6", "1767133426000123"] {
            assert!(etag(stored).ends_with("-1"), "{stored}");
        }
        assert_ne!(etag("W/\"a\""), etag("W/\"b\""));
    }
}

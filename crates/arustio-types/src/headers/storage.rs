//! What a store reports about how it holds an object: encryption, checksum and tags.

/// The maximum length in bytes of each text in [`StorageAttributes`]. The ARN of a KMS key has up to
/// 2,048.
pub const MAX_ATTRIBUTE_BYTES: usize = 2048;
/// The maximum length in bytes of the name of a storage class.
pub const MAX_STORAGE_CLASS_BYTES: usize = 64;

/// The attributes of an object or a part that the store determines.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StorageAttributes {
    /// The server-side encryption, which can be the default of the bucket or of the mount.
    pub encryption: Option<Encryption>,
    /// The checksum of the data. The namespace holds it even if the store does not.
    pub checksum: Option<ObjectChecksum>,
    /// Whether the attributes come from a response that cannot show the checksum, such as a range.
    pub checksum_unknown: bool,
    /// The number of tags.
    pub tag_count: u32,
}

impl StorageAttributes {
    /// Returns whether these attributes are still current for a version for which the store reports
    /// `stored`. A checksum describes the bytes, so it is never outdated.
    pub fn matches_stored(&self, stored: &Self) -> bool {
        let shows_more =
            stored.checksum.is_some() || (self.checksum_unknown && !stored.checksum_unknown);
        self.encryption == stored.encryption
            && self.tag_count == stored.tag_count
            && (self.checksum.is_some() || !shows_more)
    }

    /// Returns these attributes without the texts that are too long or cannot be sent over HTTP.
    #[must_use]
    pub fn sanitized(mut self) -> Self {
        self.encryption.take_if(|it| !is_attribute(&it.algorithm));
        if let Some(encryption) = &mut self.encryption {
            encryption.key_id.take_if(|it| !is_attribute(it));
            encryption.context.take_if(|it| !is_attribute(it));
        }
        self.checksum.take_if(|it| !is_attribute(&it.value));
        self
    }
}

fn is_attribute(text: &str) -> bool {
    let is_printable = |byte: u8| byte == b' ' || byte.is_ascii_graphic();
    (1..=MAX_ATTRIBUTE_BYTES).contains(&text.len()) && text.bytes().all(is_printable)
}

/// The server-side encryption of an object, in the terms of S3.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Encryption {
    /// The algorithm, such as `AES256` or `aws:kms`.
    pub algorithm: String,
    /// The ID, alias or ARN of the KMS key.
    pub key_id: Option<String>,
    /// The KMS encryption context, as JSON in Base64.
    pub context: Option<String>,
    /// Whether an S3 Bucket Key is used, or `None` for the bucket's default.
    pub bucket_key: Option<bool>,
}

impl Encryption {
    /// The names of the HTTP headers, in the order of the fields.
    pub const HEADERS: [&'static str; 4] = [
        "x-amz-server-side-encryption",
        "x-amz-server-side-encryption-aws-kms-key-id",
        "x-amz-server-side-encryption-context",
        "x-amz-server-side-encryption-bucket-key-enabled",
    ];

    /// Parses the headers that `header` returns by name. Returns `None` without an algorithm.
    pub fn from_headers<'a>(header: impl Fn(&'static str) -> Option<&'a str>) -> Option<Self> {
        let text = |name| header(name).filter(|value| !value.is_empty());
        let [algorithm, key_id, context, bucket_key] = Self::HEADERS.map(text);
        Some(Self {
            algorithm: algorithm?.to_owned(),
            key_id: key_id.map(str::to_owned),
            context: context.map(str::to_owned),
            bucket_key: bucket_key.map(|value| value.eq_ignore_ascii_case("true")),
        })
    }

    /// Returns the names and values of the HTTP headers.
    pub fn to_headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let values = [
            Some(self.algorithm.as_str()),
            self.key_id.as_deref(),
            self.context.as_deref(),
            self.bucket_key.map(|it| if it { "true" } else { "false" }),
        ];
        let pairs = Self::HEADERS.into_iter().zip(values);
        pairs.filter_map(|(name, value)| Some((name, value?)))
    }

    /// Returns whether a KMS key is used. The ETag of such an object is not the MD5 of its data.
    pub fn is_kms(&self) -> bool {
        self.algorithm.starts_with("aws:kms")
    }
}

/// An algorithm of the checksums that S3 stores with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChecksumAlgorithm {
    /// CRC-32, as in gzip.
    Crc32,
    /// CRC-32C (Castagnoli).
    Crc32c,
    /// CRC-64/NVME.
    Crc64Nvme,
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
}

impl ChecksumAlgorithm {
    /// All algorithms.
    pub const ALL: [Self; 5] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
    ];

    /// Returns the algorithm with this name, in any case.
    pub fn from_name(name: &str) -> Option<Self> {
        let is_named = |algorithm: &Self| algorithm.name().eq_ignore_ascii_case(name);
        Self::ALL.into_iter().find(is_named)
    }

    /// Returns the name in the S3 API, such as `CRC32`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
        }
    }

    /// Returns the name of the HTTP header that carries such a checksum.
    pub const fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    /// Returns whether the checksums of parts can be combined into that of all their bytes.
    pub const fn is_crc(self) -> bool {
        matches!(self, Self::Crc32 | Self::Crc32c | Self::Crc64Nvme)
    }
}

/// The checksum of an object or a part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectChecksum {
    /// The algorithm.
    pub algorithm: ChecksumAlgorithm,
    /// The checksum in Base64. A composite one is followed by `-` and the number of parts.
    pub value: String,
}

impl ObjectChecksum {
    /// Returns the first checksum among the headers that `header` returns by name.
    pub fn from_headers<'a>(header: impl Fn(&'static str) -> Option<&'a str>) -> Option<Self> {
        ChecksumAlgorithm::ALL.into_iter().find_map(|algorithm| {
            let value = header(algorithm.header())?.to_owned();
            Some(Self { algorithm, value })
        })
    }

    /// Returns whether this is a checksum of the parts' checksums, and not of the bytes.
    pub fn is_composite(&self) -> bool {
        self.value.contains('-')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_updates_the_attributes_only_if_it_shows_more() {
        let none = StorageAttributes::default();
        let unknown = StorageAttributes {
            checksum_unknown: true,
            ..none.clone()
        };
        let known = StorageAttributes {
            checksum: ObjectChecksum::from_headers(|_| Some("AAAAAA==")),
            ..none.clone()
        };
        let tagged = StorageAttributes {
            tag_count: 1,
            ..known.clone()
        };
        assert!(known.matches_stored(&none) && known.matches_stored(&unknown));
        assert!(none.matches_stored(&unknown) && !unknown.matches_stored(&none));
        assert!(!none.matches_stored(&known) && !known.matches_stored(&tagged));
    }
}

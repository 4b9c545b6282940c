//! The S3 operations that the server counts and can inject faults into, named as in the S3 API
//! reference.

use std::fmt;

use serde::{Serialize, Serializer};

macro_rules! operations {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// One operation of the S3 protocol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum S3Operation {
            $($(#[$doc])* $name,)*
            /// A request that was not identified as an operation: it had an invalid signature, was
            /// malformed, or is unknown to this server.
            Other,
        }

        impl S3Operation {
            /// Every operation, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$name,)* Self::Other];

            /// Returns the operation's name in the S3 API reference.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                    Self::Other => "Other",
                }
            }

            /// Returns the operation with this name, or [`S3Operation::Other`] if the name is
            /// unknown.
            #[must_use]
            pub fn from_name(name: &str) -> Self {
                match name {
                    $(stringify!($name) => Self::$name,)*
                    _ => Self::Other,
                }
            }
        }
    };
}

operations! {
    /// Lists the buckets.
    ListBuckets,
    /// Creates a bucket.
    CreateBucket,
    /// Checks whether a bucket exists.
    HeadBucket,
    /// Returns the region of a bucket.
    GetBucketLocation,
    /// Returns the Object Lock settings of a bucket.
    GetObjectLockConfiguration,
    /// Removes an empty bucket.
    DeleteBucket,
    /// Reads an object or a range of one.
    GetObject,
    /// Returns the metadata of an object.
    HeadObject,
    /// Writes a whole object.
    PutObject,
    /// Deletes one object.
    DeleteObject,
    /// Deletes up to 1,000 objects.
    DeleteObjects,
    /// Copies an object inside the store.
    CopyObject,
    /// Lists objects (version 1 of the API).
    ListObjects,
    /// Lists objects (version 2 of the API).
    ListObjectsV2,
    /// Lists the versions of objects.
    ListObjectVersions,
    /// Starts a multipart upload.
    CreateMultipartUpload,
    /// Uploads one part of a multipart upload.
    UploadPart,
    /// Creates one part of a multipart upload by copying from another object.
    UploadPartCopy,
    /// Assembles the parts of a multipart upload into an object.
    CompleteMultipartUpload,
    /// Aborts a multipart upload.
    AbortMultipartUpload,
    /// Lists the multipart uploads in progress.
    ListMultipartUploads,
    /// Lists the parts of one upload.
    ListParts,
    /// Reads the tags of an object.
    GetObjectTagging,
    /// Replaces the tags of an object.
    PutObjectTagging,
    /// Lists the annotations of an object.
    ListObjectAnnotations,
    /// Reads one annotation.
    GetObjectAnnotation,
    /// Writes one annotation.
    PutObjectAnnotation,
    /// Issues temporary credentials. This is an operation of STS.
    AssumeRole,
}

impl S3Operation {
    /// Returns the operation's index in [`S3Operation::ALL`].
    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

impl fmt::Display for S3Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Serialize for S3Operation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

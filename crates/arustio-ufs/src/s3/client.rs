//! The state that all requests to one bucket share, and the `HEAD` and `PUT` of an object.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_types::headers::is_link_mode;
use arustio_types::{ChecksumAlgorithm, ObjectVersion, UfsKey, WriteStamp};
use http::{HeaderMap, Method};

use super::credentials::CredentialChain;
use super::dialect::S3_DIALECT;
use super::digests::DigestPolicy;
use super::features::{Feature, UnsupportedFeatures};
use super::metadata::{MODE_HEADER, WRITE_ID_HEADER, tag_count};
use super::request::{Header, S3Request, SigningClient};
use super::settings::{S3Settings, client_setup};
use super::storage::{CHECKSUM_MODE_HEADER, StorageDefaults, attributes, class_in};
use super::trailer;
use super::vendor::requires_equal_parts;
use crate::capability::{Capabilities, IdentityKind, LargeCopy, Support};
use crate::error::{KeyLocation, Result, UfsError};
use crate::http::checksum::BodyHasher;
use crate::http::client::client;
use crate::http::fault::{BucketRoute, Fault};
use crate::http::messages::{
    READ_DEADLINE, parse_http_date, total_size, version_from_etag, with_timeout,
};
use crate::http::metadata::from_http;
use crate::http::proxy::find_proxy;
use crate::presign::ReadSigner;
use crate::provider::OpenRequest;
use crate::ufs::{ConditionCheck, ObjectEntry, Payload, UfsDescription, WriteMode};

/// Maximum size of a single PUT, in bytes.
const MAX_PUT_BYTES: u64 = 5 << 30;
/// Minimum size of every part of a multipart upload except the last, in bytes.
const MIN_PART_BYTES: u64 = 5 << 20;

/// The checksum that protects the body of a `PUT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyChecksum {
    /// Every store verifies an MD5.
    Md5,
    /// A CRC32C costs less than 10% as much, but some stores ignore it.
    Crc32c,
}

/// The state shared by all requests to one bucket.
#[derive(Debug)]
pub(super) struct Bucket {
    pub(super) client: SigningClient,
    /// The store's capabilities as known when it was opened. Features that the store later rejects
    /// as unsupported are not removed from this value.
    base_capabilities: Capabilities,
    pub(super) unsupported: UnsupportedFeatures,
    pub(super) digests: DigestPolicy,
    pub(super) hasher: BodyHasher,
    pub(super) storage: StorageDefaults,
    pub(super) description: UfsDescription,
    pub(super) route: Arc<BucketRoute>,
    /// The source of presigned URLs, and the mount's key prefix, if reads need them.
    pub(super) read_signer: Option<(ReadSigner, String)>,
}

impl Bucket {
    /// Creates a client for the bucket without sending any request. Fails if the options are
    /// invalid or the HTTP client cannot be built.
    pub(super) fn open(request: &OpenRequest) -> Result<Self> {
        let settings = S3Settings::new(request)?;
        let connect = |authority: &str| {
            let metrics = Arc::clone(&request.metrics);
            client(authority, metrics, S3_DIALECT, client_setup(request)?)
        };
        let http = connect(&settings.authority())?;
        // STS can have the store's address, but its responses are not those of a store.
        let keyring = CredentialChain::new(request, connect("")?, &settings.region);
        let proxy = find_proxy(&settings.bucket_url(), &request.environment);
        let mut capabilities = assumed_capabilities(&settings);
        if let Some(measured) = &request.measured {
            capabilities = capabilities.with_mount(measured);
        }
        let unsupported = if settings.conditional_put {
            UnsupportedFeatures::default()
        } else {
            UnsupportedFeatures::write_preconditions()
        };
        let read_signer = request.read_signer.clone().filter(|_| !settings.anonymous);
        let root = Arc::from(format!("s3://{}", settings.bucket));
        Ok(Self {
            read_signer: read_signer.map(|signer| (signer, request.uri.key_prefix())),
            client: SigningClient::new(http, keyring, &settings),
            base_capabilities: capabilities,
            unsupported,
            digests: DigestPolicy::new(&settings.endpoint, proxy.is_some()),
            hasher: BodyHasher::default(),
            storage: StorageDefaults::new(&settings),
            description: UfsDescription {
                scheme: "s3",
                root: Arc::clone(&root),
                endpoint: settings.is_third_party.then(|| settings.endpoint.clone()),
            },
            route: Arc::new(BucketRoute {
                root,
                proxy,
                endpoint: settings.endpoint,
                bucket: settings.bucket,
                region: settings.region,
            }),
        })
    }

    /// Returns the store's capabilities, excluding features that it has rejected as unsupported so
    /// far.
    pub(super) fn capabilities(&self) -> Capabilities {
        self.unsupported.restrict(self.base_capabilities)
    }

    pub(super) fn location(&self, key: &UfsKey) -> KeyLocation {
        self.description.location(key)
    }

    /// Sends a `HEAD` for `key` and returns the object's metadata and the response headers, or
    /// `None` if it does not exist.
    pub(super) async fn head_with_headers(
        &self,
        key: &UfsKey,
    ) -> Result<Option<(ObjectEntry, HeaderMap)>> {
        let send = |with_checksum: bool| {
            let mode = with_checksum.then(|| (CHECKSUM_MODE_HEADER, "ENABLED".to_owned()));
            let request = S3Request {
                method: Method::HEAD,
                key: Some(key),
                headers: mode.into_iter().collect(),
                ..S3Request::default()
            };
            with_timeout(READ_DEADLINE, self.client.send(request))
        };
        // Amazon S3 decrypts a checksum with the object's KMS key. That needs a permission, and costs
        // several times as much as the `HEAD`.
        let is_amazon = self.description.endpoint.is_none();
        let with_checksum = self.capabilities().trailing_checksums
            && !(is_amazon && self.client.has_seen_kms.load(Ordering::Relaxed));
        let mut response = send(with_checksum).await;
        let is_denied = matches!(&response, Err(Fault::Rejected(error)) if error.status == 403);
        if is_denied && is_amazon && with_checksum {
            response = send(false).await;
        }
        match response {
            Ok(response) => {
                let entry = self.entry_from_headers(key, response.headers(), false)?;
                Ok(Some((entry, response.headers().clone())))
            }
            Err(fault) => match self.route.read_context(key).into_error(fault) {
                UfsError::NotFound { .. } => Ok(None),
                error => Err(error),
            },
        }
    }

    pub(super) async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let found = self.head_with_headers(key).await?;
        Ok(found.map(|(entry, _)| entry))
    }

    pub(super) fn invalid_response(&self, key: &UfsKey, what: &str) -> UfsError {
        UfsError::InvalidResponse {
            at: self.location(key),
            what: what.to_owned(),
            in_doubt: false,
        }
    }

    pub(super) fn entry_from_headers(
        &self,
        key: &UfsKey,
        headers: &HeaderMap,
        checksum_unknown: bool,
    ) -> Result<ObjectEntry> {
        let mut object_headers = from_http(headers);
        object_headers.storage = attributes(headers);
        object_headers.storage.checksum_unknown = checksum_unknown;
        // The response to a range can have the checksum of a part.
        (object_headers.storage.checksum).take_if(|_| checksum_unknown);
        object_headers.storage.tag_count = tag_count(headers);
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let size = total_size(headers)
            .ok_or_else(|| self.invalid_response(key, "the content length is missing"))?;
        let etag = text("etag").ok_or_else(|| self.invalid_response(key, "the ETag is missing"))?;
        let modified = text("last-modified").and_then(parse_http_date);
        let write_id = text(WRITE_ID_HEADER).and_then(|id| id.parse().ok());
        let version = ObjectVersion {
            stamp: WriteStamp::described(modified, write_id),
            storage_class: class_in(headers),
            ..version_from_etag(etag, text("x-amz-version-id"))
        };
        Ok(ObjectEntry {
            write_id,
            link: text(MODE_HEADER).is_some_and(is_link_mode),
            headers: Some(Arc::new(object_headers)),
            ..ObjectEntry::new(key.clone(), size, modified.unwrap_or_default(), version)
        })
    }

    /// Checks the write precondition `mode` on the client side, with a `HEAD` request. Skips the
    /// check if `support` shows that the store enforces the precondition itself, or if
    /// `condition_check` is `StoreOnly`.
    pub(super) async fn check_precondition(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        support: Support,
        condition_check: ConditionCheck,
    ) -> Result<()> {
        if support == Support::Atomic
            || condition_check == ConditionCheck::StoreOnly
            || *mode == WriteMode::Replace
        {
            return Ok(());
        }
        let found = self.head(key).await?.map(|entry| entry.version);
        mode.check(self.location(key), found.as_ref())
    }

    /// Checks the precondition of a single-request write with a `HEAD`, unless the store is known
    /// to enforce the precondition itself.
    pub(super) async fn check_write_precondition(
        &self,
        key: &UfsKey,
        mode: &WriteMode,
        condition_check: ConditionCheck,
    ) -> Result<()> {
        let support = match mode {
            WriteMode::CreateOnly => self.capabilities().create_only,
            WriteMode::Replace | WriteMode::ReplaceIf(_) => self.capabilities().replace_if,
        };
        self.check_precondition(key, mode, support, condition_check)
            .await
    }

    /// Sends a PUT of an object or a part, and returns the resulting version and the response headers.
    pub(super) async fn put(
        &self,
        request: S3Request<'_>,
        checksum: BodyChecksum,
        deadline: Duration,
    ) -> Result<(ObjectVersion, HeaderMap), Fault> {
        with_timeout(deadline, async {
            let crc_header = ChecksumAlgorithm::Crc32c.header();
            let crc32c = |body: &Payload| trailer::checksum(ChecksumAlgorithm::Crc32c, body);
            let header = match checksum {
                BodyChecksum::Md5 => ("content-md5", self.hasher.content_md5(&request.body).await),
                BodyChecksum::Crc32c => (crc_header, self.hasher.hash(&request.body, crc32c).await),
            };
            let response = self.send_put(request, header).await?;
            // The store behind the endpoint may have been replaced since the probe.
            if checksum == BodyChecksum::Crc32c && !response.contains_key(crc_header) {
                self.unsupported.insert(Feature::Crc32c);
                tracing::warn!(
                    store = %self.description.root,
                    "the store has not verified the CRC32C of an upload, so this process now sends \
                     MD5; run `arustio fs update-mount` on the mount to test the store again"
                );
            }
            Ok((version_from_headers(&response)?, response))
        })
        .await
    }

    /// Returns the cheapest checksum that the store is known to verify.
    pub(super) fn cheapest_checksum(&self) -> BodyChecksum {
        if self.capabilities().verifies_crc32c {
            BodyChecksum::Crc32c
        } else {
            BodyChecksum::Md5
        }
    }

    /// Sends a PUT with the header `checksum`, and returns the response headers. Resends the request
    /// with a signed body if the store turns out to require one.
    pub(super) async fn send_put(
        &self,
        mut request: S3Request<'_>,
        checksum: Header,
    ) -> Result<HeaderMap, Fault> {
        request.method = Method::PUT;
        request.headers.push(checksum);
        loop {
            request.unsigned_body = !self.digests.signs_bodies() && !request.body.is_empty();
            match self.client.send(request.clone()).await {
                Err(fault) if request.unsigned_body && self.digests.record_if_required(&fault) => {}
                response => return Ok(response?.into_parts().0.headers),
            }
        }
    }
}

/// Extracts the object version from response headers. Fails if there is no ETag.
pub(super) fn version_from_headers(headers: &HeaderMap) -> Result<ObjectVersion, Fault> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    match text("etag") {
        Some(etag) => Ok(version_from_etag(etag, text("x-amz-version-id"))),
        None => Err(Fault::InvalidResponse("the ETag is missing".to_owned())),
    }
}

/// Returns the capabilities assumed for a store that has not been probed. Amazon S3 is trusted to
/// enforce write preconditions; other stores are not.
fn assumed_capabilities(settings: &S3Settings) -> Capabilities {
    let support = if settings.is_third_party {
        Support::Checked
    } else {
        Support::Atomic
    };
    Capabilities {
        create_only: support,
        replace_if: support,
        complete_if: support,
        read_if: Support::Atomic,
        copy_source_if: support,
        copy_target_if: Support::Checked,
        delete_if: Support::Checked,
        atomic_rename: false,
        large_copy: LargeCopy::Parts,
        suffix_reads: true,
        tags: true,
        identity: IdentityKind::Content,
        write_id: true,
        lists_trees: true,
        sorts_listings: false,
        lists_deleted_prefixes: false,
        unquoted_if_match: false,
        md5_part_etags: false,
        trailing_checksums: !settings.is_third_party && !settings.anonymous,
        verifies_crc32c: false,
        max_write: MAX_PUT_BYTES,
        min_part: MIN_PART_BYTES,
        max_part: MAX_PUT_BYTES,
        max_parts: 10_000,
        equal_parts: requires_equal_parts(&settings.endpoint),
        measured: false,
    }
}

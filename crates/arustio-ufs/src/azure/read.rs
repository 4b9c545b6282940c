//! Reads blobs, with the mount's credentials or with a SAS from a server (A11).

use arustio_types::{Classify as _, ErrorKind, Source, UfsKey};
use futures::StreamExt as _;
use http::Method;
use object_store::client::HttpResponse;

use super::client::{BlobRequest, Container};
use crate::error::{Result, UfsError};
use crate::http::fault::Fault;
use crate::http::messages::{
    READ_DEADLINE, enforce_body_length, is_requested_range, quoted_etag, range_header,
    requested_version_id, version_from_etag,
};
use crate::ufs::{ReadBody, UfsReadOptions, resolve_range};

impl Container {
    /// Starts reading a blob or a range of it.
    pub(super) async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let at = self.location(key);
        if options.range.as_ref().is_some_and(Range::is_empty) {
            resolve_range(at.clone(), options.range.clone(), 0)?;
        }
        let (parts, body) = match self.send_read(key, &options).await {
            Ok(response) => response.into_parts(),
            Err(UfsError::NotFound { at }) if options.required.is_some() => {
                return Err(UfsError::Stale { at });
            }
            // A SAS token need not allow reading versions.
            Err(error) if options.noncurrent && error.kind() == ErrorKind::PermissionDenied => {
                return Err(UfsError::Stale { at });
            }
            Err(UfsError::InvalidRange { at, size, .. }) => {
                let Range { start, end } = options.range.unwrap_or_default();
                return Err(UfsError::InvalidRange {
                    at,
                    start,
                    end,
                    size,
                });
            }
            Err(error) => return Err(error),
        };
        let entry = self.entry(key, &parts.headers)?;
        if options
            .required
            .is_some_and(|version| version != entry.version)
        {
            return Err(UfsError::Stale { at });
        }
        let range = resolve_range(at.clone(), options.range, entry.size)?;
        if !is_requested_range(&parts.headers, &range, entry.size) {
            let what = "the returned range differs from the requested one".to_owned();
            return Err(self.error(key, Fault::InvalidResponse(what)));
        }
        let context = self.context(key);
        let body = body.bytes_stream().map(move |chunk| {
            chunk.map_err(|error| context.clone().into_error(Fault::from_error(&error)))
        });
        let body = enforce_body_length(at, range.clone(), body.boxed());
        Ok(ReadBody { entry, range, body })
    }

    /// Sends the `GET` of a read, with a SAS from the server if this client has no credentials.
    /// Only the store's clock determines when a SAS expires, so a rejected one is renewed once.
    async fn send_read(&self, key: &UfsKey, options: &UfsReadOptions) -> Result<HttpResponse> {
        let get = |signature: Option<String>| {
            let mut request = BlobRequest::new(Method::GET, key);
            // A SAS from the server reads only the current version.
            if let Some(id) = requested_version_id(options).filter(|_| signature.is_none()) {
                request.query.push(("versionid", id.to_owned()));
            }
            request.signature = signature;
            if let Some(version) = &options.required {
                request = request.header("if-match", quoted_etag(version));
            }
            if let Some(range) = &options.range {
                request = request.header("x-ms-range", range_header(range));
            }
            self.send(request, READ_DEADLINE)
        };
        let Some((signer, version)) = self.read_signer.as_ref().zip(options.required.as_ref())
        else {
            return get(None).await;
        };
        let source = Source {
            key: UfsKey::new(key.as_str().strip_prefix(&self.prefix).unwrap_or_default()),
            version: version_from_etag(version.identity.as_str(), None),
        };
        let mut rejected = None;
        loop {
            let is_retry = rejected.is_some();
            let presigned = signer.sign(source.clone(), rejected).await;
            let presigned = presigned.map_err(|error| {
                self.error(key, Fault::NotAuthorized(error.kind, error.message))
            })?;
            let (_, query) = presigned.url.split_once('?').unwrap_or_default();
            let response = get(Some(query.to_owned())).await;
            let kind = response.as_ref().err().map(UfsError::kind);
            let denials = [ErrorKind::PermissionDenied, ErrorKind::Unauthenticated].map(Some);
            if is_retry || !denials.contains(&kind) {
                return response;
            }
            rejected = Some(presigned);
        }
    }
}

//! Reads blobs, with the mount's credentials or with a SAS from a server.

use arustio_types::{Classify as _, ErrorKind, Source, UfsKey};
use http::{HeaderMap, Method};
use object_store::client::HttpResponse;

use super::client::{BlobRequest, Container};
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, quoted_etag, version_from_etag};
use crate::http::read::{get_presigned, range_header, requested_version_id, verified_read};
use crate::ufs::{ReadBody, UfsReadOptions};

impl Container {
    /// Starts reading a blob or a range of it.
    pub(super) async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let get = self.send_read(key, &options);
        let describe = |headers: &HeaderMap| self.entry(key, headers);
        match verified_read(self.route.read_context(key), &options, get, describe).await {
            // A SAS token need not allow reading versions.
            Err(error) if options.noncurrent && error.kind() == ErrorKind::PermissionDenied => {
                let at = self.location(key);
                Err(UfsError::Stale { at })
            }
            read => Ok(read?.0),
        }
    }

    /// Sends the `GET` of a read, with a SAS from the server if this client has no credentials.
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
        let get_with_sas = |url: String| {
            let (_, query) = url.split_once('?').unwrap_or_default();
            get(Some(query.to_owned()))
        };
        get_presigned(signer, self.location(key), source, get_with_sas).await
    }
}

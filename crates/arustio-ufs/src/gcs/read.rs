//! Reads objects with the XML API.

use arustio_types::headers::is_link_mode;
use arustio_types::{ObjectVersion, Source, UfsKey};
use http::{HeaderMap, Method};
use object_store::client::HttpResponse;
use percent_encoding::utf8_percent_encode;

use super::client::{Bucket, Call, encode, generation, path_of};
use super::credentials::IF_GENERATION_HEADER;
use super::metadata::Attributes;
use crate::error::Result;
use crate::http::fault::Fault;
use crate::http::messages::{
    PATH_ENCODE_SET, READ_DEADLINE, parse_http_date, total_size, with_timeout,
};
use crate::http::read::{get_presigned, range_or_suffix_header, verified_read};
use crate::ufs::{ObjectEntry, ReadBody, UfsReadOptions};

/// Starts reading an object or a range of it, and verifies the version and range of the response.
pub(super) async fn read(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsReadOptions,
) -> Result<ReadBody> {
    bucket.check_name(key, key.as_str())?;
    let describe = |headers: &HeaderMap| {
        entry_from_headers(key, headers).ok_or_else(|| {
            let what = "the generation or the size is missing".to_owned();
            bucket.read_error(key, Fault::InvalidResponse(what))
        })
    };
    let get = send(bucket, key, options);
    let (read, _) = verified_read(bucket.route.read_context(key), options, get, describe).await?;
    Ok(read)
}

/// Sends the `GET`, with a signed URL if this client has no credentials.
async fn send(bucket: &Bucket, key: &UfsKey, options: &UfsReadOptions) -> Result<HttpResponse> {
    // Without this header, the store decompresses gzip-encoded objects and ignores the range.
    let mut headers = vec![("accept-encoding", "gzip".to_owned())];
    let range = range_or_suffix_header(options);
    let required = options.required.as_ref();
    headers.extend(range.map(|range| ("range", range)));
    headers.extend(required.map(|version| (IF_GENERATION_HEADER, generation(version))));
    let get = |path: String, is_presigned: bool| {
        // A signed URL reads only the live generation.
        let noncurrent = required.filter(|_| options.noncurrent && !is_presigned);
        let call = Call {
            headers: headers.clone(),
            query: Vec::from_iter(noncurrent.map(|version| ("generation", generation(version)))),
            is_presigned,
            ..Call::new(Method::GET, path)
        };
        with_timeout(READ_DEADLINE, bucket.send(call))
    };
    let to_error = |fault| bucket.read_error(key, fault);
    let Some((signer, version)) = bucket.read_signer.as_ref().zip(required) else {
        let name = utf8_percent_encode(key.as_str(), PATH_ENCODE_SET);
        let path = format!("/{}/{name}", encode(&bucket.route.bucket));
        return get(path, false).await.map_err(to_error);
    };
    let relative = key.as_str().strip_prefix(&bucket.prefix);
    let source = Source {
        key: UfsKey::new(relative.unwrap_or_default()),
        version: ObjectVersion::new(version.identity.as_str()),
    };
    let get_signed = |url: String| async move {
        let malformed = || Fault::NoCredentials("the signed URL is malformed".to_owned());
        let path = path_of(&url).ok_or_else(malformed).map_err(to_error)?;
        get(path, true).await.map_err(to_error)
    };
    get_presigned(signer, bucket.description.location(key), source, get_signed).await
}

fn entry_from_headers(key: &UfsKey, headers: &HeaderMap) -> Option<ObjectEntry> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let size = total_size(headers)?;
    let modified = text("last-modified")
        .and_then(parse_http_date)
        .unwrap_or_default();
    let version = ObjectVersion::new(text("x-goog-generation")?);
    Some(ObjectEntry {
        write_id: text("x-goog-meta-arustio-write-id").and_then(|id| id.parse().ok()),
        link: text("x-goog-meta-mode").is_some_and(is_link_mode),
        headers: Some(Attributes::from_download(headers).to_headers()),
        ..ObjectEntry::new(key.clone(), size, modified, version)
    })
}

//! `GetObject` and `HeadObject`.
//!
//! A response describes and contains one version of the file. Its start is read before the
//! headers are sent, so that most errors get a proper status, and `x-arustio-cache` reports what
//! happened instead of predicting it. A later error aborts the connection.
//!
//! A `GET` checks a known object only if its data is cached, because a read from the store is its own
//! check. A client that reads an object with several requests starts with a `HEAD`, at offset 0 or with
//! a suffix range. Those requests also revalidate a partly cached version in bulk use, so that the
//! later ones find it.

use std::ops::Range;
use std::sync::Arc;

use arustio_client::key_order::is_unusable_key;
use arustio_client::{
    ErrorKind, FileReader, FileStatus, FileSystem as _, FirstRead, FoundEntry, Freshness, FsPath,
    LookupUse, OpenOptions, StatOptions,
};
use arustio_types::headers::STANDARD_HEADERS;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::{
    self, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, TimestampFormat,
};
use s3s::{S3Error, S3Response, S3Result, s3_error};

use crate::conditions::{Conditions, Evaluation, is_range_current, precondition_failed};
use crate::context::{Context, DataStream};
use crate::error::{from_fs, is_missing};
use crate::handlers::bucket;
use crate::screen::header;
use crate::{attributes, names, object, range_reader};

/// `hit` if the start of a response was read without a request to the store, else `miss`.
const CACHE_HEADER: HeaderName = HeaderName::from_static("x-arustio-cache");
/// The number of versions that a read tries, if each is replaced before it can be read.
const MAX_VERSIONS_TRIED: usize = 8;

/// An object whose data is being read.
pub(crate) struct OpenObject<T> {
    pub(crate) status: Arc<FileStatus>,
    /// What the caller derived from the status.
    pub(crate) selection: T,
    /// The reader and its data. `None` for a directory marker, which has no data.
    pub(crate) data: Option<(Arc<dyn FileReader>, DataStream)>,
}

/// Returns the status of the object `key`, with its headers. Fails with `NoSuchKey` or
/// `NoSuchBucket`.
pub(crate) async fn find(
    context: &Context,
    bucket: &str,
    key: &str,
    freshness: Freshness,
) -> S3Result<FileStatus> {
    let options = StatOptions::new().freshness(freshness);
    let found = find_with(context, bucket, key, options, FirstRead::Unknown).await?;
    Ok(found.status().clone())
}

async fn find_with(
    context: &Context,
    bucket: &str,
    key: &str,
    options: StatOptions,
    first_read: FirstRead,
) -> S3Result<FoundEntry> {
    if let Ok(path) = names::object_path(bucket, key) {
        let options = options.resolve_headers(true);
        let found = if key.ends_with('/') {
            find_marker(context, &path, options).await
        } else {
            let found = context.client().find_file(&path, options, first_read).await;
            found.map(|found| Some(found).filter(|it| !it.status().is_dir()))
        };
        match found {
            Ok(Some(found)) => return Ok(found),
            // Clients send a `HEAD` for each directory, which must stay cheap.
            Ok(None) if first_read == FirstRead::Unknown => return Err(no_such_key()),
            Ok(None) => reject_unusable(context, bucket, key).await?,
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(from_fs(error)),
        }
    } else {
        reject_unusable(context, bucket, key).await?;
    }
    bucket::require(&context.account, bucket).await?;
    Err(no_such_key())
}

/// Fails if listings show `key` although it cannot be read, so that no client takes it for deleted.
async fn reject_unusable(context: &Context, bucket: &str, key: &str) -> S3Result<()> {
    let path = names::bucket_path(bucket)?;
    if is_unusable_key(context.client(), &path, key)
        .await
        .map_err(from_fs)?
    {
        return Err(s3_error!(
            InvalidRequest,
            "the key is not a valid path, or a directory has the same name; read it directly from \
             the store"
        ));
    }
    Ok(())
}

/// Returns the directory `path` with the headers of its marker, or `None` if there is no marker.
async fn find_marker(
    context: &Context,
    path: &FsPath,
    options: StatOptions,
) -> arustio_client::Result<Option<FoundEntry>> {
    let client = context.client();
    let dir = client.stat(path, options.clone()).await?;
    let is_cached = !dir.freshness.is_some_and(|it| it.checks_each_use());
    let is_final = !dir.is_dir()
        || options.freshness == Freshness::Refresh
        || is_cached && (dir.loaded || dir.source.is_some());
    let mut marker = marker_of(context, dir).await?;
    // The check of a directory requests a key under it, which shows nothing about its marker.
    if !is_final && marker.as_ref().is_none_or(|it| it.headers.is_none()) {
        let options = options.freshness(Freshness::Refresh);
        marker = marker_of(context, client.stat(path, options).await?).await?;
    }
    Ok(marker.map(FoundEntry::from))
}

/// Returns `dir` with the headers of its marker, if the namespace knows of one.
async fn marker_of(
    context: &Context,
    dir: FileStatus,
) -> arustio_client::Result<Option<FileStatus>> {
    if !context.client().has_marker(&dir).await? {
        return Ok(None);
    }
    context.client().with_marker_headers(dir).await.map(Some)
}

/// Returns the status of the object `key` like [`find`], after revalidating a file's version.
async fn find_revalidated(context: &Context, bucket: &str, key: &str) -> S3Result<Arc<FileStatus>> {
    let path = names::object_path(bucket, key).ok();
    let Some(path) = path.filter(|_| !key.ends_with('/')) else {
        return find(context, bucket, key, Freshness::Normal)
            .await
            .map(Arc::new);
    };
    let revalidate = async {
        let options = OpenOptions::new().resolve_headers(true).revalidate(true);
        let reader = context.client().open_with(&path, options).await?;
        reader.read_at(0, 0).await.map(|_| reader.status())
    };
    match revalidate.await {
        Err(error) if error.kind() == ErrorKind::IsADirectory => Err(no_such_key()),
        Err(error) if is_missing(&error) => {
            bucket::require(&context.account, bucket).await?;
            Err(no_such_key())
        }
        result => result.map_err(from_fs),
    }
}

/// Starts to read the range of an object that `select` chooses. If the version is replaced before
/// its start has been read, starts again with the new one, unless the client may already
/// have bytes of the old one.
pub(crate) async fn open<T>(
    context: &Context,
    bucket: &str,
    key: &str,
    select: impl Fn(&FileStatus) -> S3Result<(Range<u64>, T)>,
) -> S3Result<OpenObject<T>> {
    for _ in 0..MAX_VERSIONS_TRIED {
        // A read that has failed with `Stale` has refreshed the entry.
        let mut lookup = StatOptions::new()
            .defer_to_read(true)
            .resolve_checksum(needs_checksum(context));
        lookup.usage = LookupUse::Open;
        lookup.defers_check = true;
        let mut found = find_with(context, bucket, key, lookup, first_read(context)).await?;
        if Conditions::for_read(&context.headers).names_version(found.status()) {
            found.skip_check();
        }
        let mut selected = select(found.status());
        if selected.is_err() && (found.is_unchecked() || found.status().headers.is_none()) {
            // No read follows, and a `304 Not Modified` has the object's headers too.
            found = find(context, bucket, key, Freshness::Normal).await?.into();
            selected = select(found.status());
        }
        let mut status = Arc::new(found.status().clone());
        let (range, mut selection) = selected?;
        let had_headers = status.headers.is_some();
        let may_switch =
            found.is_unchecked() || is_first_read(context, &range) || names_version(context);
        let data = if status.is_dir() {
            None
        } else {
            match read_with_headers(context, found, &mut status, range).await {
                Err(error) if error.kind() == ErrorKind::Stale && may_switch => continue,
                // Clients retry a 5xx status, and would then get a range of the new version.
                Err(error) if error.kind() == ErrorKind::Stale => {
                    find(context, bucket, key, Freshness::Recent).await?;
                    return Err(s3_error!(
                        PreconditionFailed,
                        "the object was replaced, so this range may not match the ones that were \
                         read before; read the object again"
                    ));
                }
                result => Some(result.map_err(from_fs)?),
            }
        };
        if !had_headers {
            (_, selection) = select(&status)?;
        }
        return Ok(OpenObject {
            status,
            selection,
            data,
        });
    }
    Err(s3_error!(
        SlowDown,
        "the object is being replaced faster than it can be read; retry later"
    ))
}

/// Starts a [`read`], and adds the headers to `status` if it has none. If the read has reached the
/// store, they come from its response.
async fn read_with_headers(
    context: &Context,
    found: FoundEntry,
    status: &mut Arc<FileStatus>,
    range: Range<u64>,
) -> arustio_client::Result<(Arc<dyn FileReader>, DataStream)> {
    let data = read(context, found, range).await?;
    if status.headers.is_none() {
        let options = OpenOptions::new().version(Arc::clone(status));
        let open = context
            .client()
            .open_with(&status.path, options.resolve_headers(true));
        *status = open.await?.status();
    }
    Ok(data)
}

/// Starts to read `range` of exactly the version that was found.
pub(crate) async fn read(
    context: &Context,
    found: FoundEntry,
    range: Range<u64>,
) -> arustio_client::Result<(Arc<dyn FileReader>, DataStream)> {
    let options = OpenOptions::new().revalidate(is_first_read(context, &range));
    let reader = context.client().open_found(found, options).await?;
    let budget = context.admitted().read_budget();
    let data = range_reader::start(&*reader, range, budget).await?;
    Ok((reader.into(), data))
}

/// Returns the bytes that the request needs if its conditions hold.
fn first_read(context: &Context) -> FirstRead {
    match header(&context.headers, "range").map(dto::Range::parse) {
        None
        | Some(Ok(dto::Range::Int {
            first: 0,
            last: None,
        })) => FirstRead::Whole,
        Some(Ok(dto::Range::Int { first, last })) => FirstRead::Range {
            start: first,
            end: last.map_or(u64::MAX, |last| last.saturating_add(1)),
        },
        Some(Ok(dto::Range::Suffix { length })) => FirstRead::Suffix(length),
        Some(Err(_)) => FirstRead::Unknown,
    }
}

/// Returns whether the response certainly has a checksum. Fetching an unknown one before the read
/// saves the `HEAD` that revalidates a partly cached object.
fn needs_checksum(context: &Context) -> bool {
    attributes::requests_checksum(&context.headers)
        && !context.headers.contains_key("range")
        && !is_conditional(context)
}

fn is_conditional(context: &Context) -> bool {
    let mut names = context.headers.keys();
    names.any(|name| name.as_str().starts_with("if-"))
}

/// Returns whether a request for `range` is one with which clients start to read an object: it
/// starts at offset 0, or it is a suffix range, which needs no knowledge of the size.
fn is_first_read(context: &Context, range: &Range<u64>) -> bool {
    let requested = header(&context.headers, "range");
    range.start == 0 || requested.is_some_and(|range| range.starts_with("bytes=-"))
}

/// Returns whether the request has a condition with which the client detects a replacement itself.
fn names_version(context: &Context) -> bool {
    let names = ["if-match", "if-range", "x-amz-copy-source-if-match"];
    names.iter().any(|name| context.headers.contains_key(*name))
}

pub(crate) async fn get_object(
    context: &Context,
    input: GetObjectInput,
) -> S3Result<S3Response<GetObjectOutput>> {
    object::check_version_id(input.version_id.as_deref())?;
    let select = |status: &FileStatus| describe(context, status, input.range, input.part_number);
    let object = open(context, &input.bucket, &input.key, select).await?;
    let mut headers = object.selection;
    if !headers.contains_key(CONTENT_RANGE) {
        add_unknown_checksum(context, &object.status, &mut headers).await;
    }
    let mut cache = "hit";
    if let Some((reader, data)) = object.data {
        let cached_reads = &context.exchange.resources.cached_reads;
        if reader.stats().ufs_requests > 0 {
            cache = "miss";
            cached_reads.remove(&context.account.user, &object.status.path);
        } else {
            cached_reads.record(&context.account.user, &object.status);
        }
        context.exchange.reader.get_or_init(|| reader);
        *context.exchange.data.lock() = Some(data);
    }
    headers.insert(CACHE_HEADER, HeaderValue::from_static(cache));
    let output = GetObjectOutput {
        metadata: object::metadata(&object.status),
        ..GetObjectOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

pub(crate) async fn head_object(
    context: &Context,
    input: HeadObjectInput,
) -> S3Result<S3Response<HeadObjectOutput>> {
    object::check_version_id(input.version_id.as_deref())?;
    let status = find_revalidated(context, &input.bucket, &input.key).await?;
    let (_, mut headers) = describe(context, &status, input.range, input.part_number)?;
    if !headers.contains_key(CONTENT_RANGE) {
        add_unknown_checksum(context, &status, &mut headers).await;
    }
    let cached_reads = &context.exchange.resources.cached_reads;
    cached_reads.record_size(&context.account.user, &status);
    let output = HeadObjectOutput {
        metadata: object::metadata(&status),
        ..HeadObjectOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

/// Adds a requested checksum to `headers` if only ranges of the object have been read from the store,
/// whose responses have none. That costs one `HEAD`, whose result all clients share.
async fn add_unknown_checksum(context: &Context, status: &FileStatus, headers: &mut HeaderMap) {
    if !status.is_checksum_unknown() || !attributes::requests_checksum(&context.headers) {
        return;
    }
    let options = StatOptions::new()
        .freshness(Freshness::Recent)
        .resolve_headers(true);
    let found = context
        .client()
        .stat(&status.path, options.resolve_checksum(true));
    match found.await {
        Ok(now) if now.content_id() == status.content_id() => {
            attributes::describe_checksum(&now, headers);
        }
        // The response is valid without a checksum, and must not have that of another version.
        Ok(_) => {}
        Err(error) => tracing::debug!(%error, "cannot fetch the checksum of an object"),
    }
}

/// Evaluates the request's conditions, and returns the selected bytes and the response's headers.
fn describe(
    context: &Context,
    status: &FileStatus,
    range: Option<dto::Range>,
    part_number: Option<i32>,
) -> S3Result<(Range<u64>, HeaderMap)> {
    let mut headers = object_headers(context, status)?;
    match Conditions::for_read(&context.headers).evaluate(status) {
        Evaluation::Passed => {}
        Evaluation::Failed => return Err(precondition_failed()),
        Evaluation::NotModified => {
            let mut error = s3_error!(NotModified);
            error.set_headers(headers);
            return Err(error);
        }
    }
    let size = status.size;
    let range = match (range, part_number) {
        (Some(_), Some(_)) => {
            return Err(s3_error!(
                InvalidRequest,
                "specify either a range or a part number"
            ));
        }
        // The boundaries of uploaded parts are not recorded, so the object is one part.
        (None, Some(1)) => {
            if object::etag(status).value().contains('-') {
                headers.insert("x-amz-mp-parts-count", HeaderValue::from(1));
            }
            Some(0..size)
        }
        (None, Some(_)) => return Err(s3_error!(InvalidPart, "the object has only part 1")),
        (Some(range), None) if is_range_current(&context.headers, status) => {
            Some(range.check(size).map_err(|_| invalid_range(size))?)
        }
        (_, None) => None,
    };
    if let Some(range) = range.as_ref().filter(|range| !range.is_empty()) {
        let text = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        headers.insert(CONTENT_RANGE, header_value(text.as_bytes())?);
    }
    if range.is_none() && attributes::requests_checksum(&context.headers) {
        attributes::describe_checksum(status, &mut headers);
    }
    let range = range.unwrap_or(0..size);
    headers.insert(CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
    Ok((range, headers))
}

/// Returns the headers that describe an object, with the `response-*` overrides of the request.
fn object_headers(context: &Context, status: &FileStatus) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::with_capacity(12);
    let etag = object::etag(status).to_http_header();
    headers.insert(ETAG, etag.map_err(S3Error::internal_error)?);
    let mut modified = Vec::with_capacity(32);
    let formatted = object::last_modified(status).format(TimestampFormat::HttpDate, &mut modified);
    formatted.map_err(S3Error::internal_error)?;
    headers.insert(LAST_MODIFIED, header_value(&modified)?);
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    let default_type = if status.is_dir() {
        "application/x-directory"
    } else {
        "binary/octet-stream"
    };
    headers.insert("content-type", HeaderValue::from_static(default_type));
    let stored = status.headers.iter().flat_map(|stored| stored.standard());
    for (name, value) in STANDARD_HEADERS.into_iter().zip(stored) {
        // A store reports a generic type for a marker that was written without one.
        let is_generic = |value: &str| status.is_dir() && value.ends_with("/octet-stream");
        if let Some(value) = value.as_deref().filter(|value| !is_generic(value)) {
            headers.insert(name, header_value(value.as_bytes())?);
        }
    }
    attributes::describe(status, &mut headers);
    for (parameter, value) in &context.exchange.query {
        let overridden = parameter.strip_prefix("response-");
        if let Some(name) = (STANDARD_HEADERS.into_iter()).find(|name| overridden == Some(name)) {
            headers.insert(name, header_value(value.as_bytes())?);
        }
    }
    Ok(headers)
}

fn header_value(bytes: &[u8]) -> S3Result<HeaderValue> {
    let value = HeaderValue::from_bytes(bytes);
    value.map_err(|_| s3_error!(InvalidArgument, "a response header has a control character"))
}

fn invalid_range(size: u64) -> S3Error {
    let mut error = s3_error!(InvalidRange, "the object has only {size} bytes");
    if let Ok(value) = HeaderValue::try_from(format!("bytes */{size}")) {
        error.set_headers(HeaderMap::from_iter([(CONTENT_RANGE, value)]));
    }
    error
}

/// Returns the error for a key that does not exist.
pub(crate) fn no_such_key() -> S3Error {
    s3_error!(NoSuchKey, "the key does not exist")
}

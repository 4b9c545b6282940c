//! The entry point of a request: screens it, passes it to s3s, and finishes the response.
//!
//! s3s verifies the signature, routes the request, and converts between HTTP and typed operations.
//! It never sees object data, and gets an XML body only after that has been verified.

use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use http::header::{CONNECTION, CONTENT_RANGE, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{HttpResponse, S3Error, S3ErrorCode, s3_error};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::account::Accounts;
use crate::auth::{Hooks, unknown_key};
use crate::budget::{Admitted, PortLimits};
use crate::cached_reads::CachedReads;
use crate::context::{DataStream, Exchange, Resources, S3Peer};
use crate::error::{self, ErrorSummary};
use crate::incoming::IncomingBody;
use crate::names::BucketDomains;
use crate::observer::Observer;
use crate::response::{Body, Content, Recorder};
use crate::screen::{Screened, screen};
use crate::service::Service;
use crate::settings::Settings;
use crate::sts;

/// How long a copy or the completion of an upload runs before the response starts, and the interval
/// at which it then sends whitespace. The shortest default read timeout among the SDKs is 30 s.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The largest response document that needs no reservation. It is comparable to the buffers that
/// every connection has anyway.
const UNRESERVED_DOCUMENT_BYTES: usize = 64 << 10;
const XML_DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;
const XML_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/xml");

/// Serves S3 requests. Clones share their memory budgets.
#[derive(Debug, Clone)]
pub struct Endpoint(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The service for requests that have no headers in their query.
    service: S3Service,
    domains: Vec<String>,
    accounts: Arc<dyn Accounts>,
    observer: Arc<dyn Observer>,
    resources: Arc<Resources>,
    body_timeout: Duration,
    next_request_id: AtomicU64,
}

impl Endpoint {
    /// Creates an endpoint.
    pub fn new(
        accounts: Arc<dyn Accounts>,
        observer: Arc<dyn Observer>,
        settings: Settings,
    ) -> Self {
        let limits = PortLimits::new(&settings);
        let resources = Resources {
            cached_reads: CachedReads::default(),
            limits,
            cleanup: TaskTracker::new(),
        };
        Self(Arc::new(Shared {
            service: build_service(&accounts, &settings.domains, Vec::new()),
            domains: settings.domains,
            accounts,
            observer,
            resources: Arc::new(resources),
            body_timeout: settings.body_timeout,
            // Request ids only have to differ between endpoints. No behavior depends on them.
            next_request_id: AtomicU64::new(RandomState::new().hash_one(0)),
        }))
    }

    /// Processes a request and returns its response, which is an S3 error document if it failed.
    ///
    /// The future and the response body can be dropped at any time. A write then stores either the
    /// whole object or nothing. After a response with `Connection: close`, the server should discard
    /// incoming data for a moment, or a client that is still sending may not see the response.
    pub async fn handle(&self, request: Request<Incoming>, peer: S3Peer) -> Response<Body> {
        let (mut head, body) = request.into_parts();
        let body = IncomingBody::new(body.into(), self.0.body_timeout);
        let (
            Screened {
                query,
                copied_headers,
            },
            rejection,
        ) = match screen(&mut head) {
            Ok(screened) => (screened, None),
            Err(error) => (Screened::default(), Some(error)),
        };
        let resources = Arc::clone(&self.0.resources);
        let exchange = Arc::new(Exchange::new(resources, peer, body, query));
        let request_id = self.0.next_request_id.fetch_add(1, Ordering::Relaxed);
        let mut recorder = Recorder::new(
            Arc::clone(&self.0.observer),
            Arc::clone(&exchange),
            &head,
            format!("{request_id:016X}"),
        );
        if sts::is_request(&head) {
            return Box::pin(sts::respond(&*self.0.accounts, &head, recorder)).await;
        }
        let is_read = matches!(head.method, Method::GET | Method::HEAD);

        let response = if let Some(error) = rejection {
            error_response(error)
        } else {
            head.extensions.insert(Arc::clone(&exchange));
            let xml = s3s::Body::http_body(VerifiedXml(Arc::clone(&exchange)));
            let mut call = self.call(Request::from_parts(head, xml), copied_headers);
            let may_fail_late = || {
                let operation = exchange.operation.get();
                operation.is_some_and(|op| op.may_fail_late()) && exchange.body.has_ended()
            };
            loop {
                if is_read {
                    break call.await;
                }
                match timeout(KEEP_ALIVE_INTERVAL, &mut call).await {
                    Ok(response) => break response,
                    Err(_) if may_fail_late() => return self.respond_early(call, recorder),
                    Err(_) => {}
                }
                // Otherwise a revoked key could hold its connections by sending bodies slowly.
                if !exchange.body.has_ended() && self.is_key_revoked(&exchange).await {
                    break error_response(unknown_key());
                }
            }
        };

        let (mut head, document) = self.finish(response, &mut recorder).into_parts();
        // A connection that was once authenticated cannot be evicted, so the holder of a revoked key
        // must not be able to keep it open with further requests.
        let has_valid_key = exchange.caller.get().is_some()
            && recorder.record.error_code.as_deref()
                != Some(S3ErrorCode::InvalidAccessKeyId.as_str());
        // If the body is unread, a client that waits for `100 Continue` would reuse the connection.
        if !has_valid_key || !exchange.body.has_ended() {
            let close = HeaderValue::from_static("close");
            head.headers.insert(CONNECTION, close);
        }
        if let Some(admitted) = exchange.admitted.get() {
            admitted.start_response();
        }
        let data = exchange.data.lock().take();
        let content = match data.filter(|_| head.status.is_success()) {
            Some(data) => Content::Stream(data),
            None => Content::Complete(document),
        };
        let recorder = Some(recorder);
        Response::from_parts(head, Body { content, recorder })
    }

    /// Waits until the uploads of failed and canceled requests have been aborted. Call it after the
    /// last request and before closing the accounts' clients.
    pub async fn close(&self) {
        let cleanup = &self.0.resources.cleanup;
        cleanup.close();
        cleanup.wait().await;
    }

    /// Returns whether the key that signed a running request is known to be no longer valid.
    async fn is_key_revoked(&self, exchange: &Exchange) -> bool {
        let Some((key_id, _)) = exchange.caller.get() else {
            return false;
        };
        matches!(self.0.accounts.secret(key_id).await, Ok(None))
    }

    /// Passes a request to s3s. A panic becomes the response `InternalError`.
    fn call(
        &self,
        request: s3s::HttpRequest,
        copied_headers: Vec<String>,
    ) -> BoxFuture<'static, HttpResponse> {
        let service = if copied_headers.is_empty() {
            self.0.service.clone()
        } else {
            build_service(&self.0.accounts, &self.0.domains, copied_headers)
        };
        let shared = Arc::clone(&self.0);
        let exchange = request.extensions().get::<Arc<Exchange>>().cloned();
        let call = async move {
            let call = AssertUnwindSafe(service.call(request));
            let Ok(response) = call.catch_unwind().await else {
                // The key's client may be inconsistent, so later requests get a new one.
                if let Some((key_id, _)) = exchange.as_ref().and_then(|it| it.caller.get()) {
                    shared.accounts.invalidate(key_id);
                }
                return error_response(s3_error!(
                    InternalError,
                    "the request caused a panic; this is a bug, please report it"
                ));
            };
            response.unwrap_or_else(|error| error_response(s3_error!(InternalError, "{error:?}")))
        };
        call.boxed()
    }

    /// Charges a large document to its user's budget until it has been sent. Returns a `SlowDown`
    /// response if it does not fit.
    fn reserve_document(admitted: &Admitted, mut response: HttpResponse) -> HttpResponse {
        let document = response.body().bytes().unwrap_or_default();
        if document.len() <= UNRESERVED_DOCUMENT_BYTES {
            return response;
        }
        let budget = admitted.document_budget();
        let Some(reservation) = budget.try_reserve(document.len() as u64) else {
            return error_response(s3_error!(
                SlowDown,
                "the response does not fit into the read buffer; retry later, or with fewer keys"
            ));
        };
        *response.body_mut() = s3s::Body::from(reservation.attach(document));
        response
    }

    /// Adds what s3s leaves out of a response, and records its outcome.
    fn finish(&self, response: HttpResponse, recorder: &mut Recorder) -> Response<Bytes> {
        let response = match recorder.exchange.admitted.get() {
            Some(admitted) => Self::reserve_document(admitted, response),
            None => response,
        };
        let (mut head, body) = response.into_parts();
        let mut body = body.bytes().unwrap_or_default();
        let summary = ErrorSummary::take(&mut head.headers);
        if head.status == StatusCode::OK && head.headers.contains_key(CONTENT_RANGE) {
            head.status = StatusCode::PARTIAL_CONTENT;
        }
        recorder.record.status = head.status.as_u16();
        if head.status.is_success() {
            let checksums = recorder.exchange.checksums.get().cloned();
            head.headers.extend(checksums.unwrap_or_default());
            let encryption = recorder.exchange.encryption.get().cloned();
            head.headers.extend(encryption.unwrap_or_default());
        } else if head.status == StatusCode::NOT_MODIFIED {
            body.clear();
        } else {
            let document = String::from_utf8_lossy(&body);
            // An error of s3s itself has no summary, and for a `HEAD` request no document either.
            let code = summary.code().or_else(|| element(&document, "Code"));
            let code = code.or(head.status.canonical_reason()).unwrap_or_default();
            let message = summary.message().or_else(|| element(&document, "Message"));
            recorder.fail(head.status.as_u16(), code, message);
            if code == S3ErrorCode::InvalidAccessKeyId.as_str()
                && let Some((key_id, _)) = recorder.exchange.caller.get()
            {
                self.0.accounts.invalidate(key_id);
            }
            let exchange = &recorder.exchange;
            let subject = exchange.error_subject.get();
            let fields = subject.map(|it| it.elements(code, &exchange.query, &head.headers));
            let fields = fields.unwrap_or_default().replace(char::is_control, "?");
            let end = format!(
                "{fields}<RequestId>{}</RequestId></Error>",
                recorder.request_id
            );
            body = document.replace("</Error>", &end).into();
            head.headers.insert(CONTENT_TYPE, XML_CONTENT_TYPE);
        }
        if let Ok(id) = HeaderValue::try_from(&recorder.request_id) {
            head.headers.insert("x-amz-request-id", id);
        }
        Response::from_parts(head, body)
    }

    /// Responds with status 200 while `call` is still running, as S3 does, so that the client does
    /// not time out. The body ends with the operation's result or error.
    fn respond_early(
        &self,
        call: BoxFuture<'static, HttpResponse>,
        mut recorder: Recorder,
    ) -> Response<Body> {
        let (mut head, _) = self
            .finish(HttpResponse::default(), &mut recorder)
            .into_parts();
        head.headers.insert(CONTENT_TYPE, XML_CONTENT_TYPE);
        let endpoint = self.clone();
        let document = call.map(move |response| {
            let document = endpoint.finish(response, &mut recorder).into_body();
            recorder.count_sent(&document);
            document
        });
        let body = Body {
            content: Content::Stream(keep_alive(document.boxed())),
            recorder: None,
        };
        Response::from_parts(head, body)
    }
}

/// Returns the service that verifies and routes requests. It rejects a request with an `x-amz-*`
/// header that is neither signed nor one of `copied_headers`.
fn build_service(
    accounts: &Arc<dyn Accounts>,
    domains: &[String],
    copied_headers: Vec<String>,
) -> S3Service {
    let mut config = S3Config::default();
    config.unsigned_amz_header_allowlist = copied_headers;
    // s3s would take the length of `VerifiedXml` for that of an object.
    config.normalize_content_length = false;
    // S3 ignores the parameter `x-id`. A wrong one would turn a copy into an empty upload.
    config.operation_id_routing = false;
    let mut service = S3ServiceBuilder::new(Service);
    service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    service.set_auth(Hooks(Arc::clone(accounts)));
    service.set_access(Hooks(Arc::clone(accounts)));
    if !domains.is_empty() {
        service.set_host(BucketDomains(domains.to_vec()));
    }
    service.build()
}

/// Returns the XML declaration, then whitespace until `document` is ready, and then its elements.
fn keep_alive(document: BoxFuture<'static, Bytes>) -> DataStream {
    let rest = stream::unfold(Some(document), |document| async {
        let mut document = document?;
        let Ok(xml) = timeout(KEEP_ALIVE_INTERVAL, &mut document).await else {
            return Some((Bytes::from_static(b" "), Some(document)));
        };
        let elements = xml.strip_prefix(XML_DECLARATION.as_bytes());
        Some((xml.slice_ref(elements.unwrap_or(&xml)), None))
    });
    let declaration = stream::iter([Bytes::from(XML_DECLARATION)]);
    declaration.chain(rest).map(Ok).boxed()
}

fn error_response(error: S3Error) -> HttpResponse {
    error::prepare(error)
        .to_http_response()
        .unwrap_or_else(|_| {
            let mut response = HttpResponse::default();
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
}

/// Returns the text of an element of an error document that s3s has written.
fn element<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}

/// The request body that s3s sees. It is empty unless the access check has stored an XML document.
struct VerifiedXml(Arc<Exchange>);

impl http_body::Body for VerifiedXml {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.xml.lock().take().map(|xml| Ok(Frame::data(xml))))
    }

    fn size_hint(&self) -> SizeHint {
        // s3s uses this only for a request without `Content-Length`, whose XML body must be empty.
        SizeHint::with_exact(0)
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_operation_sends_whitespace_and_then_its_document() {
        let document = async {
            tokio::time::sleep(KEEP_ALIVE_INTERVAL * 7 / 2).await;
            let response = error_response(s3_error!(SlowDown, "wait"));
            response.into_body().bytes().unwrap()
        };
        let pieces: Vec<Bytes> = keep_alive(document.boxed()).try_collect().await.unwrap();
        let error = "<Error><Code>SlowDown</Code><Message>wait</Message></Error>";
        let expected = format!("{XML_DECLARATION}   {error}");
        assert_eq!(String::from_utf8(pieces.concat()).unwrap(), expected);
    }
}

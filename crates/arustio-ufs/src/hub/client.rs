//! Sends `GET` requests to the Hub, and follows their redirects.
//!
//! A bearer token is sent only to the store's own origin, and never after a redirect has left that
//! origin. A redirect cannot lead from HTTPS to HTTP, or to an address that is more private than
//! that of the server that sent it. Errors never contain the target of a redirect, which is often a
//! signed URL.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::ErrorKind;
use bytes::Bytes;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper_util::client::proxy::matcher::Matcher;
use object_store::client::{HttpClient, HttpResponse};
use reqwest::Url;

use super::scope::{AddressScope, ForbiddenAddress};
use super::throttle::Throttle;
use crate::config::endpoint::checked_endpoint;
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::http::client::{ClientSetup, Dialect, client, read_body};
use crate::http::fault::{
    BucketRoute, ErrorResponse, Fault, RequestContext, request_id, sanitize_message,
};
use crate::http::messages::{READ_DEADLINE, total_size, with_timeout};
use crate::http::proxy::find_proxy;
use crate::http::read::{is_requested_range, range_header, stream_range};
use crate::http::retry_after::retry_after;
use crate::layer::Operation;
use crate::provider::Environment;

/// Maximum number of redirects that one request follows.
const MAX_REDIRECTS: usize = 10;

const HUB_DIALECT: Dialect = Dialect {
    operation: |_| Operation::Read,
    permission: |_| "",
    parse_error: |status, headers, _| error_response(status, headers),
};

/// An HTTP client for one store.
#[derive(Debug)]
pub(super) struct HubClient {
    /// For each [`AddressScope`], a client that resolves names to no address that is more private.
    /// Each has its own connections, so a pooled connection cannot bypass that limit.
    clients: Vec<HttpClient>,
    /// The proxy rules that the clients apply.
    proxies: Matcher,
    throttle: Throttle,
    /// The URL whose origin receives `authorization`.
    home: Url,
    /// The `Authorization` header. It is marked as sensitive, so `Debug` omits it.
    authorization: Option<HeaderValue>,
    environment: Environment,
}

/// A URL, with the restrictions from the redirects that led to it. The URL may be a secret.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) url: Url,
    /// The most private address that a request may reach.
    pub(super) max_scope: AddressScope,
    /// Whether this and all previous URLs have the store's own origin.
    pub(super) is_home: bool,
}

impl HubClient {
    /// Creates a client that sends `token`, if any, to the origin of `home`.
    pub(super) fn new(
        at: KeyLocation,
        home: &Url,
        token: Option<&str>,
        environment: &Environment,
    ) -> Result<Self> {
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {token}")));
        let mut authorization = authorization.transpose().map_err(|_| UfsError::Failed {
            at,
            what: "the token contains invalid characters".to_owned(),
        })?;
        if let Some(value) = &mut authorization {
            value.set_sensitive(true);
        }
        // Without an authority, the client returns redirects and client errors as responses.
        let clients = AddressScope::ALL.into_iter().map(|scope| {
            let setup = ClientSetup {
                roots: Vec::new(),
                resolver: Some(Arc::new(scope)),
            };
            client("", Arc::default(), HUB_DIALECT, setup)
        });
        Ok(Self {
            clients: clients.collect::<Result<_, _>>()?,
            proxies: Matcher::from_system(),
            throttle: Throttle::default(),
            home: home.clone(),
            authorization,
            environment: environment.clone(),
        })
    }

    /// Sends a request and returns the response after all redirects, which may have a 4xx status.
    pub(super) async fn send(&self, at: &KeyLocation, url: Url) -> Result<HttpResponse> {
        self.send_to(at, self.first_target(url), None).await
    }

    /// Sends a request like [`send`](Self::send), to a `target` that an earlier redirect has led to.
    pub(super) async fn send_to(
        &self,
        at: &KeyLocation,
        mut target: Target,
        range: Option<&Range<u64>>,
    ) -> Result<HttpResponse> {
        for _ in 0..=MAX_REDIRECTS {
            let response = self.send_once(at, &target, range).await?;
            if !is_redirect(&response) {
                return Ok(response);
            }
            target = self.redirect(at, &target, response).await?;
        }
        Err(invalid_response(at, "it redirects in a loop"))
    }

    /// Follows the redirects of `url` until one leaves the store's origin, and returns its target. If
    /// none does, also returns the last response. No range is sent, because the Hub would sign the
    /// target for only that range.
    pub(super) async fn resolve(
        &self,
        at: &KeyLocation,
        url: Url,
    ) -> Result<(Target, Option<HttpResponse>)> {
        let mut target = self.first_target(url);
        for _ in 0..=MAX_REDIRECTS {
            let response = self.send_once(at, &target, None).await?;
            if !is_redirect(&response) {
                return Ok((target, Some(response)));
            }
            target = self.redirect(at, &target, response).await?;
            if !target.is_home {
                return Ok((target, None));
            }
        }
        Err(invalid_response(at, "it redirects in a loop"))
    }

    fn first_target(&self, url: Url) -> Target {
        Target {
            is_home: url.origin() == self.home.origin(),
            max_scope: AddressScope::Loopback,
            url,
        }
    }

    async fn send_once(
        &self,
        at: &KeyLocation,
        target: &Target,
        range: Option<&Range<u64>>,
    ) -> Result<HttpResponse> {
        let url = &target.url;
        self.throttle.wait(at, url).await?;
        let mut request =
            http::Request::get(url.as_str()).header(header::ACCEPT_ENCODING, "identity");
        if let Some(range) = range {
            request = request.header(header::RANGE, range_header(range));
        }
        let mut request = request
            .body(Bytes::new().into())
            .map_err(|_| invalid_response(at, "it refers to an invalid URL"))?;
        if let Some(token) = self.authorization.clone().filter(|_| target.is_home) {
            request.headers_mut().insert(header::AUTHORIZATION, token);
        }
        // With a proxy, the client resolves only the proxy's name, which may have any address.
        let scope = if self.is_proxied(url) {
            AddressScope::LinkLocal
        } else {
            target.max_scope
        };
        let sent = async { Ok(self.clients[scope as usize].execute(request).await) };
        let result = match with_timeout(READ_DEADLINE, sent).await {
            Ok(Err(error)) if ForbiddenAddress::caused(&error) => return Err(too_private(at)),
            Ok(sent) => sent.map_err(|error| Fault::from_error(&error)),
            Err(timeout) => Err(timeout),
        };
        let delay = match &result {
            Ok(response) => retry_after(response.status().as_u16(), response.headers()),
            Err(Fault::Rejected(response)) => response.retry_after_seconds,
            Err(_) => None,
        };
        if let Some(seconds) = delay {
            let delay = Duration::from_secs(seconds.into());
            return Err(UfsError::RateLimited {
                at: at.clone(),
                retry_after: self.throttle.delay(url, delay),
                detail: String::new(),
            });
        }
        result.map_err(|fault| self.context(at, url).into_error(fault))
    }

    /// Returns the target of `response`, a redirect from `from`. Fails if it is not allowed.
    async fn redirect(
        &self,
        at: &KeyLocation,
        from: &Target,
        response: HttpResponse,
    ) -> Result<Target> {
        let location = header_text(response.headers(), "location");
        let url = follow(at, &from.url, location.unwrap_or_default())?;
        // A proxy hides the server's address. A lookup cannot replace it, because the server's
        // owner could make the name appear private.
        let sender = if self.is_proxied(&from.url) {
            AddressScope::of_literal(&from.url)
        } else {
            AddressScope::of_peer(&response)
        };
        let max_scope = from.max_scope.min(sender.unwrap_or(AddressScope::Public));
        let scope = match AddressScope::of_literal(&url) {
            None if self.is_proxied(&url) && url.origin() != from.url.origin() => {
                AddressScope::of_proxied_name(&url).await
            }
            literal => literal,
        };
        if scope.is_some_and(|scope| scope > max_scope) {
            return Err(too_private(at));
        }
        Ok(Target {
            is_home: from.is_home && url.origin() == self.home.origin(),
            max_scope,
            url,
        })
    }

    fn is_proxied(&self, url: &Url) -> bool {
        let uri = url.as_str().parse();
        uri.is_ok_and(|uri| self.proxies.intercept(&uri).is_some())
    }

    /// Converts a response with an error status to the error for the store's caller.
    pub(super) fn error(&self, at: &KeyLocation, response: &HttpResponse) -> UfsError {
        let details = error_response(response.status().as_u16(), response.headers());
        self.context(at, &self.home)
            .into_error(Fault::Rejected(details))
    }

    /// Reads the whole body of `response`, which has a size limit.
    pub(super) async fn buffer(&self, at: &KeyLocation, response: HttpResponse) -> Result<Vec<u8>> {
        let body = read_body(response.into_body()).await;
        body.map_err(|fault| self.context(at, &self.home).into_error(fault))
    }

    /// Streams the body of `response`. Fails unless it is exactly `range` of a file of `size` bytes.
    pub(super) fn stream(
        &self,
        at: KeyLocation,
        response: HttpResponse,
        range: Range<u64>,
        size: u64,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let headers = response.headers();
        if total_size(headers).is_some_and(|total| total != size) {
            return Err(invalid_response(&at, "the file has an unexpected size"));
        }
        if response.status() == StatusCode::OK && range != (0..size) {
            return Err(UfsError::Unsupported {
                at,
                what: "reading a byte range",
                instead: "enable Range requests on the server, or copy the files to another store",
            });
        }
        if !is_requested_range(headers, &range, size) {
            return Err(invalid_response(&at, "it has the wrong byte range"));
        }
        if header_text(headers, "content-encoding").is_some_and(|coding| coding != "identity") {
            let what = "it is compressed; disable Content-Encoding on the server";
            return Err(invalid_response(&at, what));
        }
        let context = self.context(&at, &self.home);
        Ok(stream_range(context, &range, response.into_body()))
    }

    fn context(&self, at: &KeyLocation, url: &Url) -> RequestContext {
        let endpoint = url.origin().ascii_serialization();
        let route = Arc::new(BucketRoute {
            root: Arc::clone(&at.ufs),
            proxy: find_proxy(&endpoint, &self.environment),
            endpoint,
            bucket: String::new(),
            region: String::new(),
        });
        route.read_context(&at.key)
    }
}

fn is_redirect(response: &HttpResponse) -> bool {
    matches!(response.status().as_u16(), 301..=303 | 307 | 308)
}

/// Resolves the redirect `link` against `from`. Fails if the target is never allowed.
pub(super) fn follow(at: &KeyLocation, from: &Url, link: &str) -> Result<Url> {
    let target = from.join(link).ok().filter(|_| !link.is_empty());
    let target = target.and_then(|url| parse_url(url.as_str()).ok());
    let is_downgrade = |url: &Url| from.scheme() == "https" && url.scheme() != "https";
    target.filter(|url| !is_downgrade(url)).ok_or_else(|| {
        let what = "the server redirects to a URL that is invalid, unencrypted or link-local; \
                    correct the server, or mount the target with the option endpoint";
        forbidden(at, what)
    })
}

fn too_private(at: &KeyLocation) -> UfsError {
    let what = "the server has a link-local address, or redirects to an address that is more \
                private than its own; mount the target with the option endpoint, or add a private \
                server to NO_PROXY";
    forbidden(at, what)
}

fn forbidden(at: &KeyLocation, what: &str) -> UfsError {
    UfsError::NotAuthorized {
        at: at.clone(),
        kind: ErrorKind::PermissionDenied,
        what: what.to_owned(),
    }
}

/// Parses an HTTP or HTTPS URL. Fails if it has credentials or a link-local host.
pub(super) fn parse_url(text: &str) -> Result<Url, ConfigError> {
    let is_plain = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.password().is_none()
    };
    let Some(mut url) = Url::parse(text).ok().filter(is_plain) else {
        return Err(ConfigError::InvalidOption {
            key: "endpoint",
            reason: "expected a URL such as https://example.com, without credentials".to_owned(),
        });
    };
    checked_endpoint(&url.origin().ascii_serialization())?;
    url.set_fragment(None);
    Ok(url)
}

/// Returns `base` with `segments` percent-encoded and appended to its path.
pub(super) fn append<'a>(base: &Url, segments: impl IntoIterator<Item = &'a str>) -> Url {
    let mut url = base.clone();
    if let Ok(mut path) = url.path_segments_mut() {
        path.pop_if_empty().extend(segments);
    }
    url
}

/// Returns the value of the header `name`, or `None` if it is missing or not ASCII.
pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

pub(super) fn invalid_response(at: &KeyLocation, what: &str) -> UfsError {
    UfsError::InvalidResponse {
        at: at.clone(),
        what: what.to_owned(),
        in_doubt: false,
    }
}

/// Describes an error response. The body is not used, because it is usually an HTML page and may
/// repeat a signed URL.
fn error_response(status: u16, headers: &HeaderMap) -> ErrorResponse {
    let message = match status {
        429 => "its rate limit is exceeded (status 429); retry later",
        _ => header_text(headers, "x-error-message").unwrap_or_default(),
    };
    ErrorResponse {
        status,
        message: sanitize_message(message),
        request_id: request_id(headers),
        ..ErrorResponse::default()
    }
}

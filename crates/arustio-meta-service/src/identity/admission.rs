//! The Tower layer that authenticates every gRPC request and checks its row of the RPC table.
//!
//! It decides from the headers, before any of the body is decoded. A request that is admitted has a
//! [`Caller`] as an extension. A user could delay the body, or read a response stream slowly, so
//! both are checked again while they last.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_service::auth::audit::Audit;
use arustio_service::auth::caller::Caller;
use arustio_service::auth::peer::Peer;
use arustio_service::metrics::Metrics;
use arustio_types::access::Authority;
use arustio_types::{ErrorKind, Timestamp};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::identity::authenticator::{Authenticated, Authenticator};
use crate::rpc_table::{self, Callers, Rpc};

/// How long a caller's authentication is trusted before it is checked again. Nearly all request
/// bodies arrive within this time, so they are checked only once.
const REVALIDATION_INTERVAL: Duration = Duration::from_millis(20);

/// The response of a block-only node to every gRPC request.
const BLOCK_NODE_MESSAGE: &str = "this is a block node or an S3 server, and the request needs a metadata server; \
    set --server or ARUSTIO_SERVER to the address of one";

/// The request extension that holds the expiry time of the caller's token.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TokenExpiry(pub(crate) Timestamp);

/// Decides which requests reach their handlers, and records the denials.
#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) authenticator: Authenticator,
    pub(crate) audit: Audit,
    pub(crate) metrics: Metrics,
}

impl Admission {
    async fn admit(
        &self,
        path: &str,
        peer: &Peer,
        headers: &HeaderMap,
    ) -> Result<(&'static Rpc, Authenticated), Failure> {
        let anonymous = Caller::anonymous(peer.address);
        let Some(rpc) = rpc_table::find(path) else {
            let message =
                "this server has no such RPC; run the same release on clients and servers";
            let failure = Failure::new(ErrorKind::PermissionDenied, message);
            return Err(self.reject(&anonymous, "unknown", failure));
        };
        let authenticated = match rpc.callers {
            Callers::Anyone => {
                (self.authenticator.anonymous(peer, headers)).map(Authenticated::without_credential)
            }
            Callers::Members => peer.require_member().map(|()| {
                Authenticated::without_credential(Caller::unnamed(Authority::System, peer.address))
            }),
            Callers::BlockNodes
            | Callers::Authenticated
            | Callers::Users
            | Callers::DirectUsers
            | Callers::S3Endpoints
            | Callers::Admins => {
                let authenticator = &self.authenticator;
                authenticator
                    .authenticate(peer, headers, rpc.state_age)
                    .await
            }
        };
        let authenticated =
            authenticated.map_err(|failure| self.reject(&anonymous, rpc.name, failure))?;
        let caller = &authenticated.caller;
        self.authorize(rpc, caller)
            .map_err(|failure| self.reject(caller, rpc.name, failure))?;
        Ok((rpc, authenticated))
    }

    fn authorize(&self, rpc: &Rpc, caller: &Caller) -> Result<(), Failure> {
        self.authenticator.check_not_blocked(&caller.principal)?;
        let is_block_node = caller.principal.authority == Authority::BlockNode;
        let is_s3_server = caller.principal.authority == Authority::S3Endpoint;
        let denied = |message: &str| Err(Failure::new(ErrorKind::PermissionDenied, message));
        match rpc.callers {
            Callers::Anyone | Callers::Members => Ok(()),
            _ if caller.is_anonymous() => {
                let message = "the request was forwarded by a server that runs with --insecure, \
                               but this server requires an access token";
                Err(Failure::new(ErrorKind::Unauthenticated, message))
            }
            _ if is_s3_server && rpc.admits_s3_servers => Ok(()),
            _ if is_s3_server => denied("an S3 server cannot send this request; use a token"),
            Callers::Authenticated | Callers::BlockNodes if is_block_node => Ok(()),
            _ if is_block_node => denied("a block node cannot send this request; use a token"),
            Callers::S3Endpoints if caller.principal.authority == Authority::System => Ok(()),
            Callers::S3Endpoints => denied("only an S3 endpoint can send this request"),
            Callers::DirectUsers if caller.principal.authority == Authority::S3Key => {
                denied("an S3 key allows only file operations; use an access token")
            }
            Callers::Authenticated | Callers::Users | Callers::DirectUsers => Ok(()),
            Callers::Admins | Callers::BlockNodes if self.authenticator.is_admin(caller)? => Ok(()),
            Callers::BlockNodes => denied("only a block node can send this request"),
            Callers::Admins => denied(
                "only an administrator can do this; use an administrator's token (arustio whoami \
                 shows the current user)",
            ),
        }
    }

    /// Counts a request that is not admitted, and records it if it is denied. Returns `failure`.
    fn reject(&self, caller: &Caller, rpc_name: &str, failure: Failure) -> Failure {
        self.metrics.count_request("admission", Some(failure.kind));
        if let ErrorKind::Unauthenticated | ErrorKind::PermissionDenied = failure.kind {
            self.audit
                .record_denial(caller, "rpc", rpc_name, &failure.message);
        }
        failure
    }
}

/// The layer that applies [`Admission`]. It is `None` on a server without gRPC services.
#[derive(Debug, Clone)]
pub(crate) struct AdmissionLayer(pub(crate) Option<Arc<Admission>>);

impl<S> Layer<S> for AdmissionLayer {
    type Service = AdmissionService<S>;

    fn layer(&self, inner: S) -> AdmissionService<S> {
        let admission = self.0.clone();
        AdmissionService { inner, admission }
    }
}

/// A service that passes on only the requests that [`Admission`] admits.
#[derive(Debug, Clone)]
pub(crate) struct AdmissionService<S> {
    inner: S,
    admission: Option<Arc<Admission>>,
}

impl<S> Service<Request<Body>> for AdmissionService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // `poll_ready` was called on `self.inner`, so use that service and leave its clone behind.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let admission = self.admission.clone();
        Box::pin(async move {
            let (mut head, mut body) = request.into_parts();
            let Some(admission) = admission else {
                return Ok(Status::unimplemented(BLOCK_NODE_MESSAGE).into_http());
            };
            let Some(peer) = head.extensions.get::<Peer>() else {
                return Ok(Status::unimplemented("").into_http());
            };
            let admitted = admission.admit(head.uri.path(), peer, &head.headers).await;
            let (rpc, authenticated) = match admitted {
                Ok(admitted) => admitted,
                Err(failure) => return Ok(Status::from(failure).into_http()),
            };
            head.extensions.insert(authenticated.caller.clone());
            if let Some(expires) = authenticated.expires() {
                head.extensions.insert(TokenExpiry(expires));
            }
            let mut response_check = None;
            if !authenticated.caller.principal.user.is_empty() {
                let check = Revalidation {
                    admission,
                    rpc,
                    authenticated,
                    checked_at: Instant::now(),
                };
                response_check = rpc.streams.then(|| check.clone());
                body = check.guard(body, Direction::Request);
            }
            let response = inner.call(Request::from_parts(head, body)).await?;
            Ok(match response_check {
                Some(check) => response.map(|body| check.guard(body, Direction::Response)),
                None => response,
            })
        })
    }
}

/// The state with which the caller of a running request is authenticated again.
#[derive(Debug, Clone)]
struct Revalidation {
    admission: Arc<Admission>,
    rpc: &'static Rpc,
    authenticated: Authenticated,
    checked_at: Instant,
}

impl Revalidation {
    fn guard(self, body: Body, direction: Direction) -> Body {
        Body::new(GuardedBody {
            body,
            check: self,
            direction,
        })
    }

    fn run_if_due(&mut self) -> Result<(), Failure> {
        if self.checked_at.elapsed() < REVALIDATION_INTERVAL {
            return Ok(());
        }
        self.checked_at = Instant::now();
        let admission = &self.admission;
        let caller = &self.authenticated.caller;
        let valid = admission.authenticator.revalidate(&self.authenticated);
        valid
            .and_then(|()| admission.authorize(self.rpc, caller))
            .map_err(|failure| admission.reject(caller, self.rpc.name, failure))
    }
}

#[derive(Debug, Clone, Copy)]
enum Direction {
    Request,
    Response,
}

/// A body that fails when its user loses access to the RPC.
#[derive(Debug)]
struct GuardedBody {
    body: Body,
    check: Revalidation,
    direction: Direction,
}

impl http_body::Body for GuardedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // The end of a request is checked too, because the handler runs only after it.
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Err(failure) = self.check.run_if_due() else {
            return Poll::Ready(frame);
        };
        self.body = Body::empty();
        let status = Status::from(failure);
        Poll::Ready(Some(match self.direction {
            Direction::Request => Err(status),
            Direction::Response => {
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                added.map(|()| Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

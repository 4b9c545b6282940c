//! The state of one request, which the endpoint, the access check and the operation share.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use arustio_client::{Client, FileReader};
use arustio_transport::fair_share::{UserClass, UserKey};
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use http::{HeaderMap, Uri};
use parking_lot::Mutex;
use s3s::S3Result;
use tokio_util::task::TaskTracker;

use crate::account::Account;
use crate::budget::{Admitted, PortLimits, Reservation};
use crate::cached_reads::CachedReads;
use crate::error::ErrorSubject;
use crate::incoming::IncomingBody;
use crate::operation::Operation;
use crate::payload::Payload;
use crate::screen::{Query, header};

/// The largest request body that is held in memory without a reservation. It is comparable to the
/// buffers that every connection has anyway.
pub(crate) const UNRESERVED_BODY_BYTES: u64 = 64 << 10;

/// A stream of object data.
pub(crate) type DataStream = BoxStream<'static, S3Result<Bytes>>;

type OnAuthenticated = dyn Fn(&UserKey, UserClass) + Send + Sync;

/// The other end of a connection.
#[derive(Clone, derive_more::Debug)]
#[debug("{address:?}")]
pub struct S3Peer {
    /// The client's address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Called for each request whose signature is valid, before its body is read.
    pub on_authenticated: Arc<OnAuthenticated>,
}

/// What all requests of an endpoint share.
#[derive(Debug)]
pub(crate) struct Resources {
    pub(crate) limits: PortLimits,
    pub(crate) cached_reads: CachedReads,
    /// The tasks that abort the uploads of failed and canceled requests.
    pub(crate) cleanup: TaskTracker,
}

/// The state of a request. The cells are filled as the request is processed.
pub(crate) struct Exchange {
    pub(crate) resources: Arc<Resources>,
    pub(crate) peer: S3Peer,
    pub(crate) body: IncomingBody,
    pub(crate) query: Query,
    pub(crate) operation: OnceLock<Operation>,
    /// The decoded bucket and key, for the request's record.
    pub(crate) target: OnceLock<String>,
    /// The parts of the request that an error document repeats.
    pub(crate) error_subject: OnceLock<ErrorSubject>,
    /// The id of the key that signed the request, and its account.
    pub(crate) caller: OnceLock<(String, Arc<Account>)>,
    /// The request's part of its user's limits.
    pub(crate) admitted: OnceLock<Admitted>,
    /// The verified XML body, until s3s reads it.
    pub(crate) xml: Mutex<Option<Bytes>>,
    /// The checksum headers of a successful response.
    pub(crate) checksums: OnceLock<HeaderMap>,
    /// The encryption headers of the response to a successful write.
    pub(crate) encryption: OnceLock<HeaderMap>,
    /// The file that a `GetObject` reads.
    pub(crate) reader: OnceLock<Arc<dyn FileReader>>,
    /// The body of a `GetObject` response, until the endpoint takes it.
    pub(crate) data: Mutex<Option<DataStream>>,
}

impl Exchange {
    /// Creates the state of a request that has not been authenticated.
    pub(crate) fn new(
        resources: Arc<Resources>,
        peer: S3Peer,
        body: IncomingBody,
        query: Query,
    ) -> Self {
        Self {
            resources,
            peer,
            body,
            query,
            operation: OnceLock::new(),
            target: OnceLock::new(),
            error_subject: OnceLock::new(),
            caller: OnceLock::new(),
            admitted: OnceLock::new(),
            xml: Mutex::default(),
            checksums: OnceLock::new(),
            encryption: OnceLock::new(),
            reader: OnceLock::new(),
            data: Mutex::default(),
        }
    }
}

/// An authenticated request, as an operation sees it.
pub(crate) struct Context {
    pub(crate) exchange: Arc<Exchange>,
    pub(crate) account: Arc<Account>,
    pub(crate) headers: HeaderMap,
    pub(crate) uri: Uri,
    pub(crate) secret: s3s::auth::SecretKey,
}

impl Context {
    /// Returns the client that acts as the request's user.
    pub(crate) fn client(&self) -> &Client {
        &self.account.client
    }

    /// Returns the URL of the request without its query, as the client sees it.
    pub(crate) fn url(&self) -> String {
        // A load balancer may have terminated TLS.
        let is_forwarded_tls = header(&self.headers, "x-forwarded-proto") == Some("https");
        let scheme = if self.exchange.peer.is_encrypted || is_forwarded_tls {
            "https"
        } else {
            "http"
        };
        let host = header(&self.headers, "host").unwrap_or_default();
        format!("{scheme}://{host}{}", self.uri.path())
    }

    /// Returns the request's part of its user's limits.
    pub(crate) fn admitted(&self) -> &Admitted {
        let admitted = self.exchange.admitted.get();
        admitted.expect("an operation runs only after the access check")
    }

    /// Returns the declared length of the request body in bytes, and its data. The stream ends
    /// without an error only if the body is complete and matches its checksums.
    pub(crate) fn body(&self) -> S3Result<(Option<u64>, DataStream)> {
        let body = self.exchange.body.clone();
        let payload = Payload::new(body, &self.headers, self.secret.expose())?;
        let exchange = Arc::clone(&self.exchange);
        let on_verified = move |checksums| drop(exchange.checksums.set(checksums));
        Ok((payload.length(), payload.into_stream(on_verified)))
    }
}

/// Reads `data` into one buffer that holds `reservation`. Returns `None` if there are more than
/// `limit` bytes.
pub(crate) async fn collect(
    mut data: DataStream,
    limit: u64,
    reservation: Reservation,
) -> S3Result<Option<Bytes>> {
    // Copy the data, because a small piece can keep a much larger receive buffer alive.
    let mut buffer = BytesMut::with_capacity(usize::try_from(limit).unwrap_or_default());
    while let Some(bytes) = data.try_next().await? {
        if (buffer.len() + bytes.len()) as u64 > limit {
            return Ok(None);
        }
        buffer.extend_from_slice(&bytes);
    }
    Ok(Some(reservation.attach(buffer.freeze())))
}

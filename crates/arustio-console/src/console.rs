//! Routes the console's requests, after checking their host, transport and session.
//!
//! A session has two secrets: an `HttpOnly` cookie, and a key that the page sends in a header. A
//! browser also sends a cookie to the other ports of its host, and with requests that other pages
//! start, whereas only the console's own origin can read the key. No lock is held while another is
//! taken.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{COOKIE, HOST, SET_COOKIE};
use http::request::Parts;
use http::uri::Authority;
use http::{Method, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::secrets::SecretTable;
use crate::session::{ConsoleUser, Session};
use crate::view_limit::ViewLimit;
use crate::{assets, response, views};

/// The path of the console's page.
const ROOT: &str = "/console/";
/// The header with the secret of a login URL or the key of a session. A page of another origin
/// cannot set it, because the console allows no cross-origin requests.
const KEY_HEADER: &str = "x-arustio-key";
/// How often expired logins and sessions are dropped, together with their users' tokens.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for computing one view, including the wait for its turn.
const VIEW_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of a [`Console`].
#[derive(Debug, Clone)]
pub struct ConsoleSettings {
    /// The name of the server, which the pages show.
    pub server: String,
    /// The names that the `Host` header may have. IP addresses are always accepted, because DNS
    /// rebinding needs a name.
    pub host_names: Vec<String>,
    /// How long a login URL is valid.
    pub login_lifetime: Duration,
    /// How long a session lasts after its login.
    pub session_lifetime: Duration,
}

/// How a request has reached the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// With TLS.
    Tls,
    /// Unencrypted, from a loopback address.
    Loopback,
    /// Unencrypted, from any other address. Such a request is only redirected to TLS.
    Plaintext,
}

/// The web console of one server. Its sessions are valid only there.
#[derive(Debug)]
pub struct Console {
    settings: ConsoleSettings,
    random: fn() -> Option<[u8; 32]>,
    logins: Mutex<SecretTable<ConsoleUser>>,
    sessions: Mutex<SecretTable<Arc<Session>>>,
    view_limit: ViewLimit,
    /// The tasks that close the clients of ended sessions.
    closing: TaskTracker,
}

impl Console {
    /// Creates a console. `random` must return cryptographically secure random bytes, or `None` if
    /// there are none. The caller must also call [`run`](Self::run).
    pub fn new(settings: ConsoleSettings, random: fn() -> Option<[u8; 32]>) -> Self {
        Self {
            settings,
            random,
            logins: Mutex::new(SecretTable::new()),
            sessions: Mutex::new(SecretTable::new()),
            view_limit: ViewLimit::default(),
            closing: TaskTracker::new(),
        }
    }

    /// Returns the path and fragment of a URL that logs `user` in once. The secret is in the
    /// fragment, so it reaches no access log, and a link preview does not use it up.
    ///
    /// # Errors
    /// Returns `Internal` if there are no random bytes.
    pub fn create_login(&self, user: ConsoleUser) -> Result<String> {
        let secret = self.new_secret()?;
        let name = user.name.clone();
        let expires = after(self.settings.login_lifetime);
        self.logins.lock().insert(&secret, name, expires, user);
        Ok(format!("{ROOT}#login={secret}"))
    }

    /// Drops expired logins and sessions until `stop` is canceled, and then ends all sessions.
    pub async fn run(&self, stop: &CancellationToken) {
        let interval = || sleep(EXPIRY_INTERVAL);
        while stop.run_until_cancelled(interval()).await.is_some() {
            self.logins.lock().take_expired(Instant::now());
            let expired = self.sessions.lock().take_expired(Instant::now());
            self.close(expired);
        }
        self.logins.lock().take_all();
        let remaining = self.sessions.lock().take_all();
        self.close(remaining);
        self.closing.close();
        self.closing.wait().await;
    }

    /// Returns the response to a request for `/`, `/console` or a path under it. No request has a
    /// body. This method is cancel safe.
    pub async fn handle(&self, request: &Parts, transport: Transport) -> Response<Bytes> {
        let Some(host) = self.accepted_host(request) else {
            let message = "the console is not served under this host name; add it to the \
                           server's console.names\n";
            return response::text(StatusCode::MISDIRECTED_REQUEST, message);
        };
        let name = request.uri.path().strip_prefix(ROOT);
        let view = name.and_then(|name| name.strip_prefix("api/"));
        if transport == Transport::Plaintext {
            let message = "the console requires TLS from other hosts; use an https:// URL\n";
            return match view {
                Some(_) => response::text(StatusCode::FORBIDDEN, message),
                None => response::redirect(&format!("https://{host}{ROOT}")),
            };
        }
        let cookie = SessionCookie::new(&host, transport);
        let result = match (&request.method, name, view) {
            (&Method::POST, _, Some("login")) => self.log_in(request, &cookie),
            (&Method::POST, _, Some("logout")) => self.log_out(request, &cookie),
            (&Method::GET, _, Some(view)) => self.view(view, request, &cookie).await,
            (&Method::GET | &Method::HEAD, None, None) => Ok(response::redirect(ROOT)),
            (&Method::GET | &Method::HEAD, Some(name), None) => Ok(match assets::find(name) {
                Some((kind, text)) => response::with_body(StatusCode::OK, kind, text),
                None => response::text(StatusCode::NOT_FOUND, "there is no such page\n"),
            }),
            _ => {
                let message = "the console is read-only\n";
                Ok(response::text(StatusCode::METHOD_NOT_ALLOWED, message))
            }
        };
        result.unwrap_or_else(|error| response::failure(&error))
    }

    /// Returns the request's `Host`, if it is one of this server's. The port is not checked, because
    /// a tunnel or a container can change it.
    fn accepted_host(&self, request: &Parts) -> Option<Authority> {
        let text = request.headers.get(HOST)?.to_str().ok()?;
        let authority: Authority = text.parse().ok().filter(|_| !text.contains('@'))?;
        let host = authority.host().trim_matches(['[', ']']);
        let mut names = self.settings.host_names.iter();
        let is_known = names.any(|name| name.eq_ignore_ascii_case(host));
        (is_known || host.parse::<IpAddr>().is_ok()).then_some(authority)
    }

    fn log_in(&self, request: &Parts, cookie: &SessionCookie) -> Result<Response<Bytes>> {
        let value = self.new_secret()?;
        let key = self.new_secret()?;
        let take = |secret| self.logins.lock().take(secret, Instant::now());
        let user = key_header(request).and_then(take).ok_or_else(|| {
            unauthenticated("this login URL has expired or has already been used")
        })?;
        let mut body = self.describe(&user);
        body["key"] = key.as_str().into();
        let name = user.name.clone();
        let lifetime = self.settings.session_lifetime;
        let secret = format!("{value};{key}");
        let session = Arc::new(Session::new(user));
        let evicted = (self.sessions.lock()).insert(&secret, name, after(lifetime), session);
        self.close(evicted);
        Ok(cookie.set(response::document(&body), &value, lifetime))
    }

    fn log_out(&self, request: &Parts, cookie: &SessionCookie) -> Result<Response<Bytes>> {
        self.end_session(&session_secret(request, cookie)?);
        Ok(cookie.set(response::document(&json!({})), "", Duration::ZERO))
    }

    fn view<'a>(
        &'a self,
        name: &'a str,
        request: &'a Parts,
        cookie: &'a SessionCookie,
    ) -> BoxFuture<'a, Result<Response<Bytes>>> {
        Box::pin(async move {
            let secret = session_secret(request, cookie)?;
            let session = self.sessions.lock().get(&secret, Instant::now()).cloned();
            let session = session.ok_or_else(|| unauthenticated("your session has ended"))?;
            if name == "session" {
                return Ok(response::document(&self.describe(&session.user)));
            }
            let query = request.uri.query().unwrap_or_default();
            let view = async {
                let _permit = if views::is_expensive(name) {
                    Some(self.view_limit.acquire(&session.user.name).await)
                } else {
                    None
                };
                Box::pin(views::render(&session, name, query)).await
            };
            let error = match timeout(VIEW_TIMEOUT, view).await {
                Ok(Ok(document)) => return Ok(response::document(&document)),
                Ok(Err(error)) => error,
                Err(_) => FsError::new(ErrorKind::Timeout, "the cluster did not respond in time"),
            };
            if error.kind() != ErrorKind::Unauthenticated {
                return Err(error);
            }
            // A store that rejects its mount's credentials causes the same kind of error.
            let identity = async { session.client().await?.whoami().await };
            match Box::pin(identity).await {
                Err(rejection) if rejection.kind() == ErrorKind::Unauthenticated => {
                    self.end_session(&secret);
                    Err(rejection)
                }
                _ => Err(FsError::new(ErrorKind::PermissionDenied, error.to_string())),
            }
        })
    }

    fn describe(&self, user: &ConsoleUser) -> Value {
        json!({
            "user": user.name,
            "admin": user.is_admin,
            "server": self.settings.server,
            "version": env!("CARGO_PKG_VERSION"),
        })
    }

    fn end_session(&self, secret: &str) {
        let session = self.sessions.lock().take(secret, Instant::now());
        self.close(session);
    }

    fn close(&self, sessions: impl IntoIterator<Item = Arc<Session>>) {
        for session in sessions {
            self.closing.spawn(async move { session.close().await });
        }
    }

    fn new_secret(&self) -> Result<String> {
        let message = "the operating system provided no random bytes; retry later";
        let bytes = (self.random)().ok_or_else(|| FsError::new(ErrorKind::Internal, message))?;
        Ok(hex::encode(bytes))
    }
}

/// The cookie that holds one of a session's secrets.
struct SessionCookie {
    /// It includes the port, so that the consoles on one host do not replace each other's cookies.
    name: String,
    is_secure: bool,
}

impl SessionCookie {
    fn new(host: &Authority, transport: Transport) -> Self {
        Self {
            name: format!("arustio_session_{}", host.port_u16().unwrap_or_default()),
            is_secure: transport == Transport::Tls,
        }
    }

    fn get<'a>(&self, request: &'a Parts) -> Option<&'a str> {
        let headers = request.headers.get_all(COOKIE).into_iter();
        // The cookies of other applications on this host need not be ASCII.
        let pairs = headers.flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
        let mut pairs = pairs.filter_map(|pair| str::from_utf8(pair).ok());
        pairs.find_map(|pair| pair.trim().strip_prefix(&self.name)?.strip_prefix('='))
    }

    fn set(&self, response: Response<Bytes>, value: &str, lifetime: Duration) -> Response<Bytes> {
        let name = &self.name;
        let seconds = lifetime.as_secs();
        let secure = if self.is_secure { "; Secure" } else { "" };
        let header = format!(
            "{name}={value}; Path={ROOT}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}"
        );
        response::with_header(response, SET_COOKIE, &header)
    }
}

fn key_header(request: &Parts) -> Option<&str> {
    request.headers.get(KEY_HEADER)?.to_str().ok()
}

/// Returns the concatenation of the two secrets of the request's session.
fn session_secret(request: &Parts, cookie: &SessionCookie) -> Result<String> {
    let secrets = cookie.get(request).zip(key_header(request));
    let (value, key) = secrets.ok_or_else(|| unauthenticated("you are not logged in"))?;
    Ok(format!("{value};{key}"))
}

fn after(lifetime: Duration) -> Instant {
    Instant::now() + lifetime
}

fn unauthenticated(message: &str) -> FsError {
    FsError::new(ErrorKind::Unauthenticated, message)
}

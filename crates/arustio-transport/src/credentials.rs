//! Decides which token a client sends to a metadata server, and whether it uses TLS.
//!
//! | credentials | loopback address | other address |
//! |---|---|---|
//! | a token or token file in the settings | TLS, with the token | TLS, with the token |
//! | none; this host has the server's [local token](crate::token) | plaintext, with that token | TLS, with that token |
//! | none, but a CA | plaintext | TLS |
//! | none | plaintext | plaintext, for `--insecure` servers |
//!
//! Invariants:
//! - A channel's choice between TLS and plaintext never changes, so a token that needs TLS cannot
//!   end up on a plaintext connection.
//! - A local token is valid on one server only. A client that uses one stays with that server, which
//!   forwards its requests, and sends nothing to servers for which it has no token.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::token::{BearerToken, CaFingerprint, METADATA_NAME, TOKEN_PREFIX, TokenKind};
use arustio_types::{Classify, ErrorKind};
use arustio_types::{input, user_file};
use http::HeaderValue;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::time::Instant;

use crate::tls::Trust;
use crate::token::{self, Token};

/// How long the contents of a token file are used before the file is read again.
const TOKEN_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum length of a token. It fits into the 64 KiB that a server allows for all headers.
const MAX_TOKEN_BYTES: usize = 48 * 1024;

/// Returns the [`Trust`] for a new connection.
type TrustProvider = Arc<dyn Fn() -> Trust + Send + Sync>;

/// The settings from which [`Credentials`] are created. `Debug` omits the token.
#[derive(Clone, Copy, Default, derive_more::Debug)]
#[debug("CredentialSettings {{ .. }}")]
pub struct CredentialSettings<'a> {
    /// An access token or an OIDC token. It takes precedence over `token_file`.
    pub token: Option<&'a str>,
    /// A file that contains the token. It is read again when it changes.
    pub token_file: Option<&'a Path>,
    /// The cluster's CA, as the path of a PEM file or as a fingerprint, `sha256:HEX`.
    pub ca: Option<&'a str>,
    /// The addresses of the metadata servers, whose local tokens are used if no token is set.
    pub addresses: &'a [String],
}

/// The error for an unusable token or CA. Its message never contains the token.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct CredentialsError {
    kind: ErrorKind,
    message: String,
}

impl CredentialsError {
    fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { kind, message }
    }
}

impl Classify for CredentialsError {
    fn kind(&self) -> ErrorKind {
        self.kind
    }
}

/// How a client authenticates metadata servers and itself. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Credentials {{ .. }}")]
pub struct Credentials(Source);

#[derive(Clone, Default)]
enum Source {
    #[default]
    None,
    Local(Arc<LocalCredentials>),
    Tls {
        name: &'static str,
        trust: TrustProvider,
        token: Option<Arc<ConfiguredToken>>,
    },
}

/// The credentials of a client that has no token in its settings.
#[derive(Default)]
struct LocalCredentials {
    addresses: Vec<String>,
    configured_ca: Option<Trust>,
    /// The CA in the first local token that was found for one of `addresses`. It is retained because
    /// the file disappears while its server restarts.
    token_ca: OnceLock<CaFingerprint>,
}

/// How one channel connects and authenticates.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("ChannelCredentials {{ tls: {:?}, .. }}", self.tls.is_some())]
pub(crate) struct ChannelCredentials {
    /// The DNS name to verify and the CAs to trust, or `None` for plaintext.
    pub(crate) tls: Option<(&'static str, TrustProvider)>,
    pub(crate) local_token: Option<Arc<Token>>,
    configured_token: Option<Arc<ConfiguredToken>>,
}

impl Credentials {
    /// Resolves the settings `token`, `token_file` and `ca`. It reads the files that they name.
    ///
    /// # Errors
    ///
    /// Returns `Unauthenticated` if the token is malformed or its file cannot be read, and
    /// `InvalidArgument` if the CA is invalid, or is missing for a token that does not name one.
    pub fn new(settings: CredentialSettings<'_>) -> Result<Self, CredentialsError> {
        let configured_ca = settings.ca.map(load_ca).transpose()?;
        let (first, file) = match (settings.token, settings.token_file) {
            (Some(token), _) => (ParsedToken::new(token.as_bytes())?, None),
            (None, Some(path)) => (ParsedToken::read(path)?, Some(path.to_owned())),
            (None, None) => {
                return Ok(Self(Source::Local(Arc::new(LocalCredentials {
                    addresses: settings.addresses.to_vec(),
                    configured_ca,
                    token_ca: OnceLock::new(),
                }))));
            }
        };
        let required_ca = first.ca.filter(|_| configured_ca.is_none());
        let Some(trust) = configured_ca.or(first.ca.map(Trust::from_fingerprint)) else {
            let message = "an OIDC token does not identify the cluster, so the server cannot be \
                           verified; set ARUSTIO_CA (or `ca`) to the cluster's CA file or to its \
                           fingerprint, sha256:HEX";
            return Err(CredentialsError::new(ErrorKind::InvalidArgument, message));
        };
        let token = ConfiguredToken {
            is_local: first.is_local,
            required_ca,
            file,
            current: Mutex::new((first.header, Instant::now())),
        };
        Ok(Self(Source::Tls {
            name: METADATA_NAME,
            trust: Arc::new(move || trust.clone()),
            token: Some(Arc::new(token)),
        }))
    }

    /// Returns credentials that use neither TLS nor a token, for a server with `--insecure`.
    pub fn none() -> Self {
        Self(Source::None)
    }

    /// Returns credentials that use the local token of each server, if this host has one.
    pub fn local() -> Self {
        Self(Source::Local(Arc::default()))
    }

    /// Returns credentials that use TLS without a token, and verify the DNS name `name`. `trust` is
    /// called for each connection, so it can return a renewed client certificate.
    pub fn from_trust(
        name: &'static str,
        trust: impl Fn() -> Trust + Send + Sync + 'static,
    ) -> Self {
        let trust: TrustProvider = Arc::new(trust);
        let token = None;
        Self(Source::Tls { name, trust, token })
    }

    /// Returns the cluster's CA, or `None` if the client has no token and no CA setting, as with an
    /// insecure cluster.
    pub fn trust(&self) -> Option<Trust> {
        match &self.0 {
            Source::None => None,
            Source::Local(local) => {
                let token_ca = local.token_ca().map(Trust::from_fingerprint);
                token_ca.or_else(|| local.configured_ca.clone())
            }
            Source::Tls { trust, .. } => Some(trust()),
        }
    }

    /// Returns whether the client was given a credential, and so must not use local tokens.
    pub fn has_configured_token(&self) -> bool {
        matches!(self.0, Source::Tls { .. })
    }

    /// Returns whether requests may be sent to the server at `address`. `is_configured` means that
    /// the address comes from the settings and not from another server.
    pub fn allows(&self, address: &str, is_configured: bool) -> bool {
        match &self.0 {
            Source::None => true,
            Source::Local(local) => {
                local.token_ca().is_none()
                    || (is_configured && token::is_loopback(address))
                    || Token::for_address(address).is_some_and(|token| token.header().is_some())
            }
            Source::Tls { token, .. } => {
                is_configured || token.as_ref().is_none_or(|token| !token.is_local)
            }
        }
    }

    /// Returns the credentials for a channel to `address`.
    pub(crate) fn for_address(&self, address: &str) -> ChannelCredentials {
        match &self.0 {
            Source::None => ChannelCredentials::default(),
            Source::Local(_) if token::is_loopback(address) => ChannelCredentials {
                local_token: Token::for_address(address),
                ..ChannelCredentials::default()
            },
            Source::Local(_) => {
                let token = Token::for_address(address);
                let token_ca = token.as_ref().and_then(|token| token.ca());
                let trust = token_ca.map(Trust::from_fingerprint);
                let trust = trust.or_else(|| self.trust());
                let provider = |trust: Trust| -> TrustProvider { Arc::new(move || trust.clone()) };
                ChannelCredentials {
                    local_token: token.filter(|_| token_ca.is_some()),
                    tls: trust.map(|trust| (METADATA_NAME, provider(trust))),
                    configured_token: None,
                }
            }
            Source::Tls { name, trust, token } => ChannelCredentials {
                tls: Some((*name, Arc::clone(trust))),
                local_token: None,
                configured_token: token.clone(),
            },
        }
    }
}

impl LocalCredentials {
    fn token_ca(&self) -> Option<CaFingerprint> {
        self.token_ca.get().copied().or_else(|| {
            let mut addresses = self.addresses.iter();
            let found = addresses.find_map(|address| Token::for_address(address)?.ca())?;
            Some(*self.token_ca.get_or_init(|| found))
        })
    }
}

impl ChannelCredentials {
    /// Returns the value of the `authorization` header for the next request.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        match &self.configured_token {
            Some(token) => Some(token.header(TOKEN_FILE_CHECK_INTERVAL)),
            None => self.local_token.as_ref()?.header(),
        }
    }

    /// Reads the token file again immediately, after a server has rejected the token.
    pub(crate) fn reload(&self) {
        if let Some(token) = &self.configured_token {
            token.header(Duration::ZERO);
        }
    }
}

/// A token from the settings.
struct ConfiguredToken {
    is_local: bool,
    /// The CA that a replacement in `file` must name. Open connections were verified against it, so
    /// they must not carry the token of another cluster.
    required_ca: Option<CaFingerprint>,
    file: Option<PathBuf>,
    /// The header value, and when the file was last read.
    current: Mutex<(HeaderValue, Instant)>,
}

impl ConfiguredToken {
    /// Returns the header value, and first reads the file if it was last read `max_age` ago. If the
    /// file is unusable, for example while it is being replaced, the previous token stays in use.
    fn header(&self, max_age: Duration) -> HeaderValue {
        let mut current = self.current.lock();
        if let Some(path) = &self.file
            && current.1.elapsed() >= max_age
        {
            current.1 = Instant::now();
            match ParsedToken::read(path) {
                Ok(token) if self.required_ca.is_none() || token.ca == self.required_ca => {
                    current.0 = token.header;
                }
                Ok(_) => tracing::debug!("the token file now belongs to another cluster"),
                Err(error) => tracing::debug!("still using the previous token: {error}"),
            }
        }
        current.0.clone()
    }
}

struct ParsedToken {
    header: HeaderValue,
    /// The CA that the token names. A JWT names none.
    ca: Option<CaFingerprint>,
    is_local: bool,
}

impl ParsedToken {
    fn new(text: &[u8]) -> Result<Self, CredentialsError> {
        let invalid = |message: String| CredentialsError::new(ErrorKind::Unauthenticated, message);
        let text = String::from_utf8_lossy(text);
        let text = input::trim(&text);
        let is_jwt = !text.starts_with(TOKEN_PREFIX) && text.split('.').count() == 3;
        let parsed = (!is_jwt).then(|| text.parse::<BearerToken>()).transpose();
        let parsed = parsed.map_err(|error| invalid(error.to_string()))?;
        let header = HeaderValue::try_from(format!("Bearer {text}")).ok();
        let Some(mut header) = header.filter(|_| text.len() <= MAX_TOKEN_BYTES) else {
            let message = "the token is too long or contains a line break; copy it again";
            return Err(invalid(message.to_owned()));
        };
        header.set_sensitive(true);
        Ok(Self {
            header,
            ca: parsed.as_ref().map(|token| token.ca),
            is_local: parsed.is_some_and(|token| token.kind == TokenKind::Local),
        })
    }

    fn read(path: &Path) -> Result<Self, CredentialsError> {
        let text = user_file::read(path).map_err(|error| error.cause.to_string());
        let token =
            text.and_then(|text| Self::new(text.as_bytes()).map_err(|error| error.to_string()));
        token.map_err(|reason| {
            let message = format!("cannot use the token file {}: {reason}", describe(path));
            CredentialsError::new(ErrorKind::Unauthenticated, message)
        })
    }
}

/// Parses the `ca` setting, which is a fingerprint or the path of a PEM file.
fn load_ca(setting: &str) -> Result<Trust, CredentialsError> {
    let invalid = |reason: &dyn fmt::Display| {
        let message = format!(
            "cannot use the CA {}: {reason}; set ARUSTIO_CA (or `ca`) to a PEM file or to a \
             fingerprint, sha256:HEX",
            describe(Path::new(setting))
        );
        CredentialsError::new(ErrorKind::InvalidArgument, message)
    };
    if let Some(digits) = setting.strip_prefix("sha256:") {
        let ca = CaFingerprint::from_hex(digits.trim());
        let ca = ca.ok_or_else(|| invalid(&"a fingerprint has 64 hexadecimal digits"))?;
        return Ok(Trust::from_fingerprint(ca));
    }
    let pem = user_file::read(setting).map_err(|error| invalid(&error.cause))?;
    let pem = pem.into_bytes();
    let trust = Trust::from_certificates(CertificateDer::pem_slice_iter(&pem).flatten().collect());
    if trust.fingerprints().is_empty() {
        return Err(invalid(&"the file contains no certificate"));
    }
    Ok(trust)
}

/// Formats a path for an error message. A token that was given in place of a path is omitted.
fn describe(path: &Path) -> String {
    let text = path.display().to_string();
    let is_token = [
        "eyJ",
        "arustio_user_",
        "arustio_local_",
        "arustio_join_",
        "arustio_delegation_",
    ];
    if is_token.iter().any(|prefix| text.starts_with(prefix)) {
        return "(the setting contains a token instead of a path)".to_owned();
    }
    text
}

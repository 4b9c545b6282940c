//! Resolves access tokens and signs URLs, with a mount's key or this process's own credentials.
//!
//! A service account key signs its own tokens, unless they are downscoped for a writer. Only the
//! three fields that signing needs are passed on, and `token_uri` and every other field are dropped.
//! This process's own credentials are used only for Google's endpoint.

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::credential::SecretOptions;
use arustio_types::user_file::{self, UserFileError};
use http::{HeaderName, HeaderValue, Method};
use object_store::StaticCredentialProvider;
use object_store::client::HttpClient;
use object_store::gcp::{
    GcpCredential, GcpSigningCredential, GoogleCloudStorage, GoogleCloudStorageBuilder,
};
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer as _};
use parking_lot::Mutex;
use reqsign_google::ServiceAccount;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::tokens::{
    TokenError, TokenSource, Tokens, boundary, downscope, failed, impersonated_email,
};
use crate::http::client::Connector;
use crate::http::credential_source::SourceContext;
use crate::http::fault::Fault;
use crate::http::messages::{invalid_key, no_retries};
use crate::presign::TemporaryCredential;
use crate::provider::{Environment, OpenRequest};
use crate::secrets::Secrets;

/// The endpoint of Google Cloud Storage.
pub(super) const GOOGLE_ENDPOINT: &str = "https://storage.googleapis.com";
/// The header of the XML API that pins a read to a generation.
pub(super) const IF_GENERATION_HEADER: &str = "x-goog-if-generation-match";
/// The secret that holds a writer's downscoped token. It is not a mount option.
const ACCESS_TOKEN: &str = "access_token";

/// The source of the credentials for one bucket.
#[derive(derive_more::Debug)]
#[debug("Credentials {{ .. }}")]
pub(super) struct Credentials {
    bucket: String,
    http: HttpClient,
    secrets: Secrets,
    /// Why this process's own credentials must not be used, if they must not.
    restriction: Option<&'static str>,
    environment: Environment,
    /// The mount's key, if any, and the identity that caches the tokens for it.
    cached: Mutex<Option<(Option<String>, Arc<Identity>)>>,
}

struct Identity {
    store: GoogleCloudStorage,
    /// Whether the identity can sign URLs, which only a service account can.
    can_sign: bool,
    /// The cache of the tokens, unless a key signs them.
    tokens: Option<Arc<Tokens>>,
    /// The source of the tokens that are downscoped, and its credentials file.
    source: TokenSource,
    file: Value,
}

#[derive(Serialize, Deserialize)]
struct ServiceAccountKey {
    client_email: String,
    private_key: String,
    private_key_id: String,
}

impl Credentials {
    /// Creates the source for requests to `endpoint`. Reads no file and sends no request.
    pub(super) fn new(request: &OpenRequest, endpoint: &str, http: HttpClient) -> Self {
        let restriction = if request.mount_credentials_only {
            Some("the mount has no service_account_key, and this process may not use its own")
        } else if endpoint == GOOGLE_ENDPOINT {
            None
        } else {
            Some(
                "a client's own Google credentials are never sent to a custom endpoint; mount \
                 with service_account_key or -o anonymous=true",
            )
        };
        let fixed = || Secrets::fixed(request.options.secret.clone());
        Self {
            bucket: request.uri.authority().to_owned(),
            http,
            secrets: request.secrets.clone().unwrap_or_else(fixed),
            restriction,
            environment: request.environment.clone(),
            cached: Mutex::default(),
        }
    }

    /// Returns the value of the `Authorization` header.
    pub(super) async fn authorization(&self) -> Result<HeaderValue, Fault> {
        let header = if let Some(token) = self.current_secrets().await?.reveal().get(ACCESS_TOKEN) {
            format!("Bearer {token}")
        } else {
            let identity = self.identity().await?;
            let token = identity.store.credentials().get_credential().await;
            let token = token.map_err(|error| provider_fault(&error))?;
            format!("Bearer {}", token.bearer)
        };
        let mut value = HeaderValue::try_from(header)
            .map_err(|_| Fault::NoCredentials("the access token is malformed".to_owned()))?;
        value.set_sensitive(true);
        Ok(value)
    }

    /// Returns `fault`, or a transient fault if the store has rejected the header `authorization`
    /// and its token has been replaced.
    pub(super) async fn renew_after(&self, fault: Fault, authorization: &HeaderValue) -> Fault {
        let identity = self.cached.lock().as_ref().map(|(_, it)| Arc::clone(it));
        let tokens = identity.and_then(|identity| identity.tokens.clone());
        let is_rejected = matches!(&fault, Fault::Rejected(response) if response.status == 401);
        let Some(tokens) = tokens.filter(|_| is_rejected) else {
            return fault;
        };
        let header = authorization.to_str().unwrap_or_default();
        let bearer = header.trim_start_matches("Bearer ").to_owned();
        match tokens.0.replace(&GcpCredential { bearer }).await {
            Ok(true) => Fault::CredentialsUnavailable(fault.describe()),
            Ok(false) => fault,
            Err(failure) => failure,
        }
    }

    /// Returns a V4 signed URL that reads only `generation` of the object `name`.
    pub(super) async fn sign_read(
        &self,
        name: &str,
        generation: &str,
        user_project: Option<&str>,
        valid_for: Duration,
    ) -> Result<String, Fault> {
        let invalid = || invalid_key("it cannot be used in a signed URL");
        // The signer encodes the path. Parsing strips outer slashes, which would name another object.
        let path = Path::parse(name).ok().filter(|path| path.as_ref() == name);
        let path = path.ok_or_else(invalid)?;
        let options = SignedUrlOptions::default().with_signed_header(
            HeaderName::from_static(IF_GENERATION_HEADER),
            HeaderValue::try_from(generation).map_err(|_| invalid())?,
        );
        let options = options.with_query(user_project.map(|project| ("userProject", project)));
        let identity = self.identity().await?;
        if !identity.can_sign {
            let what = "a user or a federated identity cannot sign URLs; impersonate a service \
                        account, or mount with service_account_key";
            return Err(Fault::NoCredentials(what.to_owned()));
        }
        // The signer has no timeout for a metadata server that does not respond.
        self.authorization().await?;
        let signed = identity
            .store
            .signed_url_opts(Method::GET, &path, valid_for, &options);
        Ok(signed.await.map_err(|error| provider_fault(&error))?.into())
    }

    /// Returns a token that is limited to `prefix`, and to reads if `readonly` is set.
    pub(super) async fn downscope(
        &self,
        prefix: &str,
        readonly: bool,
    ) -> Result<TemporaryCredential, Fault> {
        let identity = self.identity().await?;
        let boundary = boundary(&self.bucket, prefix, readonly);
        let source = identity.source.clone();
        let fetched = downscope(self.context(), source, identity.file.clone(), boundary).await;
        let (token, valid_for) = fetched.map_err(|fault| match fault {
            // This is the metadata server, and not the store.
            Fault::Unreachable(cause) => Fault::CredentialsUnavailable(cause),
            other => other,
        })?;
        let secrets = SecretOptions::new([(ACCESS_TOKEN.to_owned(), token)].into());
        Ok(TemporaryCredential { secrets, valid_for })
    }

    fn context(&self) -> SourceContext {
        SourceContext {
            http: self.http.clone(),
            environment: self.environment.clone(),
        }
    }

    async fn current_secrets(&self) -> Result<SecretOptions, Fault> {
        let secrets = self.secrets.current().await;
        secrets.map_err(|error| Fault::NotAuthorized(error.kind, error.message))
    }

    async fn identity(&self) -> Result<Arc<Identity>, Fault> {
        let secrets = self.current_secrets().await?;
        let key = secrets.reveal().get("service_account_key");
        let mut cached = self.cached.lock();
        if let Some((cached_key, identity)) = &*cached
            && cached_key.as_ref() == key
        {
            return Ok(Arc::clone(identity));
        }
        let identity = Arc::new(match (key, self.restriction) {
            (Some(key), _) => self.key_identity(key).ok_or_else(|| {
                let what = "service_account_key is not valid; pass the content of the service \
                            account's JSON key file, not its path";
                Fault::NoCredentials(what.to_owned())
            })?,
            (None, Some(restriction)) => return Err(Fault::NoCredentials(restriction.to_owned())),
            (None, None) => self.own_identity()?,
        });
        *cached = Some((key.cloned(), Arc::clone(&identity)));
        Ok(identity)
    }

    fn builder(&self) -> GoogleCloudStorageBuilder {
        GoogleCloudStorageBuilder::new()
            .with_bucket_name(&self.bucket)
            .with_retry(no_retries())
            .with_http_connector(Connector(self.http.clone()))
    }

    fn key_identity(&self, key: &str) -> Option<Identity> {
        let fields = serde_json::from_str::<ServiceAccountKey>(key).ok()?;
        let key = serde_json::to_string(&fields).ok()?;
        let account = ServiceAccount::new(fields.client_email, fields.private_key);
        let source = TokenSource::ExchangedKey(account);
        Identity::build(self.builder().with_service_account_key(key), true, source)
    }

    /// Loads this process's application default credentials.
    fn own_identity(&self) -> Result<Identity, Fault> {
        let found = self.credentials_file();
        let found = found
            .map_err(|error| failed(&error.path.to_string_lossy(), &error.cause.to_string()))?;
        let Some((path, text)) = found else {
            let identity = self.token_identity(TokenSource::MetadataServer, &Value::Null);
            return identity.ok_or_else(|| failed("the metadata server", "no client"));
        };
        let invalid = |cause: &str| failed(&path.to_string_lossy(), cause);
        let file: Value = serde_json::from_str(&text).unwrap_or_default();
        let source = file.get("source_credentials").unwrap_or(&file);
        let has_source = |name: &&str| source["credential_source"].get(name).is_some();
        if let Some(name) = ["executable", "environment_id", "certificate"]
            .into_iter()
            .find(has_source)
        {
            return Err(invalid(&format!(
                "a credential_source with `{name}` is not supported; use a file or a url"
            )));
        }
        let identity = match file["type"].as_str() {
            Some("service_account") => self.key_identity(&text),
            Some("authorized_user" | "external_account" | "impersonated_service_account") => {
                let source = match self.key_identity(&source.to_string()) {
                    Some(key) => TokenSource::Key(Arc::clone(key.store.credentials())),
                    None => TokenSource::File(source.clone()),
                };
                self.token_identity(source, &file)
            }
            _ => None,
        };
        identity.ok_or_else(|| {
            invalid(
                "it is not a valid file of the type service_account, authorized_user, \
                 external_account or impersonated_service_account",
            )
        })
    }

    /// Returns the path and the text of the application default credentials, if there are any.
    fn credentials_file(&self) -> Result<Option<(PathBuf, String)>, UserFileError> {
        let path = |name| self.environment.get(name).map(PathBuf::from);
        if let Some(file) = path("GOOGLE_APPLICATION_CREDENTIALS") {
            return user_file::read(&file).map(|text| Some((file, text)));
        }
        let home = path("HOME");
        let in_home = || Some(home.as_ref()?.join(".config/gcloud"));
        let Some(directory) = path("CLOUDSDK_CONFIG").or_else(in_home) else {
            return Ok(None);
        };
        let file = directory.join("application_default_credentials.json");
        Ok(user_file::read_if_exists(&file, home.as_deref())?.map(|text| (file, text)))
    }

    fn token_identity(&self, source: TokenSource, file: &Value) -> Option<Identity> {
        let mut builder = self.builder();
        // Without an email address, `object_store` requests one from the metadata server.
        let mut can_sign = matches!(source, TokenSource::MetadataServer);
        if let Some(email) = impersonated_email(file) {
            let signer = StaticCredentialProvider::new(GcpSigningCredential {
                email: email.to_owned(),
                private_key: None,
            });
            builder = builder.with_signing_credentials(Arc::new(signer));
            can_sign = true;
        }
        let tokens = Arc::new(Tokens::new(self.context(), source.clone(), file.clone()));
        let builder = builder.with_credentials(Arc::<Tokens>::clone(&tokens));
        Some(Identity {
            tokens: Some(tokens),
            file: file.clone(),
            ..Identity::build(builder, can_sign, source)?
        })
    }
}

impl Identity {
    /// Returns `None` if the credentials are invalid. The error is dropped, because it can quote them.
    fn build(
        builder: GoogleCloudStorageBuilder,
        can_sign: bool,
        source: TokenSource,
    ) -> Option<Self> {
        let store = builder.build().ok()?;
        Some(Self {
            store,
            can_sign,
            tokens: None,
            source,
            file: Value::Null,
        })
    }
}

/// Classifies a failure to fetch a token or to sign with the IAM service.
fn provider_fault(error: &object_store::Error) -> Fault {
    if let Some(TokenError(fault)) = error.source().and_then(|source| source.downcast_ref()) {
        return fault.clone();
    }
    match Fault::from_error(error) {
        fault @ (Fault::Rejected(_) | Fault::Interrupted(_) | Fault::TimedOut(_)) => {
            Fault::CredentialsUnavailable(fault.describe())
        }
        fault => failed("Google's credential service", &fault.describe()),
    }
}

//! A server's certificates, and the TLS settings of its ports.
//!
//! | DNS name | presented by | issued by |
//! |---|---|---|
//! | `METADATA_NAME` | the gRPC port of a metadata server | the cluster CA |
//! | `BLOCK_NAME` | the frame port, and a block node as a gRPC client | the cluster CA |
//! | `S3_NAME` | a standalone S3 server as a gRPC client | the cluster CA |
//! | `MEMBER_NAME` | both ends of a connection between metadata servers | the member CA |
//!
//! A metadata server issues its own certificates. It renews them during a handshake that finds them
//! outdated, so renewal needs no task and also follows a step of the clock. The `tls.*` files replace
//! the cluster CA and its certificates, but never the member CA.

mod files;
mod handshake;

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::{CertificateAuthority, LeafKey};
use arustio_auth::keys::KeyRing;
use arustio_transport::credentials::Credentials;
use arustio_transport::tls::{self, TlsSide, Trust};
use arustio_types::token::{BLOCK_NAME, CaFingerprint, MEMBER_NAME, METADATA_NAME, S3_NAME};
use arustio_types::{ManualClock, Timestamp, WallClock};
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use self::files::CertificateFiles;
use self::handshake::{Port, server_config};
use crate::auth::keys::Keys;
use crate::auth::peer::{Peer, PeerRole};
use crate::config::TlsSettings;
use crate::error::ServerError;
use crate::status::CertificateWatch;
use crate::tasks::{Ticker, blocking};

/// The age at which a server renews the certificates that it issued itself. Renewal is cheap,
/// and renewing early leaves most of their lifetime to clients whose clock is ahead.
const RENEWAL_AGE: Duration = Duration::from_secs(3_600);
/// How often the certificate files are checked for changes.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a member's open connection is checked for a retired key, and how long it then stays
/// open, so that the requests of the rotation itself can finish.
const RETIRED_KEY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The certificates of one server.
#[derive(Debug)]
pub struct ServerTls {
    certificates: Arc<Certificates>,
    files: Option<CertificateFiles>,
    grpc: Arc<ServerConfig>,
    frames: Arc<ServerConfig>,
}

#[derive(Debug)]
struct Certificates {
    ca: CertificateDer<'static>,
    fingerprint: CaFingerprint,
    /// Trusts the cluster CA only.
    trust: Trust,
    /// The certificate from the files, or the one that a metadata server issued to this block node.
    supplied: Option<RwLock<Arc<CertifiedKey>>>,
    /// `None` on a block-only node.
    issuer: Option<SelfIssuer>,
    /// Whether the server runs with `--insecure`, and so offers TLS to metadata servers only.
    members_only: bool,
}

/// Issues and renews the certificates of a server that has the cluster key.
#[derive(Debug)]
struct SelfIssuer {
    keys: Arc<Keys>,
    cluster_ca: CertificateAuthority,
    clock: Arc<dyn WallClock>,
    current: Mutex<Arc<Issued>>,
}

/// The certificates that a server issued to itself at one time, with one key ring.
#[derive(Debug)]
struct Issued {
    at: Timestamp,
    ring: Arc<KeyRing>,
    metadata: Arc<CertifiedKey>,
    block: Arc<CertifiedKey>,
    member: Arc<CertifiedKey>,
    /// Trusts the member CA of every key in `ring`.
    members: Trust,
}

impl ServerTls {
    /// Sets up the certificates of a metadata server, from the `tls.*` files if they are set and
    /// otherwise from `keys`. Does blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the files are unusable or a certificate cannot be issued.
    pub fn for_metadata_server(
        keys: Arc<Keys>,
        settings: &TlsSettings,
        clock: Arc<dyn WallClock>,
    ) -> Result<Arc<Self>, ServerError> {
        let ring = keys.ring();
        let cluster_ca = CertificateAuthority::cluster(&ring);
        let first = Issued::new(&cluster_ca, ring, &clock)?;
        let files = CertificateFiles::new(settings);
        let (ca, supplied) = match files.as_ref().map(CertificateFiles::load).transpose()? {
            Some((ca, certificate)) => (ca, Some(certificate)),
            None => (cluster_ca.certificate().clone(), None),
        };
        let mut certificates = Certificates::new(ca, supplied)?;
        certificates.trust = certificates.trust.with_clock(Arc::clone(&clock));
        certificates.members_only = settings.insecure;
        certificates.issuer = Some(SelfIssuer {
            keys,
            cluster_ca,
            clock,
            current: Mutex::new(Arc::new(first)),
        });
        Ok(Self::new(certificates, files))
    }

    /// Sets up a block-only node or a standalone S3 server with a certificate that `ca` issued for
    /// `key`. `chain` starts with that certificate. It may have expired.
    ///
    /// # Errors
    ///
    /// Fails if a certificate is malformed or does not belong to `key`.
    pub fn for_block_node(
        key: PrivateKeyDer<'static>,
        chain: Vec<CertificateDer<'static>>,
        ca: CertificateDer<'static>,
    ) -> Result<Arc<Self>, ServerError> {
        let certificate = certified_key(key, chain, &ca).map_err(certificate_error)?;
        Ok(Self::new(Certificates::new(ca, Some(certificate))?, None))
    }

    /// Sets up a block-only node from the `tls.*` files. Returns `None` if they are not set.
    /// Does blocking I/O.
    pub fn from_files(settings: &TlsSettings) -> Result<Option<Arc<Self>>, ServerError> {
        let Some(files) = CertificateFiles::new(settings) else {
            return Ok(None);
        };
        let (ca, certificate) = files.load()?;
        let certificates = Certificates::new(ca, Some(certificate))?;
        Ok(Some(Self::new(certificates, Some(files))))
    }

    fn new(certificates: Certificates, files: Option<CertificateFiles>) -> Arc<Self> {
        let certificates = Arc::new(certificates);
        Arc::new(Self {
            grpc: server_config(&certificates, Port::Grpc),
            frames: server_config(&certificates, Port::Frames),
            certificates,
            files,
        })
    }

    /// Replaces the certificate of a server that joined. Open connections are not affected.
    ///
    /// # Errors
    ///
    /// Fails if the new certificate is not a valid certificate for `key` from the same CA and in
    /// the same role, or if this server issues its own certificates.
    pub fn replace_certificate(
        &self,
        key: PrivateKeyDer<'static>,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<(), ServerError> {
        let Certificates { ca, trust, .. } = &*self.certificates;
        let new = certified_key(key, chain, ca).map_err(certificate_error)?;
        let old = self.certificates.for_clients(Port::Frames);
        let is_s3_server = old.is_some_and(|old| old.cert.first().is_some_and(is_s3_server));
        let name = if is_s3_server { S3_NAME } else { BLOCK_NAME };
        verify(trust, &new.cert, name, TlsSide::Server).map_err(certificate_error)?;
        self.certificates.replace(new)
    }

    /// Adds the certificate that this server presents for `role` to `watch`. The certificates of
    /// different roles that it issues itself have the same lifetime.
    pub fn watch_certificate(self: &Arc<Self>, role: &'static str, watch: &CertificateWatch) {
        let current = |tls: &Self| tls.certificates.for_clients(Port::Frames);
        watch.add(role, self.files.is_some(), self, current);
    }

    /// Returns the fingerprint of the cluster's CA, which tokens embed.
    pub fn fingerprint(&self) -> CaFingerprint {
        self.certificates.fingerprint
    }

    /// Returns the certificate of the cluster's CA.
    pub fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.certificates.ca
    }

    /// Returns the CA that issues certificates to block nodes. Returns `None` on a block-only node,
    /// and if certificates come from files.
    pub fn authority(&self) -> Option<&CertificateAuthority> {
        let issuer = self.certificates.issuer.as_ref();
        Some(&issuer.filter(|_| self.files.is_none())?.cluster_ca)
    }

    /// Returns the cluster keys, or `None` on a block-only node.
    pub fn keys(&self) -> Option<&Arc<Keys>> {
        Some(&self.certificates.issuer.as_ref()?.keys)
    }

    /// Returns the TLS settings of the gRPC port. They always use the current certificates.
    pub fn grpc_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.grpc)
    }

    /// Returns the TLS settings of the frame port. They always use the current certificate.
    pub fn frames_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.frames)
    }

    /// Returns the credentials for a connection to another metadata server, as a member. On a
    /// block-only node they trust no server.
    pub fn member_credentials(&self) -> Credentials {
        let certificates = Arc::clone(&self.certificates);
        Credentials::from_trust(MEMBER_NAME, move || match certificates.issued() {
            Some(issued) => {
                let own = Arc::clone(&issued.member);
                issued.members.clone().with_client_certificate(own)
            }
            None => Trust::from_certificates(Vec::new()),
        })
    }

    /// Returns the credentials for a connection to a metadata server, as a block node or a
    /// standalone S3 server.
    pub fn block_node_credentials(&self) -> Credentials {
        if self.certificates.members_only {
            return Credentials::none();
        }
        let certificates = Arc::clone(&self.certificates);
        Credentials::from_trust(METADATA_NAME, move || {
            let trust = certificates.trust.clone();
            match certificates.for_clients(Port::Frames) {
                Some(own) => trust.with_client_certificate(own),
                None => trust,
            }
        })
    }

    /// Returns the role of a peer that has completed a handshake with the client certificate
    /// `chain`.
    pub fn peer_role(&self, chain: &[CertificateDer<'_>]) -> Option<PeerRole> {
        let (leaf, chain) = chain.split_first()?;
        self.certificates.verify_client(leaf, chain).ok()
    }

    /// Waits until the cluster key behind a member's certificate `chain` has been retired. The chain
    /// must have just been verified. Its expiry is ignored, as for every open connection.
    pub async fn wait_until_retired(self: Arc<Self>, chain: Vec<CertificateDer<'static>>) {
        let Some(issuer) = &self.certificates.issuer else {
            return;
        };
        let verified_at: Arc<dyn WallClock> = Arc::new(ManualClock::new(issuer.clock.now()));
        let is_accepted = || {
            self.certificates.issued().is_some_and(|issued| {
                let members = issued.members.clone().with_clock(Arc::clone(&verified_at));
                verify(&members, &chain, MEMBER_NAME, TlsSide::Client).is_ok()
            })
        };
        while is_accepted() {
            tokio::time::sleep(RETIRED_KEY_CHECK_INTERVAL).await;
        }
        tokio::time::sleep(RETIRED_KEY_CHECK_INTERVAL).await;
    }

    /// Returns the member CA that issued the client certificate `chain`, which must include the CA's
    /// own certificate.
    pub fn member_ca(&self, chain: &[CertificateDer<'_>]) -> Option<CaFingerprint> {
        let issued = self.certificates.issued()?;
        let clock = &self.certificates.issuer.as_ref()?.clock;
        issued.members.fingerprints().iter().copied().find(|ca| {
            let trust = Trust::from_fingerprint(*ca).with_clock(Arc::clone(clock));
            verify(&trust, chain, MEMBER_NAME, TlsSide::Client).is_ok()
        })
    }

    /// Returns `peer` without its role if it is a metadata server whose key has been retired since
    /// the handshake. A connection must not outlive the key that authenticated it.
    pub fn recheck(&self, mut peer: Peer) -> Peer {
        if peer.role == Some(PeerRole::Member) {
            let known = self.certificates.issued().zip(peer.member_ca);
            if !known.is_some_and(|(issued, ca)| issued.members.fingerprints().contains(&ca)) {
                peer.role = None;
            }
        }
        peer
    }

    /// Loads the `tls.*` files whenever they change, until `stop` is canceled. While they are
    /// unusable, the previous certificate stays in use.
    pub async fn watch_files(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::every(FILE_CHECK_INTERVAL).until(&stop);
        while self.files.is_some() && ticker.tick().await {
            let tls = Arc::clone(&self);
            if let Err(error) = blocking(move || tls.reload_files()).await {
                ticker.fail_and_warn(format!("still using the previous TLS certificate: {error}"));
            }
        }
    }

    fn reload_files(&self) -> Result<(), ServerError> {
        let Some(files) = &self.files else {
            return Ok(());
        };
        if let Some(certificate) = files.reload(self.fingerprint())? {
            self.certificates.replace(certificate)?;
            tracing::info!("loaded a new TLS certificate");
        }
        Ok(())
    }
}

impl Certificates {
    fn new(
        ca: CertificateDer<'static>,
        supplied: Option<Arc<CertifiedKey>>,
    ) -> Result<Self, ServerError> {
        let fingerprint = tls::fingerprint(&ca);
        Ok(Self {
            fingerprint: fingerprint
                .ok_or_else(|| certificate_error("the CA's certificate is malformed"))?,
            trust: Trust::from_certificates(vec![ca.clone()]),
            ca,
            supplied: supplied.map(RwLock::new),
            issuer: None,
            members_only: false,
        })
    }

    fn replace(&self, certificate: Arc<CertifiedKey>) -> Result<(), ServerError> {
        let supplied = self.supplied.as_ref();
        let unexpected = || certificate_error("this server issues its own certificates");
        *supplied.ok_or_else(unexpected)?.write() = certificate;
        Ok(())
    }

    /// Returns this server's own certificates, and renews them first if they are outdated.
    fn issued(&self) -> Option<Arc<Issued>> {
        let issuer = self.issuer.as_ref()?;
        let mut current = issuer.current.lock();
        let ring = issuer.keys.ring();
        let now = issuer.clock.now();
        let is_outdated = now < current.at || now.since(current.at) >= RENEWAL_AGE;
        if is_outdated || !Arc::ptr_eq(&ring, &current.ring) {
            match Issued::new(&issuer.cluster_ca, ring, &issuer.clock) {
                Ok(renewed) => *current = Arc::new(renewed),
                Err(error) => tracing::error!("cannot renew the TLS certificates: {error}"),
            }
        }
        Some(Arc::clone(&current))
    }

    /// Returns the certificate that `port` presents to peers other than metadata servers.
    fn for_clients(&self, port: Port) -> Option<Arc<CertifiedKey>> {
        if self.members_only {
            return None;
        }
        if let Some(supplied) = &self.supplied {
            return Some(Arc::clone(&supplied.read()));
        }
        let issued = self.issued()?;
        Some(Arc::clone(match port {
            Port::Grpc => &issued.metadata,
            Port::Frames => &issued.block,
        }))
    }

    /// Verifies a client certificate. Each role has its own name and its own CA.
    fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<PeerRole, tls::TlsError> {
        let side = TlsSide::Client;
        if tls::has_name(leaf, MEMBER_NAME)
            && let Some(issued) = self.issued()
        {
            issued.members.verify(leaf, chain, MEMBER_NAME, side)?;
            return Ok(PeerRole::Member);
        }
        if is_s3_server(leaf) {
            self.trust.verify(leaf, chain, S3_NAME, side)?;
            return Ok(PeerRole::S3Endpoint);
        }
        self.trust.verify(leaf, chain, BLOCK_NAME, side)?;
        Ok(PeerRole::BlockNode)
    }
}

impl Issued {
    fn new(
        cluster_ca: &CertificateAuthority,
        ring: Arc<KeyRing>,
        clock: &Arc<dyn WallClock>,
    ) -> Result<Self, ServerError> {
        let at = clock.now();
        let issue = |ca: &CertificateAuthority, name| {
            let key = LeafKey::generate().map_err(certificate_error)?;
            let leaf = ca.issue(name, &key.public_key(), at);
            let chain = vec![leaf.map_err(certificate_error)?];
            certified_key(key.private_key(), chain, ca.certificate()).map_err(certificate_error)
        };
        let member_cas = ring.all().map(CertificateAuthority::member);
        let member_cas = member_cas.map(|ca| ca.certificate().clone()).collect();
        Ok(Self {
            at,
            metadata: issue(cluster_ca, METADATA_NAME)?,
            block: issue(cluster_ca, BLOCK_NAME)?,
            member: issue(&CertificateAuthority::member(&ring.current), MEMBER_NAME)?,
            members: Trust::from_certificates(member_cas).with_clock(Arc::clone(clock)),
            ring,
        })
    }
}

/// Returns whether `leaf` claims the role of an S3 server. With both names, it is a block node's.
fn is_s3_server(leaf: &CertificateDer<'_>) -> bool {
    tls::has_name(leaf, S3_NAME) && !tls::has_name(leaf, BLOCK_NAME)
}

/// Combines a private key with its chain, and appends `ca` for peers that know only its fingerprint.
pub fn certified_key(
    key: PrivateKeyDer<'static>,
    mut chain: Vec<CertificateDer<'static>>,
    ca: &CertificateDer<'static>,
) -> Result<Arc<CertifiedKey>, rustls::Error> {
    if !chain.iter().skip(1).any(|certificate| certificate == ca) {
        chain.push(ca.clone());
    }
    CertifiedKey::from_der(chain, key, &tls::provider()).map(Arc::new)
}

/// Verifies a chain that starts with its leaf certificate.
fn verify(
    trust: &Trust,
    chain: &[CertificateDer<'_>],
    name: &str,
    side: TlsSide,
) -> Result<(), String> {
    let (leaf, chain) = chain.split_first().ok_or("there is no certificate")?;
    let verified = trust.verify(leaf, chain, name, side);
    verified.map_err(|error| error.to_string())
}

fn certificate_error(reason: impl ToString) -> ServerError {
    ServerError::Certificate {
        reason: reason.to_string(),
    }
}

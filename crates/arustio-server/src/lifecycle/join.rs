//! Joins a cluster with a join token, before the server's components start.
//!
//! The server verifies the cluster's CA against the fingerprint in the token, and only then sends
//! the token. A metadata server receives a member ID and the cluster key, and any other server a
//! certificate for each of its roles. Each role writes its record last (`join.json` or the certificate file). Until that
//! exists, a restart repeats the request, and afterward the token is no longer needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::LeafKey;
use arustio_auth::join_token;
use arustio_auth::rotation::StoredKeys;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::cluster::v1::join_request::Role as RequestedRole;
use arustio_proto::cluster::v1::join_response::Credentials as Granted;
use arustio_proto::failure::Failure;
use arustio_service::auth::node_certificate::{CertifiedRole, NodeCertificate};
use arustio_service::auth::tls::ServerTls;
use arustio_service::data_dir::{CLUSTER_KEY_FILE, DataDir};
use arustio_service::error::JoinError;
use arustio_service::error::ServerError;
use arustio_service::net::dial::{endpoint, is_listening};
use arustio_service::tasks::blocking;
use arustio_transport::credentials::Credentials;
use arustio_transport::net;
use arustio_transport::tls::{TlsError, Trust};
use arustio_types::error::root_cause;
use arustio_types::token::{CaFingerprint, METADATA_NAME};
use arustio_types::{Classify as _, ErrorKind, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::config::join::{JoinSettings, REMEMBERED_FILE};
use crate::config::{CheckedServer, Role};

/// The file in the data directory that holds a [`MemberRecord`].
const MEMBER_FILE: &str = "join.json";
/// Delay between attempts while no server can admit this one.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for one request, which may wait for several Raft log entries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the reason for waiting is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(15);

/// What a metadata server learned when it joined. It takes the place of `cluster.member` and
/// `cluster.members`.
#[derive(Debug, Serialize, Deserialize)]
struct MemberRecord {
    member: u64,
    voters: BTreeMap<u64, String>,
}

/// The certificates of a server without the metadata role that has joined with a token.
#[derive(Debug, Default)]
pub(super) struct RoleCertificates {
    pub(super) block: Option<NodeCertificate>,
    pub(super) s3: Option<NodeCertificate>,
}

/// Joins the cluster if the settings request it and this data directory has not joined yet. Waits
/// for as long as no server responds. `address` is this server's advertised address. Cancel safe.
///
/// For a metadata server, completes the member ID and member list in `checked`. For any other
/// server, returns the certificates that it has.
pub(super) async fn join_cluster(
    checked: &mut CheckedServer,
    data: &Arc<DataDir>,
    address: &str,
) -> Result<RoleCertificates, ServerError> {
    let mut certificates = RoleCertificates::default();
    if !checked.settings.has(Role::Metadata) {
        if checked.settings.has(Role::Block) {
            certificates.block = join_as(CertifiedRole::Block, checked, data, address).await?;
        }
        if checked.settings.has(Role::S3) {
            certificates.s3 = join_as(CertifiedRole::S3, checked, data, address).await?;
        }
        return Ok(certificates);
    }
    let mut record: Option<MemberRecord> = data.read_json(MEMBER_FILE)?;
    let settings = &checked.settings.cluster;
    let joins = !settings.init && !settings.join.is_empty();
    if joins && record.is_none() && data.owner()?.is_none() {
        record = Some(join_as_member(checked, data, address).await?);
    }
    let cluster = &mut checked.cluster.members;
    if checked.settings.cluster.uses_tokens() {
        // The cluster assigns the member IDs, so a member list only provides addresses.
        cluster.member = None;
        cluster.listed.clear();
    }
    if let Some(record) = record {
        cluster.joined_with_token = true;
        cluster.member.get_or_insert(NodeId::new(record.member));
        if cluster.listed.is_empty() {
            let voters = record.voters.into_iter();
            cluster.listed = voters
                .map(|(id, address)| (NodeId::new(id), address))
                .collect();
        }
    }
    Ok(certificates)
}

/// Fails if this server is about to create a cluster while one of the configured metadata servers is
/// running. Call it before this server listens, because the list may include its own address.
pub(super) async fn check_no_cluster_exists(
    checked: &CheckedServer,
    data: &DataDir,
) -> Result<(), ServerError> {
    if !checked.settings.cluster.init || data.owner()?.is_some() {
        return Ok(());
    }
    for server in &checked.cluster.join.servers {
        if is_listening(server).await {
            let reason = format!(
                "--init would create a second cluster, because {server} in cluster.join is already \
                 running; to join its cluster, replace --init by a token from: arustio admin \
                 join-token"
            );
            return Err(JoinError::new(ErrorKind::Conflict, reason).into());
        }
    }
    Ok(())
}

/// Fails if a join token is given that belongs to another cluster than this server's, whose CA is
/// `ca`. A token that has expired or can no longer be read is ignored.
pub(super) fn check_same_cluster(
    join: &JoinSettings,
    data: &DataDir,
    ca: CaFingerprint,
) -> Result<(), ServerError> {
    let text = join.read_token().ok().filter(|_| !join.servers.is_empty());
    let token = text.and_then(|text| join_token::parse(&text.0).ok());
    if token.is_none_or(|token| token.ca == ca) {
        return Ok(());
    }
    let reason = format!(
        "the data directory {} already belongs to another cluster than the join token; pass an \
         empty --data-dir to join, or remove the token to keep the directory's cluster",
        data.path().display()
    );
    Err(JoinError::new(ErrorKind::Conflict, reason).into())
}

/// Stores the settings that a later start without flags needs.
pub(super) async fn remember_settings(
    checked: &CheckedServer,
    data: &Arc<DataDir>,
) -> Result<(), ServerError> {
    match checked.remembered.clone() {
        Some(text) => data.write_private(REMEMBERED_FILE, text).await,
        None => Ok(()),
    }
}

async fn join_as_member(
    checked: &CheckedServer,
    data: &Arc<DataDir>,
    address: &str,
) -> Result<MemberRecord, ServerError> {
    let role = RequestedRole::MemberAddress(address.to_owned());
    // Unusable files must fail the start before the cluster has added this server.
    let settings = checked.settings.tls_settings();
    let files = blocking(move || ServerTls::from_files(&settings)).await?;
    let files_ca = files.map(|tls| tls.fingerprint());
    let Granted::Member(granted) = request(&checked.cluster.join, data, role, files_ca).await?
    else {
        return Err(invalid_response());
    };
    let keys = StoredKeys::parse(&granted.key_ring).ok_or_else(invalid_response)?;
    let record = MemberRecord {
        member: granted.member,
        voters: granted.voters,
    };
    remember_settings(checked, data).await?;
    data.write_private(CLUSTER_KEY_FILE, keys.reveal()).await?;
    data.write_json(MEMBER_FILE, &record).await?;
    tracing::info!(member = record.member, "joined the cluster");
    Ok(record)
}

async fn join_as(
    role: CertifiedRole,
    checked: &CheckedServer,
    data: &Arc<DataDir>,
    address: &str,
) -> Result<Option<NodeCertificate>, ServerError> {
    let settings = &checked.settings;
    if settings.server.insecure || settings.tls.cert_file.is_some() {
        return Ok(None);
    }
    let join = &checked.cluster.join;
    if let Some(certificate) = NodeCertificate::load(role, data)? {
        let Some(problem) = certificate.problem(data.instance()?) else {
            return Ok(Some(certificate));
        };
        let reason = format!("this {}'s certificate is unusable: {problem}", role.noun());
        if join.servers.is_empty() || !join.has_token() {
            let reason = format!(
                "{reason}. To get a new one, pass --join and a token from: arustio admin \
                 join-token --role {}",
                role.name()
            );
            return Err(JoinError::new(ErrorKind::Unauthenticated, reason).into());
        }
        tracing::warn!("{reason}; joining again with the token");
    }
    if join.servers.is_empty() {
        return Ok(None);
    }
    let key = LeafKey::generate().map_err(ServerError::start("generate a private key"))?;
    let public_key = key.public_key().into();
    let requested = match role {
        CertifiedRole::Block => RequestedRole::BlockPublicKey(public_key),
        CertifiedRole::S3 => RequestedRole::S3(wire::JoiningS3Server {
            public_key,
            address: address.to_owned(),
        }),
    };
    let Granted::Block(granted) = request(join, data, requested, None).await? else {
        return Err(invalid_response());
    };
    let certificate = NodeCertificate::new(role, &key, &granted);
    remember_settings(checked, data).await?;
    certificate.store(data).await?;
    tracing::info!(role = role.name(), "joined the cluster");
    Ok(Some(certificate))
}

/// Sends the `Join` request to the listed servers, one after another, until one of them admits or
/// rejects this server. `files_ca` is the CA in `tls.ca_file`, if that is set.
async fn request(
    join: &JoinSettings,
    data: &DataDir,
    role: RequestedRole,
    files_ca: Option<CaFingerprint>,
) -> Result<Granted, ServerError> {
    let token = join_token::parse(&join.read_token()?.0);
    let token = token.map_err(|error| JoinError::new(error.kind(), error.to_string()))?;
    if let Some(files_ca) = files_ca.filter(|ca| *ca != token.ca) {
        let reason = format!(
            "tls.ca_file has the CA {files_ca}, but the join token is from a cluster with the CA \
             {}; use that cluster's CA file, or remove the tls.* settings if the cluster issues \
             its own certificates",
            token.ca
        );
        return Err(JoinError::new(ErrorKind::Conflict, reason).into());
    }
    let trust = Trust::from_fingerprint(token.ca);
    let credentials = Credentials::from_trust(METADATA_NAME, move || trust.clone());
    let request = wire::JoinRequest {
        token: token.reveal(),
        instance: Some(data.instance()?.into()),
        role: Some(role),
        has_certificate_files: files_ca.is_some(),
    };
    let mut listed = join.servers.iter().cloned().cycle();
    let mut leader_hint = None;
    let mut last_logged: Option<Instant> = None;
    loop {
        let was_hinted = leader_hint.is_some();
        let server = leader_hint
            .take()
            .or_else(|| listed.next())
            .unwrap_or_default();
        let failure = match send(&server, &credentials, request.clone()).await {
            Ok(response) => return response.credentials.ok_or_else(invalid_response),
            Err(failure) => failure,
        };
        if !matches!(failure.kind, ErrorKind::Unavailable | ErrorKind::Timeout) {
            return Err(JoinError::new(failure.kind, format!("{server}: {failure}")).into());
        }
        if failure.leader.is_some() && !was_hinted {
            leader_hint = failure.leader;
            continue;
        }
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            // The advice in these errors is for a client, and this loop already follows it.
            let reason = if failure.not_leader || failure.undecided {
                "no leader has confirmed the request; check that a majority of the voters is running"
            } else {
                &failure.message
            };
            let waiting = format!("waiting to join the cluster: {server}: {reason}");
            // The first failure is normal if all servers are started together.
            if last_logged.is_none() {
                tracing::info!("{waiting}");
            } else {
                tracing::warn!("{waiting}");
            }
            last_logged = Some(Instant::now());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn send(
    server: &str,
    credentials: &Credentials,
    request: wire::JoinRequest,
) -> Result<wire::JoinResponse, Failure> {
    let connected = net::connect_channel_with(&endpoint(server)?, credentials).await;
    let channel = connected.map_err(|error| match TlsError::find(&error) {
        Some(cause) => {
            let message = format!("the join token was not sent, because {cause}");
            Failure::new(cause.kind(), message)
        }
        None => Failure::new(ErrorKind::Unavailable, root_cause(&error).to_string()),
    })?;
    let mut client = ClusterServiceClient::new(channel);
    let response = timeout(REQUEST_TIMEOUT, client.join(request)).await;
    let timed_out = |_| Failure::new(ErrorKind::Timeout, "the join request timed out");
    Ok(response.map_err(timed_out)??.into_inner())
}

fn invalid_response() -> ServerError {
    let reason = "the response to the join request is invalid; install the same release on all \
                  servers";
    JoinError::new(ErrorKind::Unsupported, reason).into()
}

//! Prints join tokens: the one of `--init`, and that of `arustio-server join-token`.

use std::io::{IsTerminal as _, stdout};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::join_token::{self, JoinClaims, JoinRole};
use arustio_service::auth::keys::Keys;
use arustio_service::auth::tls::ServerTls;
use arustio_service::data_dir::{effective_key_file, read_keys};
use arustio_service::error::{ServerError, invalid_setting};
use arustio_service::random::random;
use arustio_types::text::shell_quoted;
use arustio_types::{SystemClock, WallClock as _};

use crate::config::{Role, ServerConfig};
use crate::lifecycle::server::Server;

/// The lifetime of the token that `--init` prints.
const INIT_TOKEN_LIFETIME: Duration = Duration::from_secs(3_600);

/// Returns the instructions for adding machines to the cluster that `server` has created.
///
/// They contain a token only on a terminal, because other output is usually logged, and only while
/// `server` is the only member.
pub(super) async fn instructions(server: &Server) -> String {
    let is_only_member = server
        .metadata()
        .is_some_and(|store| store.membership().members.len() == 1);
    let mut token = None;
    if let Some(metadata) = server
        .metadata
        .as_ref()
        .filter(|_| is_only_member && stdout().is_terminal())
    {
        match metadata.create_join_token(INIT_TOKEN_LIFETIME).await {
            Ok(created) => token = Some(created),
            Err(error) => tracing::warn!("cannot create a join token: {error}"),
        }
    }
    let address = shell_quoted(&server.advertised);
    let introduction = match token {
        Some(_) => "To add a machine within the next hour, run".to_owned(),
        None => format!(
            "To add a machine, create a TOKEN with `arustio --server {address} admin join-token \
             --role metadata,block,s3`, and run"
        ),
    };
    let token = token.as_deref().unwrap_or("TOKEN");
    format!(
        "{introduction} this on it, with its own name or address as HOST:\n  \
         ARUSTIO_JOIN_TOKEN={token} arustio-server --join {address} --advertise HOST\nAppend --role block \
         for a node that only caches data.\n"
    )
}

/// Returns a token for servers with `roles`. It is signed with `key_file` if that is given, and
/// otherwise with the key that a server with `settings` uses.
pub(super) fn offline(
    settings: &ServerConfig,
    key_file: Option<&Path>,
    roles: &[Role],
    lifetime: Duration,
) -> Result<String, ServerError> {
    if lifetime.is_zero() {
        return Err(invalid_setting(
            "--expires",
            "must be greater than 0s; for no expiry, pass never",
        ));
    }
    let roles = roles.iter().map(|role| match role {
        Role::Block => Ok(JoinRole::Block),
        Role::S3 => Ok(JoinRole::S3),
        Role::Metadata => Err(invalid_setting(
            "--role",
            "create a token for metadata servers with: arustio admin join-token --role metadata",
        )),
    });
    let roles = roles.collect::<Result<Vec<_>, _>>()?;
    let path = match (key_file, &settings.server.data_dir) {
        (Some(path), _) => path.to_owned(),
        (None, Some(data)) => effective_key_file(data, settings.cluster.key_file.as_deref())?,
        (None, None) => return Err(invalid_setting("cluster.key_file", "pass --key-file FILE")),
    };
    let ring = read_keys(&path)?.ring();
    let keys = Arc::new(Keys::new(ring.clone()));
    let tls =
        ServerTls::for_metadata_server(keys, &settings.tls_settings(), Arc::new(SystemClock))?;
    let reason = "with certificates from files, a server needs its own tls.* files, not a token";
    if tls.authority().is_none() {
        return Err(invalid_setting("tls.cert_file", reason));
    }
    let claims = JoinClaims {
        id: u64::from_be_bytes(random()?),
        roles,
        expires: SystemClock.now().plus(lifetime),
        is_offline: true,
    };
    Ok(join_token::issue(&ring, tls.fingerprint(), &claims).reveal())
}

//! Prints join tokens: the one of `--init`, and that of `arustio-server join-token`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::join_token::{self, JoinRole};
use arustio_service::auth::keys::Keys;
use arustio_service::auth::tls::ServerTls;
use arustio_service::data_dir::{effective_key_file, read_keys};
use arustio_service::error::ServerError;
use arustio_types::{SystemClock, WallClock as _};

use crate::config::{Role, ServerConfig};
use crate::lifecycle::server::Server;

/// The lifetime of the token that `--init` prints.
const INIT_TOKEN_LIFETIME: Duration = Duration::from_secs(3_600);

/// Returns the instructions for adding machines to the cluster that `server` has created.
///
/// They contain a token only while `server` is the only member. A unit file repeats `--init` at every
/// start, which must not keep writing valid tokens to the system log.
pub(super) fn instructions(server: &Server) -> String {
    let is_only_member = server
        .metadata()
        .is_some_and(|store| store.membership().members.len() == 1);
    let roles = [JoinRole::Metadata, JoinRole::Block, JoinRole::S3];
    let tls = server.tls().filter(|_| is_only_member);
    let Some(token) = tls.and_then(|tls| issue(tls, &roles, INIT_TOKEN_LIFETIME)) else {
        return "To add a machine, create a token with: arustio admin join-token --role ROLE\n"
            .to_owned();
    };
    format!(
        "To add a machine within the next hour, run this on it, with its own name or address as \
         HOST:\n  arustio-server --join {} --token {token} --advertise HOST\nAppend --role block \
         for a node that only caches data.\n",
        server.advertised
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
    let invalid = |setting: &str, reason: &str| ServerError::Setting {
        setting: setting.to_owned(),
        reason: reason.to_owned(),
    };
    if lifetime.is_zero() {
        return Err(invalid(
            "--expires",
            "must be greater than 0s; for no expiry, pass never",
        ));
    }
    let roles = roles.iter().map(|role| match role {
        Role::Block => Ok(JoinRole::Block),
        Role::S3 => Ok(JoinRole::S3),
        Role::Metadata => Err(invalid(
            "--role",
            "create a token for metadata servers with: arustio admin join-token --role metadata",
        )),
    });
    let roles = roles.collect::<Result<Vec<_>, _>>()?;
    let path = match (key_file, &settings.server.data_dir) {
        (Some(path), _) => path.to_owned(),
        (None, Some(data)) => effective_key_file(data, settings.cluster.key_file.as_deref())?,
        (None, None) => return Err(invalid("cluster.key_file", "pass --key-file FILE")),
    };
    let keys = Arc::new(Keys::new(read_keys(&path)?.ring()));
    let tls =
        ServerTls::for_metadata_server(keys, &settings.tls_settings(), Arc::new(SystemClock))?;
    let token = tls.authority().and_then(|_| issue(&tls, &roles, lifetime));
    let reason = "with certificates from files, a server needs its own tls.* files, not a token";
    token.ok_or_else(|| invalid("tls.cert_file", reason))
}

fn issue(tls: &ServerTls, roles: &[JoinRole], lifetime: Duration) -> Option<String> {
    let expires = SystemClock.now().plus(lifetime);
    Some(join_token::issue(&tls.keys()?.ring(), tls.fingerprint(), roles, expires).reveal())
}

//! `arustio login`, `logout` and `whoami`.

use std::io::{self, BufRead as _, IsTerminal as _};
use std::path::Path;

use arustio_client::{CallerIdentity, ClientConfig, FsError};
use arustio_tree::local::local_error;
use arustio_types::ErrorKind;
use arustio_types::access::Authority;
use arustio_types::user_file;
use rustix::termios::{self, LocalModes, OptionalActions, Termios};
use serde_json::{Value, json};

use super::admin::users::{grant_json, grant_table};
use crate::args::Global;
use crate::config;
use crate::connect::Connection;
use crate::output::{Output, local_time, printable, rfc3339};
use crate::saved_login;

/// The maximum number of bytes that are read for a token. No valid token is that long.
const MAX_TOKEN_LINE_BYTES: u64 = 64 << 10;

/// Runs `arustio login`, which reads a token, verifies it with the cluster, and stores it.
pub(crate) async fn login(global: &Global) -> Result<u8, FsError> {
    let mut config = config::load_for_login(global)?;
    let token = read_token(global).await.map_err(|error| {
        let source = global.token_file.as_deref();
        let source = source.unwrap_or(Path::new("standard input"));
        local_error("read the token from", source, &error)
    })?;
    let token = match config.token.take() {
        _ if !token.is_empty() => token,
        Some(configured) => configured.reveal().trim().to_owned(),
        None => {
            let message = "no token was entered. An administrator creates one with: arustio admin \
                           user add NAME";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
    };
    let addresses = config.addresses.clone();
    let fetch = async |config| fetch_identity(global, config).await;
    let identity = verified_identity(config.token(token.as_str()), fetch).await?;
    let server = addresses.join(",");
    let path = saved_login::store(addresses, &identity, &token)?;
    let mut out = Output::new(global.json);
    if out.is_json() {
        out.object(&identity_json(&identity, &server))?;
    } else {
        let user = &identity.user;
        let path = path.display();
        let message = format!("logged in to {server} as {user}; the login is stored in {path}");
        out.line(&printable(&message))?;
    }
    out.flush().map(|()| 0)
}

/// Returns the identity of the token in `config`, from a server that has proven to belong to the CA
/// that the identity names.
///
/// The CA and the user determine which token file is replaced. A server that could claim the CA of
/// another cluster could therefore change the token of a running FUSE mount.
async fn verified_identity(
    config: ClientConfig,
    fetch: impl AsyncFn(ClientConfig) -> Result<CallerIdentity, FsError>,
) -> Result<CallerIdentity, FsError> {
    let claimed = fetch(config.clone()).await?;
    if claimed.authority == Authority::System {
        let message = "this is a server's local token, which changes at every restart; create a \
                       token with: arustio admin user add NAME --admin";
        return Err(FsError::new(ErrorKind::InvalidArgument, message));
    }
    // The setting also accepts a path, which must not come from the server.
    if claimed.ca.starts_with("sha256:") {
        let identity = fetch(config.ca(&claimed.ca)).await?;
        if identity.ca == claimed.ca {
            return Ok(identity);
        }
    }
    let message = "the server reports a CA that it does not use; check the address and the token";
    Err(FsError::new(ErrorKind::Unauthenticated, message))
}

/// Runs `arustio logout`, which deletes the stored token.
pub(crate) fn logout(global: &Global) -> Result<u8, FsError> {
    let removed = saved_login::delete()?;
    let mut out = Output::new(global.json);
    if out.is_json() {
        out.object(&json!({"removed": removed}))?;
    } else if removed {
        out.line("deleted the stored token; it stays valid until an administrator rotates it")?;
    } else {
        out.line("no token is stored")?;
    }
    out.flush().map(|()| 0)
}

/// Runs `arustio whoami`, which prints the caller's identity and grants.
pub(crate) async fn whoami(global: &Global) -> Result<u8, FsError> {
    let config = config::load(global)?;
    let server = config.addresses.join(",");
    let identity = fetch_identity(global, config).await?;
    let mut out = Output::new(global.json);
    if out.is_json() {
        out.object(&identity_json(&identity, &server))?;
    } else {
        for line in identity_lines(&identity, &server) {
            out.line(&printable(&line))?;
        }
    }
    out.flush().map(|()| 0)
}

async fn fetch_identity(global: &Global, config: ClientConfig) -> Result<CallerIdentity, FsError> {
    let connection = Box::pin(Connection::open(global, config)).await?;
    let identity = connection.fs().whoami().await;
    connection.close().await?;
    identity
}

/// Returns the user's name and the way it was authenticated, as in the audit log.
fn user_and_method(identity: &CallerIdentity) -> (&str, &'static str) {
    match identity.authority {
        Authority::System => ("system", "system"),
        Authority::User => (&identity.user, "token"),
        Authority::Oidc => (&identity.user, "oidc"),
        Authority::S3Key => (&identity.user, "s3_key"),
        Authority::BlockNode => ("block-node", "certificate"),
        Authority::S3Endpoint => ("s3-server", "certificate"),
    }
}

fn identity_json(identity: &CallerIdentity, server: &str) -> Value {
    let (user, auth) = user_and_method(identity);
    json!({
        "user": user,
        "auth": auth,
        "admin": identity.admin,
        "groups": identity.groups,
        "expires": identity.expires.map(rfc3339),
        "grants": identity.grants.iter().map(grant_json).collect::<Vec<_>>(),
        "server": server,
        "ca": identity.ca,
    })
}

fn identity_lines(identity: &CallerIdentity, server: &str) -> Vec<String> {
    let note = match identity.authority {
        Authority::System => " (the server's local token, or a server with --insecure)",
        Authority::User
        | Authority::Oidc
        | Authority::S3Key
        | Authority::BlockNode
        | Authority::S3Endpoint => "",
    };
    let mut lines = vec![format!("user:    {}{note}", user_and_method(identity).0)];
    if !identity.groups.is_empty() {
        lines.push(format!("groups:  {}", identity.groups.join(", ")));
    }
    if let Some(expires) = identity.expires {
        lines.push(format!("expires: {}", local_time(expires)));
    }
    lines.push(format!("server:  {server}"));
    lines.push(format!("ca:      {}", identity.ca));
    if identity.admin {
        lines.push("access:  administrator, with full access to every mount".to_owned());
    } else if identity.grants.is_empty() {
        lines.push("access:  no grants".to_owned());
    } else {
        lines.push(String::new());
        lines.extend(grant_table(&identity.grants));
    }
    lines
}

/// Reads one line from stdin. On a terminal, prompts for it and hides the input.
async fn read_token(global: &Global) -> io::Result<String> {
    if let Some(path) = &global.token_file {
        let text =
            user_file::read(path).map_err(|error| io::Error::new(error.cause.kind(), error))?;
        return first_line(text.trim().as_bytes());
    }
    if !io::stdin().is_terminal() {
        let text = tokio::task::spawn_blocking(|| user_file::decode(io::stdin())).await??;
        return first_line(text.trim().as_bytes());
    }
    let _hidden = HiddenInput::prompt()?;
    tokio::task::spawn_blocking(|| first_line(io::stdin())).await?
}

fn first_line(input: impl io::Read) -> io::Result<String> {
    let mut line = String::new();
    io::BufReader::new(input.take(MAX_TOKEN_LINE_BYTES)).read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Turns off the terminal's echo until it is dropped.
struct HiddenInput(Termios);

impl HiddenInput {
    fn prompt() -> io::Result<Self> {
        let original = termios::tcgetattr(io::stdin())?;
        let mut hidden = original.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &hidden)?;
        eprint!("Token: ");
        Ok(Self(original))
    }
}

impl Drop for HiddenInput {
    fn drop(&mut self) {
        // This fails only if the terminal is closed.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
        eprintln!();
    }
}

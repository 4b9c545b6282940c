//! `arustio s3 credentials`, `keys` and `revoke`.
//!
//! The output of `credentials` is evaluated by a shell, so it has nothing else on stdout, and every
//! value is quoted unless it is certainly harmless.

use std::path::PathBuf;

use arustio_client::{Client, FsError, S3KeyControl as _, S3KeyInfo, S3KeyOptions, S3KeyOwners};
use arustio_client_core::user_settings::SavedLogin;
use arustio_tree::local::local_error;
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::admin::columns;
use crate::args::{Global, S3Command, S3CredentialsArgs};
use crate::output::{Output, local_time, printable, rfc3339};
use crate::saved_login::replace_file;

/// The region for which clients sign their requests.
const REGION: &str = "us-east-1";
/// The files in which Debian, Red Hat, SUSE and Alpine store the system's CAs.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Runs an `arustio s3` subcommand and returns its exit code.
pub(crate) async fn run(client: &Client, global: &Global, verb: S3Command) -> Result<u8, FsError> {
    let mut out = Output::new(global.json);
    let result = match verb {
        S3Command::Credentials(args) => credentials(client, &mut out, global, args).await,
        S3Command::Keys { user, all } => {
            let owners = match user {
                Some(name) => S3KeyOwners::User(name),
                None if all => S3KeyOwners::All,
                None => S3KeyOwners::Caller,
            };
            print_keys(&mut out, &client.list_s3_keys(owners).await?)
        }
        S3Command::Revoke { id, user } => revoke(client, &mut out, id, user).await,
    };
    // Flush first, so that partial results are printed before the error.
    let flushed = out.flush();
    result.and(flushed).map(|()| 0)
}

async fn credentials(
    client: &Client,
    out: &mut Output,
    global: &Global,
    args: S3CredentialsArgs,
) -> Result<(), FsError> {
    // The key comes last, so that a failure does not leave a key whose secret was never printed.
    let described = client.s3_endpoint().await?;
    let endpoint = args.endpoint.unwrap_or(described.url);
    let is_https = endpoint.starts_with("https://");
    let bundle = is_https.then(|| write_ca_bundle(&described.ca_pem));
    let bundle = bundle.transpose()?.map(|path| path.display().to_string());
    let mut options = S3KeyOptions::new().always_new(args.new);
    (options.user, options.lifetime) = (args.user, args.expires);
    let key = client.create_s3_key(options).await?;
    if out.is_json() {
        let mut object = key_json(&key.info);
        object["endpoint"] = json!(endpoint);
        object["secret_access_key"] = json!(key.secret.reveal());
        object["region"] = json!(REGION);
        object["ca_bundle"] = json!(bundle);
        return out.object(&object);
    }
    let variables = [
        ("AWS_ACCESS_KEY_ID", key.info.id.as_str()),
        ("AWS_SECRET_ACCESS_KEY", key.secret.reveal()),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_REGION", REGION),
        ("AWS_DEFAULT_REGION", REGION),
    ];
    let bundle = bundle.as_deref().map(|path| ("AWS_CA_BUNDLE", path));
    // The semicolon ends the command even if an unquoted `$(...)` joins the lines.
    out.line("unset AWS_SESSION_TOKEN;")?;
    for (name, value) in variables.into_iter().chain(bundle) {
        out.line(&format!("export {name}={}", shell_quoted(value)))?;
    }
    if let Some(expires) = key.info.expires.filter(|_| !global.quiet) {
        eprintln!("the S3 key expires at {}", local_time(expires));
    }
    Ok(())
}

/// Writes the cluster's CA to a file, and returns its absolute path. `AWS_CA_BUNDLE` replaces the
/// system's CAs, so the file includes them for an endpoint with a certificate from a public CA.
fn write_ca_bundle(ca_pem: &str) -> Result<PathBuf, FsError> {
    let login = SavedLogin::path().ok_or_else(|| {
        let message = "cannot store the CA bundle, because neither XDG_CONFIG_HOME nor HOME is set";
        FsError::new(ErrorKind::InvalidArgument, message)
    })?;
    let digest = Sha256::digest(ca_pem);
    let name = String::from_iter(digest[..8].iter().map(|byte| format!("{byte:02x}")));
    let path = login.with_file_name(format!("s3-ca-{name}.pem"));
    let mut bundles = SYSTEM_CA_BUNDLES.iter();
    let system = bundles.find_map(|path| std::fs::read_to_string(path).ok());
    let text = format!("{ca_pem}{}", system.unwrap_or_default());
    // An existing file may be in a directory that is read-only by now.
    let written = match std::fs::read_to_string(&path) {
        Ok(existing) if existing == text => Ok(()),
        _ => replace_file(&path, &text),
    };
    let absolute = written.and_then(|()| std::path::absolute(&path));
    absolute.map_err(|error| local_error("write", &path, &error))
}

async fn revoke(
    client: &Client,
    out: &mut Output,
    id: Option<String>,
    user: Option<String>,
) -> Result<(), FsError> {
    let mut ids = Vec::from_iter(id);
    if let Some(user) = user {
        let keys = client.list_s3_keys(S3KeyOwners::User(user.clone())).await?;
        if keys.is_empty() {
            let message = format!("{user} has no S3 keys; see: arustio s3 keys --all");
            return Err(FsError::new(ErrorKind::NotFound, message));
        }
        ids.extend(keys.into_iter().map(|key| key.id));
    }
    for id in ids {
        client.revoke_s3_key(&id).await?;
        let text = printable(&format!("revoked the S3 key {id}"));
        out.result(&json!({"access_key_id": id, "revoked": true}), &text)?;
    }
    Ok(())
}

fn print_keys(out: &mut Output, keys: &[S3KeyInfo]) -> Result<(), FsError> {
    if out.is_json() {
        return keys.iter().try_for_each(|key| out.object(&key_json(key)));
    }
    if keys.is_empty() {
        return out.line("no S3 keys; create one with: arustio s3 credentials");
    }
    let header = ["ACCESS KEY ID", "USER", "CREATED", "EXPIRES", "DEFAULT"];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(keys.iter().map(|key| {
        let expires = match key.expires {
            Some(at) if at <= SystemClock.now() => "expired".to_owned(),
            Some(at) => local_time(at),
            None => "never".to_owned(),
        };
        let is_default = if key.is_default { "yes" } else { "no" };
        let id = printable(&key.id);
        let user = printable(&key.user);
        [
            id,
            user,
            local_time(key.created),
            expires,
            is_default.to_owned(),
        ]
    }));
    out.lines(columns(&rows))
}

fn key_json(key: &S3KeyInfo) -> Value {
    json!({
        "access_key_id": key.id,
        "user": key.user,
        "created": rfc3339(key.created),
        "expires": key.expires.map(rfc3339),
        "default": key.is_default,
    })
}

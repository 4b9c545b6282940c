//! Prepares the cluster key and the configuration file of a metadata server.
//!
//! A key on the server's volume is never replaced. A server without one copies it from the Secret.
//! Only member 1 generates a key, and only if neither its volume nor the Secret has one.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::{Value, json};

use super::release::{
    Release, ReleaseArgs, ReleaseObject, ReleaseObjects, secret_patch, secret_text,
};

/// The directory with the pod's credentials for the API server.
const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Delay between checks for a key that another member publishes.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks after which the container fails, so that the pod's status shows why.
const MAX_ATTEMPTS: u32 = 600;

/// The flags of `arustio-csi chart init`.
#[derive(Debug, clap::Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    release: ReleaseArgs,
    /// The metadata servers as ID=HOST:PORT, in the order of their pods
    #[arg(long, value_delimiter = ',')]
    members: Vec<String>,
    /// Position of this server in --members, from 0
    #[arg(long)]
    ordinal: usize,
    /// URL of the keys that sign service account tokens [default: the API server's]
    #[arg(long)]
    jwks_url: Option<String>,
    /// Path of the configuration file to write
    #[arg(long)]
    output: PathBuf,
}

pub(super) async fn run(args: &InitArgs) -> Result<()> {
    let member = member_id(&args.members, args.ordinal)?;
    let token_file = format!("{ACCOUNT_DIR}/token");
    let token = fs::read_to_string(&token_file);
    let token = token.with_context(|| format!("cannot read {token_file}"))?;
    let issuer = issuer(&token).with_context(|| format!("{token_file} names no issuer"))?;
    fs::write(&args.output, configuration(args, member, &issuer))
        .with_context(|| format!("cannot write {}", args.output.display()))?;

    let release = Release::new(&args.release)?;
    let mut attempts = 0;
    while let Err(error) = ensure_key(&release, &args.release.key_file, member).await {
        attempts += 1;
        if attempts == MAX_ATTEMPTS {
            return Err(error);
        }
        if attempts.is_power_of_two() {
            tracing::info!("waiting for the cluster key: {error:#}");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Makes sure that `path` has the cluster key, and that only its owner can read it.
async fn ensure_key(objects: &impl ReleaseObjects, path: &Path, member: u64) -> Result<()> {
    let failed = || format!("cannot write {}; check the volume's owner", path.display());
    // kubelet can make a volume's files readable by `fsGroup`, and the server rejects such a key.
    match fs::set_permissions(path, Permissions::from_mode(0o600)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => return result.with_context(failed),
    }
    let secret = objects.get(ReleaseObject::ClusterKey).await?;
    let key = match secret_text(&secret, "key") {
        Some(key) => key,
        None if member == 1 => {
            let mut bytes = [0; 32];
            let filled = SystemRandom::new().fill(&mut bytes);
            filled.map_err(|_| anyhow!("the system provides no random bytes for a key"))?;
            let key = hex::encode(bytes) + "\n";
            let patch = secret_patch(&secret, &[("key", &key)]);
            objects.patch(ReleaseObject::ClusterKey, patch).await?;
            tracing::info!("generated the key of a new cluster");
            key
        }
        None => bail!(
            "no metadata server has published it; check the other servers' pods, or remove \
             metadata.memberIds from the values if this is a new cluster"
        ),
    };
    write_key(path, &key).with_context(failed)
}

/// Writes `key` to `path` atomically. It is durable on return.
fn write_key(path: &Path, key: &str) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let staged = path.with_extension("new");
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&staged)?;
    file.write_all(key.as_bytes())?;
    file.sync_all()?;
    fs::rename(&staged, path)?;
    File::open(dir)?.sync_all()
}

fn member_id(members: &[String], ordinal: usize) -> Result<u64> {
    let id = members.get(ordinal).and_then(|it| it.split_once('='));
    id.and_then(|(id, _)| id.parse().ok()).with_context(|| {
        format!(
            "the pod with the ordinal {ordinal} has no member ID; set metadata.replicas with Helm \
             instead of scaling the StatefulSet"
        )
    })
}

/// Returns the `iss` claim of a JWT, which differs between distributions of Kubernetes.
fn issuer(token: &str) -> Option<String> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    claims["iss"].as_str().map(str::to_owned)
}

/// Returns the server's settings in TOML, which accepts the strings and lists of JSON.
fn configuration(args: &InitArgs, member: u64, issuer: &str) -> String {
    let keys = match &args.jwks_url {
        // The pod's token is for the API server, and must not be sent anywhere else.
        Some(url) => format!("jwks_url = {}", json!(url)),
        None => format!(
            "jwks_url = \"https://kubernetes.default.svc/openid/v1/jwks\"\n\
             ca_file = \"{ACCOUNT_DIR}/ca.crt\"\n\
             token_file = \"{ACCOUNT_DIR}/token\""
        ),
    };
    format!(
        "[cluster]\nmember = {member}\nmembers = {}\n\n[[oidc.issuers]]\nissuer = {}\n{keys}\n",
        json!(args.members),
        json!(issuer)
    )
}

#[cfg(test)]
mod tests {
    use super::super::release::fake::FakeObjects;
    use super::*;

    #[tokio::test]
    async fn only_the_first_member_generates_a_key_and_the_others_copy_it() {
        let dir = tempfile::tempdir().unwrap();
        let objects = FakeObjects::default();
        let [first, second, replaced] = ["1", "2", "3"].map(|it| dir.path().join(it).join("key"));
        let error = ensure_key(&objects, &second, 2).await.unwrap_err();
        assert!(error.to_string().contains("metadata.memberIds"), "{error}");
        assert!(!second.exists());
        ensure_key(&objects, &first, 1).await.unwrap();
        ensure_key(&objects, &second, 2).await.unwrap();
        ensure_key(&objects, &replaced, 1).await.unwrap();
        let key = fs::read_to_string(first).unwrap();
        assert_eq!(hex::decode(key.trim()).unwrap().len(), 32);
        assert_eq!(fs::read_to_string(second).unwrap(), key);
        assert_eq!(fs::read_to_string(replaced).unwrap(), key);
    }

    #[tokio::test]
    async fn a_key_on_the_volume_is_never_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let objects = FakeObjects::default();
        let path = dir.path().join("key");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o660)).unwrap();
        ensure_key(&objects, &path, 1).await.unwrap();
        let secret = objects.get(ReleaseObject::ClusterKey).await.unwrap();
        assert_eq!(secret_text(&secret, "key"), None);
        let other = secret_patch(&secret, &[("key", "other")]);
        let patched = objects.patch(ReleaseObject::ClusterKey, other).await;
        patched.unwrap();
        ensure_key(&objects, &path, 1).await.unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "old");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn the_member_id_and_the_issuer_come_from_the_pod() {
        let members = ["1=a:7411", "6=b:7411"].map(str::to_owned);
        assert_eq!(member_id(&members, 1).unwrap(), 6);
        member_id(&members, 2).unwrap_err();
        let claims = URL_SAFE_NO_PAD.encode(r#"{"iss": "https://oidc.example/id"}"#);
        let found = issuer(&format!("header.{claims}.signature"));
        assert_eq!(found.as_deref(), Some("https://oidc.example/id"));
        assert_eq!(issuer("not a token"), None);
    }
}

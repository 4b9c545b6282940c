//! Publishes what other pods need from a metadata server, and restores it if it is lost.
//!
//! The agent runs next to each server and uses its local token. It publishes nothing while its
//! server has no leader, so a server with a wrong key cannot replace the right one. It writes the
//! CA's fingerprint last, because the chart's clients start when that appears.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_admin::{Admin, JoinRoles, NewUser};
use arustio_client::{Builder, ClientConfig, S3KeyControl as _};
use arustio_types::token::BearerToken;
use arustio_types::user_file;
use arustio_types::{SystemClock, Timestamp, WallClock as _};
use serde_json::json;

use super::release::{
    Release, ReleaseArgs, ReleaseObject, ReleaseObjects, secret_patch, secret_text,
};

/// The longest time for which a join token is outdated after a revocation or a key rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Delay after a failure. It is short, because block nodes wait for the first success.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a join token is valid. It is replaced after half of that time.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(2 * 24 * 3_600);

/// The flags of `arustio-csi chart agent`.
#[derive(Debug, clap::Args)]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    release: ReleaseArgs,
    /// OIDC user to create as an administrator, unless that user exists
    #[arg(long)]
    admin: String,
    /// Also publish a join token for S3 servers
    #[arg(long)]
    s3: bool,
}

/// The requests for join tokens and the CA that the agent sends to its server.
trait TokenIssuer {
    /// Creates a join token, and returns its ID and its text.
    async fn issue(&self, roles: JoinRoles) -> Result<(u64, String)>;

    async fn revoke(&self, id: u64) -> Result<()>;

    /// Returns when `token` expires, or `None` if the cluster no longer accepts it.
    async fn expiry(&self, token: &str) -> Result<Option<Timestamp>>;

    /// Returns the CA's certificate in PEM.
    async fn ca_certificate(&self) -> Result<String>;
}

impl TokenIssuer for Admin {
    async fn issue(&self, roles: JoinRoles) -> Result<(u64, String)> {
        let issued = self.create_join_token(roles, JOIN_TOKEN_LIFETIME).await?;
        Ok((issued.id, issued.token))
    }

    async fn revoke(&self, id: u64) -> Result<()> {
        self.revoke_join_token(id).await?;
        Ok(())
    }

    async fn expiry(&self, token: &str) -> Result<Option<Timestamp>> {
        let listed = self.join_tokens().await?;
        let found = listed.iter().find(|it| it.matches(token));
        Ok(found.and_then(|it| it.expires))
    }

    async fn ca_certificate(&self) -> Result<String> {
        let client = Builder::new().config(local_config()).connect().await?;
        let endpoint = client.s3_endpoint().await;
        client.close().await?;
        Ok(endpoint?.ca_pem)
    }
}

pub(super) async fn run(args: &AgentArgs) -> Result<()> {
    let release = Release::new(&args.release)?;
    let mut last_error = String::new();
    loop {
        let Err(error) = Box::pin(reconcile(args, &release)).await else {
            last_error.clear();
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        };
        let error = format!("{error:#}");
        if error != last_error {
            tracing::warn!("cannot publish the join tokens yet, retrying: {error}");
            last_error = error;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn reconcile(args: &AgentArgs, objects: &impl ReleaseObjects) -> Result<()> {
    let admin = Admin::new(&local_config())?;
    let has_leader = admin.group().await?.leader.is_some();
    ensure!(has_leader, "the cluster has no leader");
    if !admin.users().await?.iter().any(|it| it.name == args.admin) {
        admin
            .add_user(&NewUser::new(&args.admin).admin(true))
            .await?;
    }
    let key = user_file::read(&args.release.key_file)?;
    publish(objects, &admin, &key, args.s3, SystemClock.now()).await
}

/// Returns the settings for the server in this pod, which has the default address.
fn local_config() -> ClientConfig {
    ClientConfig::new().request_timeout(RETRY_INTERVAL * 3)
}

/// Updates the objects that are empty or outdated.
async fn publish(
    objects: &impl ReleaseObjects,
    issuer: &impl TokenIssuer,
    key: &str,
    has_s3: bool,
    now: Timestamp,
) -> Result<()> {
    let secret = objects.get(ReleaseObject::ClusterKey).await?;
    if secret_text(&secret, "key").as_deref() != Some(key) {
        let patch = secret_patch(&secret, &[("key", key)]);
        objects.patch(ReleaseObject::ClusterKey, patch).await?;
        tracing::info!("published the cluster key");
    }

    let object = ReleaseObject::BlockJoinToken;
    let token = publish_token(objects, object, issuer, JoinRoles::Block, now).await?;
    if has_s3 {
        let object = ReleaseObject::S3JoinToken;
        publish_token(objects, object, issuer, JoinRoles::S3, now).await?;
    }

    let token: BearerToken = token.parse().context("the join token is invalid")?;
    let ca = token.ca.to_string();
    let client = objects.get(ReleaseObject::Client).await?;
    if client["data"]["ARUSTIO_CA"] != ca || client["data"]["ca.crt"].is_null() {
        let certificate = issuer.ca_certificate().await?;
        let patch = json!({"data": {"ARUSTIO_CA": ca, "ca.crt": certificate}});
        objects.patch(ReleaseObject::Client, patch).await?;
        tracing::info!("published the CA, {ca}");
    }
    Ok(())
}

/// Returns the join token in the Secret `object`, after replacing it if it is unusable or old.
async fn publish_token(
    objects: &impl ReleaseObjects,
    object: ReleaseObject,
    issuer: &impl TokenIssuer,
    roles: JoinRoles,
    now: Timestamp,
) -> Result<String> {
    let secret = objects.get(object).await?;
    if let Some(token) = secret_text(&secret, "token")
        && let Some(expires) = issuer.expiry(&token).await?
        && expires.since(now) > JOIN_TOKEN_LIFETIME / 2
    {
        return Ok(token);
    }
    let (id, token) = issuer.issue(roles).await?;
    let patch = secret_patch(&secret, &[("token", &token)]);
    if let Err(error) = objects.patch(object, patch).await {
        // Usually another agent was faster. Retries must not exhaust the cluster's limit of tokens.
        issuer.revoke(id).await?;
        return Err(error);
    }
    tracing::info!(?roles, "published a join token");
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;

    use arustio_types::token::{CaFingerprint, TokenKind};
    use serde_json::Value;

    use super::super::release::fake::FakeObjects;
    use super::*;

    const CA: CaFingerprint = CaFingerprint([7; 32]);
    const MILLIS_PER_DAY: i64 = 24 * 3_600 * 1_000;

    #[derive(Default)]
    struct FakeIssuer {
        now_millis: Cell<i64>,
        /// The roles of all tokens. A token's ID is its index.
        issued: RefCell<Vec<JoinRoles>>,
        usable: RefCell<BTreeMap<String, Timestamp>>,
    }

    fn token(id: u64) -> String {
        let kind = TokenKind::Join;
        let body = vec![u8::try_from(id).unwrap(); 41];
        BearerToken { kind, ca: CA, body }.reveal()
    }

    impl TokenIssuer for FakeIssuer {
        async fn issue(&self, roles: JoinRoles) -> Result<(u64, String)> {
            let id = u64::try_from(self.issued.borrow().len())?;
            self.issued.borrow_mut().push(roles);
            let expires = Timestamp::from_millis(self.now_millis.get() + 2 * MILLIS_PER_DAY);
            self.usable.borrow_mut().insert(token(id), expires);
            Ok((id, token(id)))
        }

        async fn revoke(&self, id: u64) -> Result<()> {
            self.usable.borrow_mut().remove(&token(id));
            Ok(())
        }

        async fn expiry(&self, token: &str) -> Result<Option<Timestamp>> {
            Ok(self.usable.borrow().get(token).copied())
        }

        async fn ca_certificate(&self) -> Result<String> {
            Ok("PEM".to_owned())
        }
    }

    #[tokio::test]
    async fn each_role_has_a_token_that_is_replaced_daily_and_after_a_revocation() {
        let objects = FakeObjects::default();
        let issuer = FakeIssuer::default();
        let text = async |object, key: &str| secret_text(&objects.get(object).await.unwrap(), key);
        // Each step has a key, a time, the token to revoke, and the two expected tokens.
        for (key, millis, revoked, block, s3) in [
            ("first", 0, None, 0, 1),
            ("first", MILLIS_PER_DAY - 1, None, 0, 1),
            ("first", MILLIS_PER_DAY, None, 2, 3),
            ("rotated", MILLIS_PER_DAY, Some(3), 2, 4),
        ] {
            issuer.now_millis.set(millis);
            if let Some(id) = revoked {
                issuer.revoke(id).await.unwrap();
            }
            let now = Timestamp::from_millis(millis);
            publish(&objects, &issuer, key, true, now).await.unwrap();
            let published = text(ReleaseObject::BlockJoinToken, "token").await;
            assert_eq!(published, Some(token(block)));
            let published = text(ReleaseObject::S3JoinToken, "token").await;
            assert_eq!(published, Some(token(s3)));
            assert_eq!(text(ReleaseObject::ClusterKey, "key").await.unwrap(), key);
            let client = objects.get(ReleaseObject::Client).await.unwrap();
            let expected = json!({"ARUSTIO_CA": CA.to_string(), "ca.crt": "PEM"});
            assert_eq!(client["data"], expected);
        }
        assert_eq!(issuer.issued.take()[..2], [JoinRoles::Block, JoinRoles::S3]);
    }

    #[tokio::test]
    async fn a_token_that_cannot_be_published_is_revoked() {
        struct ConflictingObjects;

        impl ReleaseObjects for ConflictingObjects {
            async fn get(&self, _: ReleaseObject) -> Result<Value> {
                Ok(Value::Null)
            }

            async fn patch(&self, _: ReleaseObject, _: Value) -> Result<()> {
                anyhow::bail!("conflict")
            }
        }

        let issuer = FakeIssuer::default();
        let object = ReleaseObject::S3JoinToken;
        let now = Timestamp::from_millis(0);
        let published = publish_token(&ConflictingObjects, object, &issuer, JoinRoles::S3, now);
        assert_eq!(published.await.unwrap_err().to_string(), "conflict");
        assert_eq!(issuer.issued.take(), [JoinRoles::S3]);
        assert!(issuer.usable.take().is_empty());
    }
}

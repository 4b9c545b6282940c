//! Publishes what other pods need from a metadata server, and restores it if it is lost.
//!
//! The agent runs next to each server and uses its local token. It publishes nothing while its
//! server has no leader, so a server with a wrong key cannot replace the right one. It writes the
//! CA's fingerprint last, because the chart's clients start when that appears.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use arustio_admin::{Admin, JoinRoles, NewUser};
use arustio_client::ClientConfig;
use arustio_types::token::BearerToken;
use arustio_types::{SystemClock, Timestamp, WallClock as _};
use ring::digest::{SHA256, digest};
use serde_json::json;

use super::release::{
    Release, ReleaseArgs, ReleaseObject, ReleaseObjects, secret_patch, secret_text,
};

/// The longest time for which a join token is outdated after a key rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Delay after a failure. It is short, because block nodes wait for the first success.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a join token is valid. It is replaced every day.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(2 * 24 * 3_600);
const MILLIS_PER_DAY: i64 = 24 * 3_600 * 1_000;

/// The flags of `arustio-csi chart agent`.
#[derive(Debug, clap::Args)]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    release: ReleaseArgs,
    /// OIDC user to create as an administrator, unless that user exists
    #[arg(long)]
    admin: String,
}

pub(super) async fn run(args: &AgentArgs) -> Result<()> {
    let release = Release::new(&args.release)?;
    let mut last_error = String::new();
    loop {
        let Err(error) = reconcile(args, &release).await else {
            last_error.clear();
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        };
        let error = format!("{error:#}");
        if error != last_error {
            tracing::warn!("cannot publish the join token yet, retrying: {error}");
            last_error = error;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn reconcile(args: &AgentArgs, objects: &impl ReleaseObjects) -> Result<()> {
    // The default address is that of the server in this pod.
    let admin = Admin::new(&ClientConfig::new().request_timeout(RETRY_INTERVAL * 3))?;
    let has_leader = admin.group().await?.leader.is_some();
    ensure!(has_leader, "the cluster has no leader");
    if !admin.users().await?.iter().any(|it| it.name == args.admin) {
        admin
            .add_user(&NewUser::new(&args.admin).admin(true))
            .await?;
    }
    let path = &args.release.key_file;
    let key = std::fs::read_to_string(path);
    let key = key.with_context(|| format!("cannot read {}", path.display()))?;
    let issue = async || {
        let issued = admin.create_join_token(JoinRoles::Block, JOIN_TOKEN_LIFETIME);
        Ok(issued.await?.token)
    };
    publish(objects, &key, SystemClock.now(), issue).await
}

/// Updates the objects that do not match `key`. Calls `issue` if it needs a new join token.
async fn publish(
    objects: &impl ReleaseObjects,
    key: &str,
    now: Timestamp,
    issue: impl AsyncFnOnce() -> Result<String>,
) -> Result<()> {
    let secret = objects.get(ReleaseObject::ClusterKey).await?;
    if secret_text(&secret, "key").as_deref() != Some(key) {
        let patch = secret_patch(&secret, &[("key", key)]);
        objects.patch(ReleaseObject::ClusterKey, patch).await?;
        tracing::info!("published the cluster key");
    }

    // All agents compute the same revision, so only the first one to see a change issues a token.
    let day = now.millis() / MILLIS_PER_DAY;
    let revision = hex::encode(digest(&SHA256, format!("{day} {key}").as_bytes()));
    let secret = objects.get(ReleaseObject::JoinToken).await?;
    let is_current = secret_text(&secret, "revision").as_ref() == Some(&revision);
    let token = if let Some(token) = secret_text(&secret, "token").filter(|_| is_current) {
        token
    } else {
        let token = issue().await?;
        let patch = secret_patch(&secret, &[("token", &token), ("revision", &revision)]);
        objects.patch(ReleaseObject::JoinToken, patch).await?;
        tracing::info!("published a join token for block nodes");
        token
    };

    let token: BearerToken = token.parse().context("the join token is invalid")?;
    let ca = token.ca.to_string();
    if objects.get(ReleaseObject::Client).await?["data"]["ARUSTIO_CA"] != ca {
        let patch = json!({"data": {"ARUSTIO_CA": ca}});
        objects.patch(ReleaseObject::Client, patch).await?;
        tracing::info!("published the CA's fingerprint, {ca}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use arustio_types::token::{CaFingerprint, TokenKind};

    use super::super::release::fake::FakeObjects;
    use super::*;

    #[tokio::test]
    async fn the_join_token_is_replaced_daily_and_after_a_key_rotation() {
        let objects = FakeObjects::default();
        let ca = CaFingerprint([7; 32]);
        let token = |serial: u8| {
            let kind = TokenKind::Join;
            let body = vec![serial; 41];
            BearerToken { kind, ca, body }.reveal()
        };
        // Each step has a key, a time, the token that it could issue, and the expected token.
        for (key, millis, serial, expected) in [
            ("first", 0, 1, 1),
            ("first", MILLIS_PER_DAY - 1, 2, 1),
            ("first", MILLIS_PER_DAY, 3, 3),
            ("rotated", MILLIS_PER_DAY, 4, 4),
        ] {
            let now = Timestamp::from_millis(millis);
            let issue = async || Ok(token(serial));
            publish(&objects, key, now, issue).await.unwrap();
            let secret = objects.get(ReleaseObject::JoinToken).await.unwrap();
            assert_eq!(secret_text(&secret, "token"), Some(token(expected)));
            let secret = objects.get(ReleaseObject::ClusterKey).await.unwrap();
            assert_eq!(secret_text(&secret, "key").as_deref(), Some(key));
            let client = objects.get(ReleaseObject::Client).await.unwrap();
            assert_eq!(client["data"]["ARUSTIO_CA"], ca.to_string());
        }
    }
}

//! The gRPC client of the S3 key service.
//!
//! A change is retried only if it was certainly not applied. The exception is a request for the
//! default key or a temporary key, which is idempotent.

use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::config::SecretToken;
use arustio_client_core::error::Result;
use arustio_proto::users::v1 as wire;
use arustio_proto::users::v1::s3_key_service_client::S3KeyServiceClient;
use arustio_transport::token::is_loopback;
use arustio_types::Timestamp;
use arustio_types::meta::s3_keys::is_s3_key_id;
use async_trait::async_trait;

use crate::identity::invalid_response;
use crate::leader_router::{CallOptions, LeaderRouter, RetryPolicy, RouteTarget, request};
use crate::request_error::RequestFailure;
use crate::s3_keys::{
    IssuedS3Key, ResolvedS3Key, S3EndpointInfo, S3KeyControl, S3KeyInfo, S3KeyOptions, S3KeyOwners,
};

/// The port of an S3 endpoint, unless the server reports another.
const DEFAULT_S3_PORT: u32 = 7414;
const CHECK_KEYS_HINT: &str = "check with `arustio s3 keys`";

/// Sends the requests of [`S3KeyControl`] to the metadata servers.
#[derive(Debug)]
pub(super) struct S3KeyClient {
    pub(super) router: Arc<LeaderRouter>,
    pub(super) request_timeout: Duration,
}

impl S3KeyClient {
    fn query(&self) -> CallOptions {
        let target = RouteTarget::PreferLeader;
        CallOptions::new(target, RetryPolicy::Always, self.request_timeout)
    }

    fn change(&self, retry: RetryPolicy) -> CallOptions {
        CallOptions::new(RouteTarget::Leader, retry, self.request_timeout)
    }
}

#[async_trait]
impl S3KeyControl for S3KeyClient {
    async fn create_s3_key(&self, options: S3KeyOptions) -> Result<IssuedS3Key> {
        let retry = if options == S3KeyOptions::default() {
            RetryPolicy::Always
        } else {
            RetryPolicy::IfNotExecuted
        };
        let millis = |lifetime: Duration| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        let message = &wire::CreateS3KeyRequest {
            user: options.user,
            lifetime_millis: options.lifetime.map(millis),
            always_new: options.always_new || options.lifetime.is_some(),
            not_after: None,
        };
        let call = self.change(retry);
        let sent = self.router.call(call, |channel, time_left| async move {
            let rpc = request(message.clone(), time_left);
            S3KeyServiceClient::new(channel).create_s3_key(rpc).await
        });
        let sent = sent.await;
        let response = sent.map_err(|failed| failed.into_mutation_error(CHECK_KEYS_HINT))?;
        decode_issued_key(response.value)
    }

    async fn create_temporary_s3_key(
        &self,
        token: SecretToken,
        lifetime: Duration,
    ) -> Result<IssuedS3Key> {
        let message = &wire::CreateTemporaryS3KeyRequest {
            token: token.reveal().to_owned(),
            lifetime_seconds: lifetime.as_secs(),
        };
        let call = self.change(RetryPolicy::Always);
        let sent = self.router.call(call, |channel, time_left| async move {
            let rpc = request(message.clone(), time_left);
            let mut service = S3KeyServiceClient::new(channel);
            service.create_temporary_s3_key(rpc).await
        });
        decode_issued_key(sent.await.map_err(RequestFailure::into_query_error)?.value)
    }

    async fn list_s3_keys(&self, owners: S3KeyOwners) -> Result<Vec<S3KeyInfo>> {
        let mut next = wire::ListS3KeysRequest::default();
        match owners {
            S3KeyOwners::Caller => {}
            S3KeyOwners::User(name) => next.user = Some(name),
            S3KeyOwners::All => next.all_users = true,
        }
        let mut keys = Vec::new();
        loop {
            let message = &next;
            let call = self.query();
            let sent = self.router.call(call, |channel, time_left| async move {
                let rpc = request(message.clone(), time_left);
                S3KeyServiceClient::new(channel).list_s3_keys(rpc).await
            });
            let page = sent.await.map_err(RequestFailure::into_query_error)?.value;
            keys.extend(page.keys.into_iter().map(decode_key));
            match keys.last() {
                Some(last) if page.has_more && last.id > next.after => {
                    next.after.clone_from(&last.id);
                }
                _ => return Ok(keys),
            }
        }
    }

    async fn revoke_s3_key(&self, id: &str) -> Result<()> {
        let call = self.change(RetryPolicy::IfNotExecuted);
        let sent = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::RevokeS3KeyRequest { id: id.to_owned() }, time_left);
            S3KeyServiceClient::new(channel).revoke_s3_key(rpc).await
        });
        let revoked = sent.await.map(drop);
        revoked.map_err(|failed| failed.into_mutation_error(CHECK_KEYS_HINT))
    }

    async fn resolve_s3_key(&self, id: &str) -> Result<Option<ResolvedS3Key>> {
        if !is_s3_key_id(id) {
            return Ok(None);
        }
        let call = self.query();
        let sent = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ResolveS3KeyRequest { id: id.to_owned() }, time_left);
            S3KeyServiceClient::new(channel).resolve_s3_key(rpc).await
        });
        let response = sent.await.map_err(RequestFailure::into_query_error)?.value;
        Ok(response.key.map(|key| ResolvedS3Key {
            user: key.user,
            secret: key.secret.into(),
            token: key.delegation_token.into(),
            expires: key.expires.map(Timestamp::from_millis),
        }))
    }

    async fn s3_endpoint(&self) -> Result<S3EndpointInfo> {
        let call = self.query();
        let sent = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::GetS3EndpointRequest {}, time_left);
            let mut service = S3KeyServiceClient::new(channel);
            service.get_s3_endpoint(rpc).await
        });
        let response = sent.await.map_err(RequestFailure::into_query_error)?;
        let server = response.server;
        let described = response.value;
        let port = described.port.unwrap_or(DEFAULT_S3_PORT);
        Ok(S3EndpointInfo {
            url: (described.public_url)
                .unwrap_or_else(|| endpoint_url(&server, port, described.is_plaintext)),
            ca_pem: described.ca_pem,
        })
    }
}

/// Returns the URL of `port` on the host of `server`, which has the form `host:port`.
fn endpoint_url(server: &str, port: u32, is_plaintext: bool) -> String {
    let scheme = if is_plaintext || is_loopback(server) {
        "http"
    } else {
        "https"
    };
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
    format!("{scheme}://{host}:{port}")
}

fn decode_issued_key(response: wire::CreateS3KeyResponse) -> Result<IssuedS3Key> {
    let wire::CreateS3KeyResponse { key, secret } = response;
    Ok(IssuedS3Key {
        info: decode_key(key.ok_or_else(|| invalid_response("it has no key"))?),
        secret: secret.into(),
    })
}

fn decode_key(key: wire::S3KeyEntry) -> S3KeyInfo {
    S3KeyInfo {
        id: key.id,
        user: key.user,
        created: Timestamp::from_millis(key.created),
        expires: key.expires.map(Timestamp::from_millis),
        is_default: key.is_default,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_s3_key_endpoint_uses_plaintext_only_on_loopback_or_without_tls() {
        for (server, url) in [
            ("127.0.0.1:7411", "http://127.0.0.1:9"),
            ("localhost:7411", "http://localhost:9"),
            ("[::1]:7411", "http://[::1]:9"),
            ("node1:7411", "https://node1:9"),
            ("[fd00::1]:7411", "https://[fd00::1]:9"),
        ] {
            assert_eq!(endpoint_url(server, 9, false), url);
        }
        assert_eq!(endpoint_url("node1:7411", 9, true), "http://node1:9");
    }
}

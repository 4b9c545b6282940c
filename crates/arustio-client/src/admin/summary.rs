//! What the cluster did and what it still has to do, in numbers.

use std::time::Duration;

use arustio_proto::admin::v1 as wire;
use arustio_proto::admin::v1::admin_client::AdminClient;
use arustio_types::Classify as _;
use arustio_types::client_usage::ClientUsage;

use super::Admin;
use crate::error::{FsError, Result};
use crate::metadata::leader_router::{Repeat, Want, request};

/// In numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    /// What clients told the server that leads, since it was started.
    pub used: ClientUsage,
    /// How long ago that was.
    pub since: Duration,
    /// Intents and effects that are still to be carried out; at least so many.
    pub pending: u64,
    /// There are more.
    pub pending_more: bool,
}

impl Admin {
    /// What was done and is to be done, as the leader knows it. Clients tell every few
    /// seconds and when they close. Safe to drop.
    ///
    /// # Errors
    /// `Unavailable` when no server leads.
    pub async fn summary(&self) -> Result<Summary> {
        let call = self.call(Want::Leader, Repeat::Freely);
        let answered = self.route.call(call, |channel, left| async move {
            let asked = request(wire::GetSummaryRequest {}, left);
            AdminClient::new(channel).get_summary(asked).await
        });
        let doing = "sum up what the cluster does";
        let answered = answered.await;
        let found = answered
            .map_err(|failed| failed.explain().during(doing))?
            .value;
        let used = ClientUsage::try_from(found.used.unwrap_or_default());
        let used = used.map_err(|error| FsError::new(error.kind(), error.to_string()))?;
        Ok(Summary {
            used,
            since: found.since.map(Into::into).unwrap_or_default(),
            pending: found.pending,
            pending_more: found.pending_more,
        })
    }
}

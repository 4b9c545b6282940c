//! The cluster summary for operators: total client usage and the number of pending operations.

use arustio_meta::MetadataStore as _;
use arustio_proto::admin::v1 as wire;
use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use tokio::time::Instant;

use super::AdminHandler;
use crate::net::services::{map_store_result, require_leader};

impl AdminHandler {
    pub(super) async fn summary(&self) -> Result<wire::GetSummaryResponse, Failure> {
        let store = self.store()?;
        // Only the leader has the totals, because clients report their usage to it.
        require_leader(store)?;
        let query = Query::Pending {
            after: None,
            limit: MAX_PAGE,
        };
        let result = store.query(query, Consistency::Linearizable.into()).await;
        let QueryResponse::Pending {
            intents,
            effects,
            next,
            ..
        } = map_store_result(store, result)?
        else {
            let message = "unexpected response type for the pending operations query";
            return Err(Failure::new(ErrorKind::Internal, message));
        };
        let (usage, since) = self.metrics.clients().total();
        Ok(wire::GetSummaryResponse {
            used: Some((&usage).into()),
            since: Some(Instant::now().duration_since(since).into()),
            pending: (intents.len() + effects.len()) as u64,
            pending_more: next.is_some(),
        })
    }
}

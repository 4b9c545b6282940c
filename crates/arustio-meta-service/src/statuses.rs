//! The statuses of all servers, as this metadata server knows them.

use std::sync::Arc;

use arustio_proto::admin::v1::GetServerStatusResponse;
use arustio_service::status::{ReceivedReports, StatusSource};

use crate::node::MetadataNode;

/// This server's own status, and the reports of the other servers. Clones share both.
#[derive(Debug, Clone)]
pub(crate) struct Statuses {
    pub(crate) own: Arc<StatusSource>,
    pub(crate) reports: Arc<ReceivedReports>,
}

impl Statuses {
    /// Returns all statuses, without contacting another server.
    pub(crate) async fn collect(&self, node: &MetadataNode) -> GetServerStatusResponse {
        GetServerStatusResponse {
            own: Some(self.own.status().await),
            others: self.reports.recent(),
            responder: node.store.identity().member.get(),
        }
    }
}

//! Counts and times the requests that this server executes.

use std::collections::HashMap;
use std::sync::LazyLock;

use arustio_proto::failure::Failure;
use arustio_service::metrics::Metrics;
use tokio::time::Instant;
use tonic::Status;

use crate::rpc_table::{RPCS, Rpc};

/// The `method` label of each RPC, by its name in the RPC table.
static METHOD_LABELS: LazyLock<HashMap<&str, String>> = LazyLock::new(|| {
    RPCS.iter()
        .map(|rpc| (rpc.name, method_label(rpc.name)))
        .collect()
});

/// Returns the response of `handler`, and records its result and latency.
pub(super) async fn measure<B>(
    metrics: &Metrics,
    rpc: &Rpc,
    handler: impl Future<Output = http::Response<B>>,
) -> http::Response<B> {
    let method = METHOD_LABELS[rpc.name].as_str();
    let started = Instant::now();
    let response = handler.await;
    // A successful response has its status in the trailers instead.
    let failure = Status::from_header_map(response.headers()).map(Failure::from);
    if let Some(failure) = &failure {
        tracing::debug!(method, kind = %failure.kind, "{failure}");
    }
    let kind = failure.map(|failure| failure.kind);
    // This stream stays open for as long as both members run.
    if method == "raft_send_messages" {
        metrics.count_request(method, kind);
    } else {
        metrics.record_request(method, kind, started.elapsed());
    }
    response
}

/// Returns the method of an RPC in snake case, with a prefix for those of the Raft service.
fn method_label(name: &str) -> String {
    let (service, method) = name.split_once('/').unwrap_or_default();
    let mut label = String::new();
    if service.starts_with("raft.") {
        label.push_str("raft");
    }
    for letter in method.chars() {
        if letter.is_ascii_uppercase() && !label.is_empty() {
            label.push('_');
        }
        label.push(letter.to_ascii_lowercase());
    }
    label
}

#[cfg(test)]
mod tests {
    use arustio_types::ErrorKind;

    use super::*;
    use crate::rpc_table::find;

    #[tokio::test]
    async fn requests_are_counted_by_result_and_only_the_raft_stream_is_not_timed() {
        let metrics = Metrics::new();
        let stream = find("/arustio.raft.v1.RaftService/SendMessages").unwrap();
        measure(&metrics, stream, async { http::Response::new(()) }).await;
        let unary = find("/arustio.users.v1.S3KeyService/RevokeS3Key").unwrap();
        let status = Status::from(Failure::new(ErrorKind::Stale, "it is outdated"));
        measure(&metrics, unary, async { status.into_http::<()>() }).await;

        let text = metrics.text().unwrap();
        for (method, kind, is_timed) in [
            ("raft_send_messages", "ok", false),
            ("revoke_s3_key", ErrorKind::Stale.name(), true),
        ] {
            let count = format!("requests_total{{method=\"{method}\",kind=\"{kind}\"}} 1");
            assert!(text.contains(&count), "{text}");
            let latency = format!("_seconds_count{{method=\"{method}\"}}");
            assert_eq!(text.contains(&latency), is_timed, "{text}");
        }
    }
}

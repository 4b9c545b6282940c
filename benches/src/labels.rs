//! Labels for the text output.
//!
//! The names of workloads, baselines and parameters in the JSON output are an interface, so they do
//! not change. The text output replaces those that are not self-explanatory.

/// Returns the text label for a name in the JSON output.
pub(crate) fn label(name: &str) -> &str {
    match name {
        // Workloads.
        "warm read" => "cached read",
        "cold herd" | "cold random" => "bytes fetched",
        "engine rate" => "lookup rate",
        "fail-over" => "slowest failover",
        "start-up" => "server startup",
        "a stopped node" => "p99 read latency",
        "copy up" => "upload, peak memory",
        "copy down" => "download, peak memory",
        "large, cold" => "large file, cold",
        "large, again" => "large file, cached",
        "large, pages" => "large file, in page cache",
        "small, cold" => "small files, cold",
        "small, again" => "small files, cached",
        "small, pages" => "small files, in page cache",
        "up" => "upload",
        "down, cold" => "download, cold",
        "down, cached" => "download, cached",
        "down, --no-cache" => "download, --no-cache",
        "rename, objects" => "rename, until all objects moved",
        "remove, objects" => "remove, until all objects deleted",
        "first count" => "count, cold",
        "query, fetched" => "query, bytes fetched",
        "query, requests" => "query, store requests",
        // Baselines.
        "plain GET" => "direct GET",
        "plain multipart upload" => "direct multipart upload",
        "tonic unary echo" => "gRPC echo",
        "min(clients x synced append, tonic unary echo)" => "slower of gRPC echo and fdatasync",
        "the file's size" => "file size",
        "bytes that were asked for" => "bytes requested",
        "the files in a local directory" => "local directory",
        "wanted" => "target",
        // Parameters and their values.
        "asked" => "requested_bytes",
        "answer_bytes" => "response_bytes",
        "moves" => "renames",
        "wire" => "transport",
        "as the client chooses" => "automatic",
        "under" => "location",
        "no mount" => "outside any mount",
        _ if name.starts_with("allowed") => "budget",
        _ => name,
    }
}

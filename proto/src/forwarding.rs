//! The gRPC metadata keys that mark a request as forwarded between metadata servers (ADR 0044).

/// The gRPC metadata key that marks a request as forwarded by another server, and holds that
/// server's cluster ID. The receiver never forwards such a request again, and rejects it if it
/// belongs to another cluster. The key grants no permission.
pub const FORWARDED_IN_CLUSTER: &str = "arustio-forwarded-in-cluster";

/// The gRPC metadata key of a response that holds the member ID of the server that executed a
/// forwarded request. It informs the client that a direct connection to that member would save a
/// hop.
pub const FORWARDED_TO_MEMBER: &str = "arustio-forwarded-to-member";

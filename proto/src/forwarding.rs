//! The gRPC metadata keys that mark a request as forwarded between metadata servers (ADR 0044).

/// Request key with the forwarding server's cluster ID. The receiver never forwards such a request
/// again, and rejects it if it belongs to another cluster. The key grants no permission.
pub const FORWARDED_IN_CLUSTER: &str = "arustio-forwarded-in-cluster";

/// Response key with the member ID of the server that executed a forwarded request. It tells the
/// client that a direct connection to that member would save a hop.
pub const FORWARDED_TO_MEMBER: &str = "arustio-forwarded-to-member";

//! The gRPC metadata keys that mark a request as forwarded between metadata servers.

/// The gRPC metadata key that marks a request as forwarded by another server, and holds that
/// server's cluster ID and incarnation, as `CLUSTER/INCARNATION` in decimal. The receiver never
/// forwards such a request again, and rejects it if either differs. The key grants no permission.
pub const FORWARDED_IN_CLUSTER: &str = "arustio-forwarded-in-cluster";

/// The gRPC metadata key that a server adds to the response when it has forwarded the request. The
/// value is the member ID of the server that executed the request. The client can connect to that
/// member directly to save a hop.
pub const FORWARDED_TO_MEMBER: &str = "arustio-forwarded-to-member";

/// The gRPC metadata key with which a server states who sent a forwarded request. It is accepted
/// only from a metadata server of the same cluster.
pub const FORWARDED_CALLER: &str = "arustio-forwarded-caller";

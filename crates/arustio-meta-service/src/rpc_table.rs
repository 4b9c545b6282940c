//! The table of RPCs: who may call each one, and which server executes it.
//!
//! An RPC without a row is denied, and fails the test below. A row only admits a kind of caller.
//! Access to a mount is checked by the state machine, on the resolved target.

use arustio_proto::admin::v1 as admin;
use arustio_proto::codec::RpcMessage as _;
use arustio_proto::convert::MAX_COMMAND_BYTES;
use bytes::Bytes;
use tonic::Status;

use self::Destination::{Leader, LeaderWithoutRetry, Local, Member};

/// Allowance for the bytes of a gRPC message in addition to its payload.
pub(crate) const MESSAGE_OVERHEAD: usize = 64 * 1024;
/// The size limit that tonic applies to the requests of a service that sets none, in bytes.
const TONIC_MAX_MESSAGE_SIZE: usize = 4 << 20;

/// Maximum payload size of a gRPC message between metadata servers, in bytes. A batch of Raft
/// messages is closed once it reaches 1 MiB, so the limit also leaves room for the batch's last
/// message: its size limit plus one command.
const MAX_RAFT_MESSAGE_SIZE: usize =
    (1 << 20) + arustio_meta::config::MAX_MESSAGE_BYTES + MAX_COMMAND_BYTES;

/// The callers that an RPC admits. Servers and the holder of the local token are administrators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Callers {
    /// Any peer, without a credential. The handler must authenticate the request itself.
    Anyone,
    /// Metadata servers, on their own behalf.
    Members,
    /// Block nodes and administrators.
    BlockNodes,
    /// Block nodes and all users.
    Authenticated,
    /// All users, also through an S3 endpoint.
    Users,
    /// All users, with their own token.
    DirectUsers,
    /// Servers that run an S3 endpoint, and the holder of the local token. No user, not even an
    /// administrator.
    S3Endpoints,
    /// Administrators.
    Admins,
}

/// The server that executes an RPC.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Destination {
    /// The server that receives the request.
    Local,
    /// The leader. If another server becomes the leader first, the forwarded request fails
    /// immediately, so that the client retries instead of waiting for a hung former leader.
    Leader,
    /// The leader, and the forwarding server keeps waiting even if the leader changes. Used for
    /// requests that the client cannot retry, or that can themselves change the leader.
    LeaderWithoutRetry,
    /// The member whose ID this function reads from the request, or the receiving server for 0.
    Member(fn(Bytes) -> Result<u64, Status>),
}

/// The reason why a follower decodes a request before it forwards it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Inspection {
    /// The follower serves stale reads itself.
    StaleRead,
    /// A block node may only register the data directory that its certificate names.
    Registration,
    /// A block node may only send heartbeats for the data directory that its certificate names.
    Heartbeat,
    /// An S3 key expires no later than the caller's token.
    KeyExpiry,
}

/// How up to date the local metadata must be when a user's token is checked against it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StateAge {
    /// The state must include every acknowledged change.
    Current,
    /// If there is no leader, the local state may admit the user.
    LocalWithoutLeader,
}

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rpc {
    /// The request path, without the leading `/arustio.`.
    pub(crate) name: &'static str,
    pub(crate) callers: Callers,
    pub(crate) destination: Destination,
    pub(crate) inspection: Option<Inspection>,
    pub(crate) state_age: StateAge,
    /// Whether the response is a stream, which ends when the caller loses its access.
    pub(crate) streams: bool,
    /// Whether standalone S3 servers are admitted in addition to `callers`.
    pub(crate) admits_s3_servers: bool,
}

const fn rpc(name: &'static str, callers: Callers, destination: Destination) -> Rpc {
    Rpc {
        name,
        callers,
        destination,
        inspection: None,
        state_age: StateAge::Current,
        streams: false,
        admits_s3_servers: matches!(callers, Callers::S3Endpoints),
    }
}

impl Rpc {
    const fn streaming(mut self) -> Self {
        self.streams = true;
        self
    }

    const fn inspected(mut self, inspection: Inspection) -> Self {
        self.inspection = Some(inspection);
        self
    }

    const fn and_s3_servers(mut self) -> Self {
        self.admits_s3_servers = true;
        self
    }

    /// Marks an RPC that reports why there is no leader, and so has to work without one.
    const fn without_leader(mut self) -> Self {
        self.state_age = StateAge::LocalWithoutLeader;
        self
    }
}

#[rustfmt::skip]
pub(crate) const RPCS: &[Rpc] = &[
    rpc("meta.v1.MetadataService/Query", Callers::Users, Leader)
        .inspected(Inspection::StaleRead),
    rpc("meta.v1.MetadataService/Propose", Callers::Authenticated, Leader)
        .inspected(Inspection::Registration),
    rpc("meta.v1.MetadataService/Hello", Callers::Authenticated, Local)
        .and_s3_servers().without_leader(),
    rpc("meta.v1.MetadataService/AcquireSyncLock", Callers::Users, Leader),
    rpc("meta.v1.MetadataService/ReleaseSyncLock", Callers::Users, Leader),
    rpc("meta.v1.MetadataService/ReportUsage", Callers::Users, Leader),
    rpc("meta.v1.MetadataService/ReportOpens", Callers::Users, Leader),

    rpc("meta.v1.StoreAccessService/SignReads", Callers::Users, Leader),
    rpc("meta.v1.StoreAccessService/SignLoads", Callers::Users, Leader),
    rpc("meta.v1.StoreAccessService/RecordOpens", Callers::Users, Leader),
    rpc("meta.v1.StoreAccessService/Refresh", Callers::Users, Leader),
    rpc("meta.v1.StoreAccessService/IssueCredential", Callers::Users, Leader),
    rpc("meta.v1.StoreAccessService/GetWriteAccess", Callers::Admins, Leader),

    rpc("node.v1.NodeService/Heartbeat", Callers::BlockNodes, Leader)
        .inspected(Inspection::Heartbeat),
    rpc("node.v1.NodeService/ReportStatus", Callers::BlockNodes, Local).and_s3_servers(),
    rpc("node.v1.BlockTokenService/IssueBlockToken", Callers::Users, Leader),

    rpc("users.v1.UserService/WhoAmI", Callers::Users, Local),
    rpc("users.v1.UserService/AddUser", Callers::Admins, LeaderWithoutRetry),
    rpc("users.v1.UserService/RotateToken", Callers::Admins, LeaderWithoutRetry),
    rpc("users.v1.UserService/ListUsers", Callers::Admins, Local),
    rpc("users.v1.UserService/ListGrants", Callers::Admins, Local),
    rpc("users.v1.UserService/CreateConsoleLogin", Callers::DirectUsers, Local).without_leader(),

    rpc("users.v1.S3KeyService/CreateS3Key", Callers::DirectUsers, LeaderWithoutRetry)
        .inspected(Inspection::KeyExpiry),
    rpc("users.v1.S3KeyService/CreateTemporaryS3Key", Callers::S3Endpoints, Leader),
    rpc("users.v1.S3KeyService/ListS3Keys", Callers::DirectUsers, Local),
    rpc("users.v1.S3KeyService/RevokeS3Key", Callers::DirectUsers, LeaderWithoutRetry),
    rpc("users.v1.S3KeyService/ResolveS3Key", Callers::S3Endpoints, Local),
    rpc("users.v1.S3KeyService/GetS3Endpoint", Callers::Users, Local),

    rpc("admin.v1.AdminService/GetGroup", Callers::Admins, Leader).without_leader(),
    rpc("admin.v1.AdminService/GetServerStatus", Callers::Admins,
        Member(|request| Ok(admin::GetServerStatusRequest::from_wire(request)?.member)))
        .without_leader(),
    rpc("admin.v1.AdminService/ChangeMembership", Callers::Admins, LeaderWithoutRetry),
    rpc("admin.v1.AdminService/TransferLeadership", Callers::Admins, LeaderWithoutRetry),
    rpc("admin.v1.AdminService/CreateSnapshot", Callers::Admins, Local),
    rpc("admin.v1.AdminService/BackUpState", Callers::Admins,
        Member(|request| Ok(admin::BackUpStateRequest::from_wire(request)?.member))).streaming(),
    rpc("admin.v1.AdminService/VerifyState", Callers::Admins,
        Member(|request| Ok(admin::VerifyStateRequest::from_wire(request)?.member))).streaming(),
    rpc("admin.v1.AdminService/CreateCheckpoint", Callers::Admins, Leader),
    rpc("admin.v1.AdminService/GetCheckpoint", Callers::Admins,
        Member(|request| Ok(admin::GetCheckpointRequest::from_wire(request)?.member))),
    rpc("admin.v1.AdminService/ListNodes", Callers::Admins, Leader),
    rpc("admin.v1.AdminService/ChangeNode", Callers::Admins, Leader),
    rpc("admin.v1.AdminService/GetSummary", Callers::Admins, Leader),
    rpc("admin.v1.AdminService/ListClients", Callers::Admins, Leader),
    rpc("admin.v1.AdminService/GetTrafficHistory", Callers::Admins, Leader),

    rpc("cluster.v1.ClusterService/Join", Callers::Anyone, Local),
    rpc("cluster.v1.ClusterService/RenewCertificate", Callers::BlockNodes, Local).and_s3_servers(),
    rpc("cluster.v1.ClusterService/IssueS3Certificate", Callers::S3Endpoints, Local),
    rpc("cluster.v1.ClusterService/CreateJoinToken", Callers::Admins, Leader),
    rpc("cluster.v1.ClusterService/ListJoinTokens", Callers::Admins, Local),
    rpc("cluster.v1.ClusterService/RotateKey", Callers::Admins, LeaderWithoutRetry),
    rpc("cluster.v1.ClusterService/RequestPromotion", Callers::Members, Local),
    rpc("cluster.v1.ClusterService/UpdateKeys", Callers::Members, Local),

    rpc("raft.v1.RaftService/Hello", Callers::Members, Local),
    rpc("raft.v1.RaftService/BindMember", Callers::Members, Local),
    rpc("raft.v1.RaftService/SendMessages", Callers::Members, Local),
    rpc("raft.v1.RaftService/InstallSnapshot", Callers::Members, Local).streaming(),
];

/// Returns the row for a request path, such as `/arustio.admin.v1.AdminService/GetGroup`.
pub(crate) fn find(path: &str) -> Option<&'static Rpc> {
    let name = path.strip_prefix("/arustio.")?;
    RPCS.iter().find(|rpc| rpc.name == name)
}

/// Returns the maximum size of a request message for a service, or for an RPC as the RPC table
/// names it.
pub(crate) fn max_request_bytes(name: &str) -> usize {
    match name.split_once('/').map_or(name, |(service, _)| service) {
        "meta.v1.MetadataService" => MAX_COMMAND_BYTES + MESSAGE_OVERHEAD,
        "raft.v1.RaftService" => MAX_RAFT_MESSAGE_SIZE + MESSAGE_OVERHEAD,
        "users.v1.S3KeyService" | "node.v1.BlockTokenService" | "cluster.v1.ClusterService" => {
            MESSAGE_OVERHEAD
        }
        _ => TONIC_MAX_MESSAGE_SIZE,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Appends the path of each RPC in the `.proto` files under `dir`, and whether it streams its
    /// response.
    fn collect_rpcs(dir: &Path, rpcs: &mut Vec<(String, bool)>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect_rpcs(&path, rpcs);
                continue;
            }
            let text = fs::read_to_string(path).unwrap();
            let code = text.lines().filter_map(|line| line.split("//").next());
            let words = code.flat_map(|line| line.split([' ', '(', ')', ';', '{']));
            let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
            let mut package = "";
            let mut service = "";
            let mut method = "";
            for pair in words.windows(2) {
                match pair[0] {
                    "package" => package = pair[1],
                    "service" => service = pair[1],
                    "rpc" => method = pair[1],
                    "returns" => {
                        rpcs.push((
                            format!("/{package}.{service}/{method}"),
                            pair[1] == "stream",
                        ));
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn every_rpc_has_exactly_one_row() {
        let mut declared = Vec::new();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        collect_rpcs(&root.join("../../proto/proto"), &mut declared);
        for (path, streams) in &declared {
            let row = find(path).unwrap_or_else(|| panic!("add a row for {path}"));
            assert_eq!(row.streams, *streams, "{path}");
            assert!(row.callers != Callers::Anyone || path.ends_with("/Join"));
        }
        assert_eq!(RPCS.len(), declared.len());
    }
}

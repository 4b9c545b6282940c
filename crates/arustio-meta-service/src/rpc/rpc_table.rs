//! The table of RPCs: who may call each one (guarantee A7).
//!
//! An RPC without a row is denied, and fails the test below. A row only admits a kind of caller.
//! Access to a mount is checked by the state machine, on the resolved target.

use crate::auth::authenticator::StateAge;

/// The callers that an RPC admits. Servers and the holder of the local token are administrators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Callers {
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

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rpc {
    /// The request path, without the leading `/arustio.`.
    pub(super) name: &'static str,
    pub(super) callers: Callers,
    pub(super) state_age: StateAge,
    /// Whether the response is a stream, which ends when the caller loses its access.
    pub(super) streams: bool,
    /// Whether standalone S3 servers are admitted in addition to `callers`.
    pub(super) admits_s3_servers: bool,
}

const fn rpc(name: &'static str, callers: Callers) -> Rpc {
    Rpc {
        name,
        callers,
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
const RPCS: &[Rpc] = &[
    rpc("meta.v1.MetadataService/Query", Callers::Users),
    rpc("meta.v1.MetadataService/Propose", Callers::Authenticated),
    rpc("meta.v1.MetadataService/Hello", Callers::Authenticated).and_s3_servers().without_leader(),
    rpc("meta.v1.MetadataService/BeginSync", Callers::Users),
    rpc("meta.v1.MetadataService/EndSync", Callers::Users),
    rpc("meta.v1.MetadataService/TellUsed", Callers::Users),

    rpc("meta.v1.StoreAccessService/SignReads", Callers::Users),
    rpc("meta.v1.StoreAccessService/Refresh", Callers::Users),
    rpc("meta.v1.StoreAccessService/IssueCredential", Callers::Users),
    rpc("meta.v1.StoreAccessService/DescribeWriteAccess", Callers::Admins),

    rpc("node.v1.NodeService/Heartbeat", Callers::BlockNodes),
    rpc("node.v1.NodeService/ReportStatus", Callers::BlockNodes).and_s3_servers(),
    rpc("node.v1.BlockTokenService/IssueBlockToken", Callers::Users),

    rpc("users.v1.UserService/WhoAmI", Callers::Users),
    rpc("users.v1.UserService/AddUser", Callers::Admins),
    rpc("users.v1.UserService/RotateToken", Callers::Admins),
    rpc("users.v1.UserService/ListUsers", Callers::Admins),
    rpc("users.v1.UserService/ListGrants", Callers::Admins),
    rpc("users.v1.UserService/CreateConsoleLogin", Callers::DirectUsers).without_leader(),

    rpc("users.v1.S3KeyService/CreateS3Key", Callers::DirectUsers),
    rpc("users.v1.S3KeyService/ListS3Keys", Callers::DirectUsers),
    rpc("users.v1.S3KeyService/RevokeS3Key", Callers::DirectUsers),
    rpc("users.v1.S3KeyService/ResolveS3Key", Callers::S3Endpoints),
    rpc("users.v1.S3KeyService/DescribeS3Endpoint", Callers::Users),

    rpc("admin.v1.Admin/GetGroup", Callers::Admins).without_leader(),
    rpc("admin.v1.Admin/InspectServer", Callers::Admins).without_leader(),
    rpc("admin.v1.Admin/ChangeGroup", Callers::Admins),
    rpc("admin.v1.Admin/TransferLeadership", Callers::Admins),
    rpc("admin.v1.Admin/TakeSnapshot", Callers::Admins),
    rpc("admin.v1.Admin/BackUpState", Callers::Admins).streaming(),
    rpc("admin.v1.Admin/DumpState", Callers::Admins).streaming(),
    rpc("admin.v1.Admin/VerifyState", Callers::Admins).streaming(),
    rpc("admin.v1.Admin/TakeMark", Callers::Admins),
    rpc("admin.v1.Admin/GetMark", Callers::Admins),
    rpc("admin.v1.Admin/ListNodes", Callers::Admins),
    rpc("admin.v1.Admin/ChangeNode", Callers::Admins),
    rpc("admin.v1.Admin/GetSummary", Callers::Admins),
    rpc("admin.v1.Admin/ListClients", Callers::Admins),
    rpc("admin.v1.Admin/GetHistory", Callers::Admins),
    rpc("admin.v1.Admin/ResetTraffic", Callers::Admins),

    rpc("cluster.v1.Cluster/Join", Callers::Anyone),
    rpc("cluster.v1.Cluster/RenewCertificate", Callers::BlockNodes).and_s3_servers(),
    rpc("cluster.v1.Cluster/IssueS3Certificate", Callers::S3Endpoints),
    rpc("cluster.v1.Cluster/CreateJoinToken", Callers::Admins),
    rpc("cluster.v1.Cluster/RotateKey", Callers::Admins),
    rpc("cluster.v1.Cluster/RequestPromotion", Callers::Members),
    rpc("cluster.v1.Cluster/UpdateKeys", Callers::Members),

    rpc("raft.v1.RaftService/Hello", Callers::Members),
    rpc("raft.v1.RaftService/Bind", Callers::Members),
    rpc("raft.v1.RaftService/Messages", Callers::Members),
    rpc("raft.v1.RaftService/Snapshot", Callers::Members).streaming(),
];

/// Returns the row for a request path, such as `/arustio.admin.v1.Admin/GetGroup`.
pub(super) fn find(path: &str) -> Option<&'static Rpc> {
    let name = path.strip_prefix("/arustio.")?;
    RPCS.iter().find(|rpc| rpc.name == name)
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
            let (mut package, mut service, mut method) = ("", "", "");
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
    fn a7_every_rpc_has_exactly_one_row() {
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

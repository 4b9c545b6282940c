//! Every RPC against every kind of caller, with a client that bypasses the library.
//!
//! The tests of `arustio-meta` cover each command and query. The columns here are, in order:
//!
//! ```text
//! anonymous, removed user, block node that poses as a metadata server
//! block node
//! no grant, writer of another mount, reader, writer
//! administrator, metadata server
//! ```

pub(crate) mod hostile;
mod matrix;
mod s3_server;

use std::time::Duration;

use arustio_auth::ca::{LeafKey, S3TlsKey};
use arustio_meta::namespace::limits::Limits;
use arustio_proto::admin::v1 as admin;
use arustio_proto::cluster::v1 as cluster;
use arustio_proto::convert::store_access::encode_objects;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_proto::node::v1 as node;
use arustio_proto::raft::v1 as raft;
use arustio_proto::users::v1 as users;
use arustio_testkit::test_cluster::{TestServer, eventually, p};
use arustio_types::cluster::{DataEndpoints, MAX_WEIGHT};
use arustio_types::meta::command::{AttributeChange, BeginWrite, CreateMode, Principal};
use arustio_types::meta::store_access::{
    IssuedCredential, PresignedRead, RefreshRequest, RefreshScope,
};
use arustio_types::meta::sync::{SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{
    Command, Consistency, FileStatus, Outcome, Query, QueryResponse, Rejection,
};
use arustio_types::token::METADATA_NAME;
use arustio_types::{ErrorKind, InodeId, SessionId, WriteId};

use self::hostile::{RawClient, heartbeat, join_request, rejected};
use self::matrix::{Caller, Matrix, NODE_INSTANCE};

const USERS: &str = "UUU D AAAA AA";
const ADMINS: &str = "UUU D DDDD AA";
const MEMBERS: &str = "UUU U UUUU UA";

const QUERY: &str = "meta.v1.MetadataService/Query";
const PROPOSE: &str = "meta.v1.MetadataService/Propose";
const BEGIN_SYNC: &str = "meta.v1.MetadataService/AcquireSyncLock";
const END_SYNC: &str = "meta.v1.MetadataService/ReleaseSyncLock";

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_is_authorized_for_every_kind_of_caller() {
    let matrix = Matrix::start().await;
    let root = matrix.cluster.client().await;
    let file = root.metadata("/a/file").await.unwrap();
    let foreign_file = root.metadata("/b/file").await.unwrap();
    let dir = root.metadata("/a").await.unwrap().inode;
    Box::pin(queries(&matrix, &file)).await;
    Box::pin(commands(&matrix, &foreign_file)).await;
    Box::pin(sync_locks(&matrix, dir)).await;
    Box::pin(access_to_data(&matrix, &file)).await;
    Box::pin(block_nodes(&matrix)).await;
    Box::pin(administration(&matrix)).await;
    Box::pin(s3_keys(&matrix)).await;
    Box::pin(joins_and_keys(&matrix)).await;
    Box::pin(raft_service(&matrix)).await;
    matrix.finish().await;
}

/// Sends a query that states the identity of the system. A rejection becomes an error.
async fn query(
    client: &RawClient,
    query: &Query,
    consistency: Consistency,
) -> Result<QueryResponse, Failure> {
    let request = meta::QueryRequest {
        consistency: Some((&consistency).into()),
        query: Some(query.into()),
        principal: Some((&Principal::default()).into()),
        ..meta::QueryRequest::default()
    };
    let response: meta::QueryResponse = client.send(QUERY, request).await?;
    match response.result.unwrap().try_into().unwrap() {
        QueryResponse::Rejected(rejection) => Err(rejected(rejection)),
        response => Ok(response),
    }
}

async fn queries(m: &Matrix, file: &FileStatus) {
    let hello = meta::HelloRequest::current();
    let rpc = "meta.v1.MetadataService/Hello";
    m.row(rpc, "UUU A AAAA AA", async |c| c.call(hello.clone()).await)
        .await;
    let usage = meta::ReportUsageRequest::default();
    let rpc = "meta.v1.MetadataService/ReportUsage";
    m.row(rpc, USERS, async |c| c.call(usage.clone()).await)
        .await;
    let opens = meta::ReportOpensRequest::default();
    let rpc = "meta.v1.MetadataService/ReportOpens";
    m.row(rpc, USERS, async |c| c.call(opens.clone()).await)
        .await;

    let path = file.path.clone();
    let guards = Vec::new();
    let stat = Query::Stat {
        path,
        guards,
        headers: false,
    };
    let mount = file.mount.unwrap();
    // A follower forwards a linearizable query, and executes a stale one itself.
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        m.row(QUERY, "UUU D HHAA AA", async |c| {
            let response = query(&c.client, &stat, consistency).await?;
            Ok(matches!(response, QueryResponse::Status(_)))
        })
        .await;
        m.row(QUERY, "UUU D HHHH AA", async |c| {
            let response = query(&c.client, &Query::OpenMount { mount }, consistency).await?;
            Ok(matches!(response, QueryResponse::OpenedMount { secrets, .. } if !secrets.is_empty()))
        })
        .await;
    }
}

async fn commands(m: &Matrix, foreign_file: &FileStatus) {
    let chmod = Command::SetAttributes {
        stored: None,
        path: p("/a/file"),
        change: AttributeChange {
            mode: Some(0o600),
            ..AttributeChange::default()
        },
        expected: AttributeChange::default(),
        guards: Vec::new(),
    };
    m.row(PROPOSE, "UUU D DHDA AA", async |c| {
        let session = c.client.open_session().await?;
        let outcome = c.client.propose(session, 1, &chmod).await?;
        Ok(matches!(outcome, Outcome::AttributesSet(_)))
    })
    .await;

    // Only its owner can use a session, or replay a request in it to read the recorded outcome.
    let writer = m.connect(Caller::Writer, &m.cluster.servers[0]);
    let session = eventually(|| writer.open_session()).await;
    eventually(|| writer.propose(session, 1, &chmod)).await;
    for (sequence, command) in [(0, &Command::KeepSession), (1, &chmod)] {
        m.row(PROPOSE, "UUU D HHHA HH", async |c| {
            let outcome = c.client.propose(session, sequence, command).await?;
            Ok(outcome != Outcome::SessionExpired)
        })
        .await;
    }

    // A write with another mount's content id gets one in its own mount instead.
    m.row(PROPOSE, "UUU D DHDA AA", async |c| {
        let begin = Command::BeginWrite(BeginWrite {
            path: p("/a/file"),
            mode: CreateMode::Overwrite,
            parents: false,
            write_id: WriteId::new(rand::random()),
            content: foreign_file.content_id().unwrap(),
            write_type: None,
            block_size: None,
            proofs: Vec::new(),
            guards: Vec::new(),
            id: None,
            replaces: None,
            md5: None,
            unclaimed: false,
            resumes: None,
            attributes: AttributeChange::default(),
            headers: None,
        });
        let session = c.client.open_session().await?;
        let Outcome::WriteStarted(write) = c.client.propose(session, 1, &begin).await? else {
            return Ok(false);
        };
        assert_eq!(write.content.mount(), write.mount);
        assert_ne!(Some(write.mount), foreign_file.mount);
        let intent = write.intent;
        let abort = Command::AbortWrite { intent };
        eventually(|| c.client.propose(session, 2, &abort)).await;
        Ok(true)
    })
    .await;
}

/// Requests the sync lock of `dir`, and returns the ticket if the caller now holds the lock.
async fn lock(client: &RawClient, dir: InodeId) -> Result<Option<u64>, Failure> {
    let request = SyncRequest::new(SyncTarget::directory(dir), Some(Duration::ZERO));
    let request = meta::AcquireSyncLockRequest {
        caller: None,
        request: Some((&request).into()),
    };
    let response: meta::AcquireSyncLockResponse = client.send(BEGIN_SYNC, request).await?;
    Ok(match response.turn.unwrap().try_into().unwrap() {
        SyncLockResult::Acquired { ticket, .. } if ticket != 0 => Some(ticket),
        _ => None,
    })
}

async fn unlock(client: &RawClient, ticket: Option<u64>) -> Result<(), Failure> {
    let request = meta::ReleaseSyncLockRequest {
        ticket: ticket.unwrap_or_default(),
        ..meta::ReleaseSyncLockRequest::default()
    };
    client.send(END_SYNC, request).await
}

async fn sync_locks(m: &Matrix, dir: InodeId) {
    m.row(BEGIN_SYNC, "UUU D HHDA AA", async |c| {
        let ticket = lock(&c.client, dir).await?;
        unlock(&c.client, ticket).await?;
        Ok(ticket.is_some())
    })
    .await;
    // The caller tries to release a lock that an administrator holds.
    m.row(END_SYNC, "UUU D HHHA AA", async |c| {
        let admin = m.connect(Caller::Admin, c.server);
        let ticket = lock(&admin, dir).await?;
        assert!(ticket.is_some());
        let released = unlock(&c.client, ticket).await;
        let next_ticket = lock(&admin, dir).await?;
        unlock(&admin, next_ticket.or(ticket)).await?;
        released.map(|()| next_ticket.is_some())
    })
    .await;
}

async fn access_to_data(m: &Matrix, file: &FileStatus) {
    let mount = file.mount.unwrap();
    let objects = encode_objects(&[(mount, file.source.clone().unwrap())]);
    let rpc = "meta.v1.StoreAccessService/SignReads";
    m.row(rpc, "UUU D DDAA AA", async |c| {
        let mut response: meta::SignReadsResponse = c.send(objects.clone()).await?;
        let signed: Result<PresignedRead, Rejection> =
            response.results.remove(0).try_into().unwrap();
        signed.map(|_| true).map_err(rejected)
    })
    .await;
    let rpc = "meta.v1.StoreAccessService/SignLoads";
    m.row(rpc, "UUU D DDAA AA", async |c| {
        let mut response: meta::SignLoadsResponse = c.send(objects.clone()).await?;
        match response.orders.remove(0).rejected {
            Some(rejection) => Err(rejected(rejection.try_into().unwrap())),
            None => Ok(true),
        }
    })
    .await;
    let rpc = "meta.v1.StoreAccessService/RecordOpens";
    m.row(rpc, "UUU D DDAA AA", async |c| {
        let files = vec![meta::OpenedFile {
            mount: mount.get(),
            path: file.path.to_string(),
        }];
        let response: meta::RecordOpensResponse =
            c.send(meta::RecordOpensRequest { files }).await?;
        let denied = Failure::new(ErrorKind::PermissionDenied, "not allowed");
        response.allowed[0].then_some(true).ok_or(denied)
    })
    .await;
    let rpc = "meta.v1.StoreAccessService/Refresh";
    m.row(rpc, "UUU D DDAA AA", async |c| {
        let request = meta::RefreshRequest::from(&RefreshRequest {
            hint: Default::default(),
            id: rand::random(),
            mount,
            path: file.path.clone(),
            scope: RefreshScope::Entry,
        });
        loop {
            let response: meta::RefreshResponse = c.send(request.clone()).await?;
            match response.kind {
                Some(meta::refresh_response::Kind::Finished(report)) => return Ok(report.exists),
                Some(meta::refresh_response::Kind::Rejected(rejection)) => {
                    return Err(rejected(rejection.try_into().unwrap()));
                }
                None => {}
            }
        }
    })
    .await;
    let rpc = "meta.v1.StoreAccessService/IssueCredential";
    m.row(rpc, "UUU D DDDA AA", async |c| {
        let request = meta::IssueCredentialRequest {
            mount: mount.get(),
            rejected_serial: None,
        };
        let response: meta::IssueCredentialResponse = c.send(request).await?;
        let issued: Result<IssuedCredential, Rejection> = response.try_into().unwrap();
        Ok(!issued.map_err(rejected)?.secrets.is_empty())
    })
    .await;
    let path = "/a".to_owned();
    let describe = meta::GetWriteAccessRequest { path };
    let rpc = "meta.v1.StoreAccessService/GetWriteAccess";
    m.row(rpc, ADMINS, async |c| c.call(describe.clone()).await)
        .await;

    let rpc = "node.v1.BlockTokenService/IssueBlockToken";
    for (expected, needs_fill) in [("UUU D HHAA AA", false), ("UUU D HHHA AA", true)] {
        m.row(rpc, expected, async |c| {
            let token: node::IssueBlockTokenResponse = c.send(()).await?;
            let can_fill = token.admin || token.fill_mounts.contains(&mount.get());
            Ok(can_fill || (!needs_fill && token.read_mounts.contains(&mount.get())))
        })
        .await;
    }
}

fn registration(instance: u128, address: &str, weight: u32) -> Command {
    Command::RegisterNode {
        instance,
        address: address.to_owned(),
        weight,
        data: DataEndpoints::default(),
    }
}

async fn block_nodes(m: &Matrix) {
    let own = |weight| registration(NODE_INSTANCE, "node:7411", weight);
    let member = m.connect(Caller::Member, &m.cluster.servers[0]);
    let id = member.register(&own(100)).await;
    let system_session = eventually(|| member.open_session()).await;
    let none = SessionId::default();
    for (expected, session, sequence, command) in [
        ("UUU A DDDD AA", none, 0, own(MAX_WEIGHT)),
        ("UUU I DDDD II", none, 0, own(MAX_WEIGHT + 1)),
        (
            "UUU D DDDD AA",
            none,
            0,
            registration(78, "other:7411", 100),
        ),
        // A block node has no user name, like the system, but must not share its sessions.
        ("UUU H DDDD HA", system_session, 1, own(100)),
    ] {
        m.row(PROPOSE, expected, async |c| {
            let outcome = c.client.propose(session, sequence, &command).await?;
            Ok(matches!(outcome, Outcome::NodeRegistered(_)))
        })
        .await;
    }
    for (expected, instance) in [("UUU A DDDD AA", NODE_INSTANCE), ("UUU D DDDD HH", 78)] {
        m.row("node.v1.NodeService/Heartbeat", expected, async |c| {
            Ok(!heartbeat(&c.client, id, instance).await?.unknown)
        })
        .await;
    }
    let report = arustio_proto::node::v1::ReportStatusRequest {
        status: Some(Default::default()),
    };
    let rpc = "node.v1.NodeService/ReportStatus";
    m.row(rpc, "UUU A DDDD AA", async |c| c.call(report.clone()).await)
        .await;
    let public_key = LeafKey::generate().unwrap().public_key().into();
    let renew = cluster::RenewCertificateRequest { public_key };
    let rpc = "cluster.v1.ClusterService/RenewCertificate";
    m.row(rpc, "UUU A DDDD DD", async |c| c.call(renew.clone()).await)
        .await;
    let change = admin::ChangeNodeRequest {
        change: Some(meta::ChangeNode {
            node: id,
            change: Some(meta::change_node::Change::Weight(0)),
        }),
        ..admin::ChangeNodeRequest::default()
    };
    let rpc = "admin.v1.AdminService/ChangeNode";
    m.row(rpc, ADMINS, async |c| c.call(change).await).await;
}

async fn administration(m: &Matrix) {
    let rpc = "users.v1.UserService/WhoAmI";
    m.row(rpc, USERS, async |c| c.call(()).await).await;
    let rpc = "users.v1.UserService/CreateConsoleLogin";
    m.row(rpc, "UUU D AAAA AD", async |c| c.call(()).await)
        .await;
    for rpc in [
        "users.v1.UserService/ListUsers",
        "users.v1.UserService/ListGrants",
        "admin.v1.AdminService/GetGroup",
        "admin.v1.AdminService/GetServerStatus",
        "admin.v1.AdminService/GetSummary",
        "admin.v1.AdminService/ListClients",
        "admin.v1.AdminService/GetTrafficHistory",
        "admin.v1.AdminService/ListNodes",
        "admin.v1.AdminService/CreateCheckpoint",
        "admin.v1.AdminService/CreateSnapshot",
        "admin.v1.AdminService/BackUpState",
        "admin.v1.AdminService/VerifyState",
    ] {
        m.row(rpc, ADMINS, async |c| c.call(()).await).await;
    }
    m.row("users.v1.UserService/AddUser", ADMINS, async |c| {
        let request = users::AddUserRequest {
            name: format!("user{}", rand::random::<u64>()),
            admin: true,
            ..users::AddUserRequest::default()
        };
        c.call(request).await
    })
    .await;
    m.cluster.add_user("victim", true, &[]).await;
    let rotate = users::RotateTokenRequest {
        name: "victim".to_owned(),
        ..users::RotateTokenRequest::default()
    };
    let rpc = "users.v1.UserService/RotateToken";
    m.row(rpc, ADMINS, async |c| c.call(rotate.clone()).await)
        .await;
    m.row("admin.v1.AdminService/GetCheckpoint", ADMINS, async |c| {
        let operator = m.connect(Caller::Admin, c.server);
        let taken: admin::CreateCheckpointResponse = operator
            .send("admin.v1.AdminService/CreateCheckpoint", ())
            .await?;
        let request = admin::GetCheckpointRequest {
            index: taken.checkpoint.unwrap().index,
            ..admin::GetCheckpointRequest::default()
        };
        c.call(request).await
    })
    .await;
    m.row(
        "admin.v1.AdminService/TransferLeadership",
        ADMINS,
        async |c| {
            let request = admin::TransferLeadershipRequest {
                to: m.cluster.servers[m.cluster.leader().await].member_id(),
                ..admin::TransferLeadershipRequest::default()
            };
            c.call(request).await
        },
    )
    .await;
}

async fn s3_keys(m: &Matrix) {
    const CREATE: &str = "users.v1.S3KeyService/CreateS3Key";
    const LIST: &str = "users.v1.S3KeyService/ListS3Keys";
    m.row(CREATE, "UUU D DAAA AA", async |c| c.call(()).await)
        .await;
    for rpc in [LIST, "users.v1.S3KeyService/GetS3Endpoint"] {
        m.row(rpc, USERS, async |c| c.call(()).await).await;
    }
    for (user, expected) in [("reader", "UUU D DDAD AA"), ("system", "UUU D DDDD DA")] {
        let create = users::CreateS3KeyRequest {
            user: Some(user.to_owned()),
            ..users::CreateS3KeyRequest::default()
        };
        m.row(CREATE, expected, async |c| c.call(create.clone()).await)
            .await;
    }
    for (all_users, expected) in [(false, "UUU D DDAD AA"), (true, ADMINS)] {
        let list = users::ListS3KeysRequest {
            user: Some("reader".to_owned()),
            all_users,
            after: String::new(),
        };
        m.row(LIST, expected, async |c| c.call(list.clone()).await)
            .await;
    }
    let readers_key = async |server: &TestServer| {
        let reader = m.connect(Caller::Reader, server);
        let created: users::CreateS3KeyResponse = reader.send(CREATE, ()).await?;
        Ok::<_, Failure>(created.key.unwrap().id)
    };
    let rpc = "users.v1.S3KeyService/ResolveS3Key";
    m.row(rpc, "UUU D DDDD DA", async |c| {
        let id = readers_key(c.server).await?;
        let response: users::ResolveS3KeyResponse =
            c.send(users::ResolveS3KeyRequest { id }).await?;
        Ok(response.key.is_some())
    })
    .await;
    let rpc = "users.v1.S3KeyService/CreateTemporaryS3Key";
    m.row(rpc, "UUU D DDDD DA", async |c| match c.call(()).await {
        Err(failure) if failure.message.contains("a complete JWT") => Ok(true),
        other => other,
    })
    .await;
    let rpc = "users.v1.S3KeyService/RevokeS3Key";
    m.row(rpc, "UUU D HHAH AA", async |c| {
        let id = readers_key(c.server).await?;
        c.call(users::RevokeS3KeyRequest { id }).await
    })
    .await;
}

async fn joins_and_keys(m: &Matrix) {
    let join = join_request(&m.cluster, 79, &LeafKey::generate().unwrap()).await;
    let without_token = cluster::JoinRequest {
        token: String::new(),
        ..join.clone()
    };
    let as_member = cluster::JoinRequest {
        role: Some(cluster::join_request::Role::MemberAddress(
            "new:7411".to_owned(),
        )),
        ..join.clone()
    };
    for (expected, request) in [
        ("AAU A AAAA AA", join),
        ("UUU U UUUU UU", without_token),
        ("DDU D DDDD DD", as_member),
    ] {
        let rpc = "cluster.v1.ClusterService/Join";
        m.row(rpc, expected, async |c| c.call(request.clone()).await)
            .await;
    }
    let create = cluster::CreateJoinTokenRequest {
        metadata: true,
        block: true,
        s3: true,
        lifetime: Some(Duration::from_secs(1).into()),
    };
    let rpc = "cluster.v1.ClusterService/CreateJoinToken";
    m.row(rpc, ADMINS, async |c| c.call(create).await).await;
    let rpc = "cluster.v1.ClusterService/ListJoinTokens";
    m.row(rpc, ADMINS, async |c| c.call(()).await).await;
    let certify = |name: &str| cluster::IssueS3CertificateRequest {
        public_key: S3TlsKey::generate().unwrap().public_key().to_vec().into(),
        names: vec![name.to_owned()],
    };
    let rpc = "cluster.v1.ClusterService/IssueS3Certificate";
    m.row(rpc, "UUU D DDDD DA", async |c| {
        c.call(certify("s3.example.com")).await
    })
    .await;
    m.row(rpc, "UUU D DDDD DI", async |c| {
        c.call(certify(METADATA_NAME)).await
    })
    .await;
    let rpc = "cluster.v1.ClusterService/RotateKey";
    m.row(rpc, ADMINS, async |c| c.call(()).await).await;
    m.row("cluster.v1.ClusterService/UpdateKeys", MEMBERS, async |c| {
        let request = cluster::UpdateKeysRequest {
            member: c.server.member_id(),
            cluster: peer(c.server).cluster,
            incarnation: peer(c.server).incarnation,
            ..cluster::UpdateKeysRequest::default()
        };
        c.call(request).await
    })
    .await;
    let promote = cluster::RequestPromotionRequest { member: 1 };
    let rpc = "cluster.v1.ClusterService/RequestPromotion";
    m.row(rpc, MEMBERS, async |c| c.call(promote).await).await;
    // This adds learners that never run, so no rotation can follow it.
    m.row(
        "admin.v1.AdminService/ChangeMembership",
        ADMINS,
        async |c| {
            let id = u64::from(rand::random::<u32>()) + 100;
            let address = arustio_testkit::test_cluster::free_address();
            let add =
                admin::change_membership_request::Change::Add(admin::AddMember { id, address });
            let request = admin::ChangeMembershipRequest {
                change: Some(add),
                ..admin::ChangeMembershipRequest::default()
            };
            c.call(request).await
        },
    )
    .await;
}

fn peer(server: &TestServer) -> raft::Peer {
    let identity = server.metadata().identity();
    raft::Peer {
        cluster: Some(identity.cluster.get().into()),
        incarnation: identity.incarnation.get(),
        member: identity.member.get(),
    }
}

async fn raft_service(m: &Matrix) {
    const HELLO: &str = "raft.v1.RaftService/Hello";
    let hello = raft::HelloRequest {
        protocol: u32::MAX,
        member: 0,
    };
    m.row(HELLO, MEMBERS, async |c| c.call(hello).await).await;
    // The remaining requests claim to come from the member after the receiver.
    let servers = &m.cluster.servers;
    let sender_for =
        |receiver: &TestServer| &servers[receiver.member_id() as usize % servers.len()];
    m.row("raft.v1.RaftService/BindMember", MEMBERS, async |c| {
        let sender = sender_for(c.server);
        let member = m.connect(Caller::Member, sender);
        let identity: raft::HelloResponse = member.send(HELLO, hello).await?;
        let request = raft::BindMemberRequest {
            from: Some(peer(sender)),
            instance: identity.instance,
            address: sender.address(),
            level: Limits::NEWEST.get(),
        };
        c.call(request).await
    })
    .await;
    m.row("raft.v1.RaftService/SendMessages", MEMBERS, async |c| {
        let request = raft::SendMessagesRequest {
            from: Some(peer(sender_for(c.server))),
            to: c.server.member_id(),
            messages: Vec::new(),
            address: sender_for(c.server).address(),
        };
        c.call(request).await
    })
    .await;
    m.row("raft.v1.RaftService/InstallSnapshot", MEMBERS, async |c| {
        let name = "CURRENT".to_owned();
        let header = raft::SnapshotHeader {
            from: Some(peer(sender_for(c.server))),
            to: c.server.member_id(),
            files: vec![raft::SnapshotFile { name, bytes: 1 }],
            ..raft::SnapshotHeader::default()
        };
        let kind = Some(raft::install_snapshot_request::Kind::Header(header));
        c.call(raft::InstallSnapshotRequest { kind }).await
    })
    .await;
}

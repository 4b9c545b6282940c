//! What the certificate of a standalone S3 server allows.

use std::collections::BTreeSet;
use std::path::Path;

use arustio_admin::JoinRoles;
use arustio_auth::ca::LeafKey;
use arustio_proto::cluster::v1::join_request::Role;
use arustio_proto::cluster::v1::join_response::Credentials as Granted;
use arustio_proto::cluster::v1::{JoinResponse, JoiningS3Server};
use arustio_server::ServerTls;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster};
use arustio_types::ErrorKind;
use arustio_types::cluster::NodeChange;

use super::hostile::{RawClient, anonymous, join_request};
use super::matrix::collect_rpcs;

const JOIN: &str = "cluster.v1.ClusterService/Join";

#[tokio::test(flavor = "multi_thread")]
async fn an_s3_server_may_only_resolve_keys_and_get_certificates_until_it_is_removed() {
    let cluster = TestCluster::start().await;
    let admin = cluster.admin();
    let address = cluster.servers[0].address();
    let key = LeafKey::generate().unwrap();
    let mut as_block_node = join_request(&cluster, 7, &key).await;
    let mut join = as_block_node.clone();
    join.role = Some(Role::S3(JoiningS3Server {
        public_key: key.public_key().into(),
        address: "gateway:7411".to_owned(),
    }));
    let issued = admin.create_join_token(JoinRoles::S3, 5 * HANG_TIMEOUT);
    as_block_node.token = issued.await.unwrap().token;
    let joining = RawClient::new(&address, &anonymous(&cluster));
    for with_other_token in [&join, &as_block_node] {
        let result = joining.send::<()>(JOIN, with_other_token.clone()).await;
        assert_eq!(result.unwrap_err().kind, ErrorKind::PermissionDenied);
    }
    join.token = as_block_node.token;
    let response: JoinResponse = joining.send(JOIN, join.clone()).await.unwrap();
    let Some(Granted::Block(issued)) = response.credentials else {
        panic!("an S3 server must get only a certificate");
    };
    let chain = vec![issued.certificate.to_vec().into()];
    let ca = issued.ca_certificate.to_vec().into();
    let tls = ServerTls::for_block_node(key.private_key(), chain, ca).unwrap();
    let client = RawClient::new(&address, &tls.block_node_credentials());

    let mut rpcs = BTreeSet::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    collect_rpcs(&root.join("../../../proto/proto"), &mut rpcs);
    rpcs.remove(JOIN);
    let admitted = async || {
        let mut admitted = Vec::new();
        for rpc in &rpcs {
            let kind = client.send::<()>(rpc, ()).await.err().map(|e| e.kind);
            if !matches!(
                kind,
                Some(ErrorKind::PermissionDenied | ErrorKind::Unauthenticated)
            ) {
                admitted.push(rpc.rsplit('/').next().unwrap());
            }
        }
        admitted
    };
    let expected = [
        "IssueS3Certificate",
        "RenewCertificate",
        "Hello",
        "ReportStatus",
        "CreateTemporaryS3Key",
        "ResolveS3Key",
    ];
    assert_eq!(admitted().await, expected);

    let nodes = admin.nodes().await.unwrap().nodes;
    let id = nodes.iter().find(|node| node.state() == "s3").unwrap().id();
    admin.change_node(id, NodeChange::Remove).await.unwrap();
    assert_eq!(admitted().await, ["Hello"]);
    let rejoined = joining.send::<()>(JOIN, join).await;
    assert_eq!(rejoined.unwrap_err().kind, ErrorKind::PermissionDenied);
}

//! Runs a metadata service without a server or a block node.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::join_token::JoinRole;
use arustio_client::{Builder, Client};
use arustio_meta_service::config::{GrpcConfig, MetadataSettings};
use arustio_meta_service::{Engine, HandlerDependencies, MetadataService, OwnClient, serve_grpc};
use arustio_service::config::TlsSettings;
use arustio_service::data_dir::DataDir;
use arustio_service::metrics::Metrics;
use arustio_service::status::StatusSource;
use arustio_service::tasks::Tasks;
use arustio_transport::credentials::Credentials;
use arustio_ufs::registry::Environment;
use tokio::net::TcpListener;

/// A timeout that only an operation that hangs can reach.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_survives_a_restart_of_the_service() {
    let home = tempfile::tempdir().unwrap();
    let engine = Engine::retained();
    with_service(home.path(), engine.clone(), async |client| {
        assert!(!client.exists("/kept").await.unwrap());
        client.create_dir("/kept").await.unwrap();
    })
    .await;
    with_service(home.path(), engine, async |client| {
        assert!(client.exists("/kept").await.unwrap());
    })
    .await;
}

/// Starts an insecure service in `dir`, calls `test` with a client of it, and stops the service.
#[cfg(test)]
async fn with_service(dir: &Path, engine: Engine, test: impl AsyncFnOnce(&Client)) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let settings = MetadataSettings {
        metadata: Default::default(),
        oidc: Default::default(),
        identity: Default::default(),
        backup: Default::default(),
        recovery: Default::default(),
        members: Default::default(),
        tls: TlsSettings {
            files: Default::default(),
            roles: vec![JoinRole::Metadata],
            insecure: true,
        },
    };
    let data = Arc::new(DataDir::open(dir).unwrap());
    let (service, starter) =
        MetadataService::prepare(settings, data, address.clone(), engine, Metrics::new()).unwrap();
    assert!(service.not_ready_reason().is_some());

    let serving = Tasks::default();
    let jobs = Tasks::default();
    let own_client = OwnClient {
        address: address.clone(),
        credentials: Credentials::none(),
    };
    let handlers = service.handlers(HandlerDependencies {
        token: None,
        audit: Default::default(),
        status: Arc::new(StatusSource {
            address: address.clone(),
            s3_address: None,
            metadata_disk: None,
            memory: None,
            certificates: Default::default(),
            has_backup_location: false,
        }),
        console: None,
        s3: Default::default(),
        own_client: own_client.clone(),
        environment: Environment::from_vars(Vec::<(String, String)>::new()),
        serving: serving.clone(),
        jobs: jobs.clone(),
    });
    let tls = Some(Arc::clone(service.tls()));
    let config = GrpcConfig::default();
    let grpc = serve_grpc(listener, config, Some(handlers), tls, serving.stop_token());
    serving.spawn("grpc", grpc);
    jobs.spawn("metadata", starter.run(jobs.stop_token()));
    service.wait_for_leader().await;
    assert_eq!(service.not_ready_reason(), None);
    service.start_jobs(own_client, &jobs);

    let builder = Builder::isolated().addresses([address]);
    let client = builder
        .credentials(Credentials::none())
        .connect()
        .await
        .unwrap();
    test(&client).await;
    client.close().await.unwrap();

    assert!(jobs.close(HANG_TIMEOUT).await);
    service.step_down().await;
    assert!(serving.close(HANG_TIMEOUT).await);
    service.close(HANG_TIMEOUT).await;
}

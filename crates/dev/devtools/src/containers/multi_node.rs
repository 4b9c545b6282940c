//! Tests `cluster.yml`: three metadata servers and three block nodes.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::Instant;

use super::compose::{Project, TOKEN_PREFIXES};
use super::quick_start::{Client, check_token_required};
use super::{Fixture, READY_TIMEOUT, bad_input, check_startup_time, eventually};

/// The addresses of the metadata servers and the block nodes, as reached from the Docker host.
const METADATA_HOSTS: [&str; 3] = ["172.30.74.11", "172.30.74.12", "172.30.74.13"];
const BLOCK_HOSTS: [&str; 3] = ["172.30.74.21", "172.30.74.22", "172.30.74.23"];

const USER: &str = "test-user";
const PASSWORD: &str = "a-password-of-our-own-4711";

/// The warning that MinIO logs about having a single drive.
const EXPECTED_WARNINGS: [&str; 1] = ["INFO: WARNING: Host local has more than 0 drives of set"];

/// Returns the project with MinIO's user name and password set.
pub(super) fn with_credentials(project: Project) -> Project {
    project
        .with("MINIO_ROOT_USER", USER)
        .with("MINIO_ROOT_PASSWORD", PASSWORD)
}

/// Runs the `cluster.yml` checks in order. A failure includes the container logs.
pub(super) async fn run_checks(fixture: &Fixture) -> Result<()> {
    no_default_password(fixture).await?;
    let project = with_credentials(fixture.multi_node());
    let result = run_steps(fixture, &project).await;
    project.attach_logs_on_error(result).await
}

async fn no_default_password(fixture: &Fixture) -> Result<()> {
    let without_credentials = fixture.multi_node();
    let output = without_credentials
        .run(&["docker-compose", "up", "-d"])
        .await?
        .expect_failure()?;
    output.expect_text("MINIO_ROOT_")?;
    let text = std::fs::read_to_string(fixture.deploy.join("cluster.yml"))?;
    ensure!(
        !text.contains("minioadmin"),
        "cluster.yml has a default password"
    );
    fixture
        .progress
        .passed("cluster.yml has no default password and names the variable to set");
    Ok(())
}

async fn run_steps(fixture: &Fixture, project: &Project) -> Result<()> {
    let key = ["docker-compose", "run", "--rm", "key"];
    project
        .run(&key)
        .await?
        .expect_success()?
        .expect_text("created the cluster key")?;
    unresolvable_member(fixture, project).await?;
    project.run(&key).await?.expect_success()?;
    let client = Client::new(fixture)?;
    let (up, ready) = tokio::join!(project.up(), wait_until_ready(&client));
    up?;
    let ready = check_startup_time(ready?)?;
    fixture.progress.passed(&format!(
        "cluster.yml: three metadata servers and three block nodes ({ready})"
    ));
    mount_without_leaking_secrets(project).await?;
    fixture
        .progress
        .passed("mount.sh exposes no secret in the process list");
    wait_for_three_block_nodes(&client).await?;
    client.round_trip("outside", USER, PASSWORD).await?;
    let cached = client.arustio(&["fs", "location", "/data/outside"]).await?;
    cached.expect_success()?.expect_text("172.30.74.2")?;
    fixture
        .progress
        .passed("a client on the host writes and reads, using the advertised addresses");
    project.check_logs_clean(&EXPECTED_WARNINGS).await?;
    fixture
        .progress
        .passed("no warnings or errors in the logs, except MinIO's about its single drive");
    for host in METADATA_HOSTS {
        check_token_required(fixture, &format!("{host}:7411")).await?;
    }
    block_nodes_have_no_key(fixture, project).await?;
    survives_one_server_down(fixture, project, &client).await?;
    project.down_and_up().await?;
    client.round_trip("after", USER, PASSWORD).await?;
    fixture
        .progress
        .passed("the cluster and its mount survive down and up");
    wait_until_ready(&client).await?;
    block_node_joins_after_rotation(fixture, project, &client).await
}

/// Checks that a metadata server logs a peer's address if it cannot resolve that address while
/// bootstrapping the cluster.
async fn unresolvable_member(fixture: &Fixture, project: &Project) -> Result<()> {
    let file = "services:\n  meta1:\n    environment:\n      ARUSTIO_CLUSTER__MEMBERS: \
                \"1=172.30.74.11:7411,2=nowhere.invalid:7411,3=172.30.74.13:7411\"\n";
    let misconfigured =
        bad_input::with_override(fixture, project, "cluster.yml", "members.yml", file)?;
    bad_input::expect_log_line(
        &misconfigured,
        "meta1",
        &["waiting", "nowhere.invalid:7411"],
    )
    .await?;
    fixture
        .progress
        .passed("an initial member waits for an unresolvable peer and logs its address");
    Ok(())
}

/// Waits until all six servers are ready. Returns how long that took.
async fn wait_until_ready(client: &Client) -> Result<Duration> {
    let started = Instant::now();
    for host in METADATA_HOSTS.into_iter().chain(BLOCK_HOSTS) {
        let is_ready = async || client.is_ready(host).await;
        eventually(&format!("{host} is ready"), READY_TIMEOUT, is_ready).await?;
    }
    Ok(started.elapsed())
}

async fn wait_for_three_block_nodes(client: &Client) -> Result<()> {
    eventually("three block nodes are serving", READY_TIMEOUT, async || {
        let nodes = client.arustio(&["admin", "node", "list"]).await?;
        Ok(nodes.code == 0 && nodes.stdout.matches("serves").count() == 3)
    })
    .await?;
    Ok(())
}

/// Checks that the cluster key is neither in a block node's files, including its volumes, nor in its
/// configuration, and that a process in its container has no access to the metadata.
async fn block_nodes_have_no_key(fixture: &Fixture, project: &Project) -> Result<()> {
    let paths = ["cluster.key", "container.dump"].map(|name| fixture.dir.join(name));
    let key = paths[0].to_string_lossy();
    let dump = paths[1].to_string_lossy();
    let source = format!(
        "{}:/etc/arustio/cluster.key",
        project.container("meta1").await?
    );
    project
        .run(&["docker", "cp", &source, &key])
        .await?
        .expect_success()?;
    // meta1 shows that the search finds the key where it is.
    for service in ["meta1", "block1", "block2", "block3"] {
        let id = project.container(service).await?;
        let export = format!("{{ docker inspect {id}; docker cp {id}:/ -; }} >'{dump}'");
        project.shell(&export).await?.expect_success()?;
        let search = project.run(&["grep", "-qaFf", &key, &dump]).await?;
        let list = [
            "docker",
            "exec",
            &id,
            "arustio",
            "--server",
            "172.30.74.11:7411",
            "fs",
            "list",
        ];
        let list = project.run(&list).await?;
        if service == "meta1" {
            search.expect_success()?;
            list.expect_success()?;
        } else {
            ensure!(search.code == 1, "{service} can read the cluster key");
            list.expect_unauthenticated()?;
        }
    }
    fixture
        .progress
        .passed("the block containers can neither read the cluster key nor list the mounts");
    Ok(())
}

/// Checks that `up` issues a working join token after a key rotation, which revokes the earlier ones.
async fn block_node_joins_after_rotation(
    fixture: &Fixture,
    project: &Project,
    client: &Client,
) -> Result<()> {
    client
        .arustio(&["admin", "rotate-key"])
        .await?
        .expect_success()?;
    let wipe = "docker-compose rm --stop --force block3\n\
                docker volume rm \"${COMPOSE_PROJECT_NAME}_block3-data\"";
    project.shell(wipe).await?.expect_success()?;
    project.up().await?;
    wait_until_ready(client).await?;
    wait_for_three_block_nodes(client).await?;
    client.round_trip("rotated", USER, PASSWORD).await?;
    fixture
        .progress
        .passed("after a key rotation, a block node with an empty volume joins at the next up");
    Ok(())
}

/// Runs `mount.sh` while scanning the command lines of all processes for the password and for tokens.
async fn mount_without_leaking_secrets(project: &Project) -> Result<()> {
    let mount = project.mount();
    let watch = async {
        loop {
            if let Some(line) = command_line_with_secret() {
                return line;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        mounted = mount => {
            mounted?.expect_success()?.expect_text("mounted s3://arustio on /data")?;
            Ok(())
        }
        line = watch => bail!("a secret is visible in the process list: {line}"),
    }
}

fn command_line_with_secret() -> Option<String> {
    let processes = std::fs::read_dir("/proc").ok()?;
    processes.flatten().find_map(|process| {
        let line = std::fs::read(process.path().join("cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        let has_token = TOKEN_PREFIXES.iter().any(|prefix| line.contains(prefix));
        (has_token || line.contains(PASSWORD)).then_some(line)
    })
}

/// Checks that the cluster keeps working with two of its three metadata servers.
async fn survives_one_server_down(
    fixture: &Fixture,
    project: &Project,
    client: &Client,
) -> Result<()> {
    project
        .run(&["docker-compose", "kill", "meta1"])
        .await?
        .expect_success()?;
    let result = client.round_trip("one-less", USER, PASSWORD).await;
    result.context("with one metadata server down")?;
    project
        .run(&["docker-compose", "start", "meta1"])
        .await?
        .expect_success()?;
    fixture
        .progress
        .passed("a client on the host still writes and reads after meta1 is killed");
    Ok(())
}

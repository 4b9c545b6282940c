//! Tests `cluster.yml`: three metadata servers and three block nodes.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::compose::Project;
use super::quick_start::Client;
use super::{Fixture, READY_TIMEOUT, bad_input, check_startup_time, eventually};

/// The addresses of the metadata servers, as reached from the Docker host.
const SERVERS: &str = "172.30.74.11:7411,172.30.74.12:7411,172.30.74.13:7411";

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
    let client = Client::new(fixture, SERVERS)?;
    let (up, ready) = tokio::join!(project.up(), wait_until_ready(&client));
    up?;
    let ready = check_startup_time(ready?)?;
    fixture.progress.passed(&format!(
        "cluster.yml: three metadata servers and three block nodes ({ready})"
    ));
    mount_without_leaking_password(project).await?;
    fixture
        .progress
        .passed("mount.sh exposes no secret in the process list");
    client.round_trip("outside", USER, PASSWORD).await?;
    fixture
        .progress
        .passed("a client on the host writes and reads, using the advertised addresses");
    project.check_logs_clean(&EXPECTED_WARNINGS).await?;
    fixture
        .progress
        .passed("no warnings or errors in the logs, except MinIO's about its single drive");
    survives_one_server_down(fixture, project, &client).await?;
    project.down_and_up().await?;
    client.round_trip("after", USER, PASSWORD).await?;
    fixture
        .progress
        .passed("the cluster and its mount survive down and up");
    Ok(())
}

/// Checks that a metadata server logs a peer's address if it cannot resolve that address while
/// bootstrapping the cluster.
async fn unresolvable_member(fixture: &Fixture, project: &Project) -> Result<()> {
    let file = "services:\n  meta1:\n    environment:\n      ARUSTIO_CLUSTER__MEMBERS: \
                \"1=172.30.74.11:7411,2=nowhere.invalid:7411,3=172.30.74.13:7411\"\n";
    let files = ("cluster.yml", "members.yml");
    let misconfigured = bad_input::with_override(fixture, project, files, file)?;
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

/// Waits until all three block nodes are listed as serving, which also requires a leader. Returns
/// how long that took.
async fn wait_until_ready(client: &Client) -> Result<Duration> {
    eventually("three block nodes are serving", READY_TIMEOUT, async || {
        let nodes = client.arustio(&["admin", "node", "list"]).await?;
        Ok(nodes.code == 0 && nodes.stdout.matches("serves").count() == 3)
    })
    .await
}

/// Runs `mount.sh` while scanning the command lines of all processes for the password.
async fn mount_without_leaking_password(project: &Project) -> Result<()> {
    let mount = project.mount();
    let watch = async {
        loop {
            if let Some(line) = command_line_with(PASSWORD) {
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
        line = watch => bail!("the password is visible in the process list: {line}"),
    }
}

fn command_line_with(secret: &str) -> Option<String> {
    let processes = std::fs::read_dir("/proc").ok()?;
    processes.flatten().find_map(|process| {
        let line = std::fs::read(process.path().join("cmdline")).ok()?;
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        line.contains(secret).then_some(line)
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

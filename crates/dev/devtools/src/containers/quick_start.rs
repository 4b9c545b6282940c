//! Tests the quick start as documented in its Compose file and the README, and the steps that a
//! user typically takes next.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use object_store::ObjectStoreExt as _;
use object_store::path::Path as ObjectPath;

use super::compose::{self, BUCKET, CommandOutput, Project, STORE_ENDPOINT};
use super::{Fixture, READY_TIMEOUT, check_startup_time, eventually};

/// MinIO's default user name and password, which only the quick start uses.
pub(super) const USER: &str = "minioadmin";

/// Warnings that MinIO logs even in a clean run: about the default credentials, and about having a
/// single drive.
pub(super) const EXPECTED_WARNINGS: [&str; 2] = [
    "Detected default credentials",
    "INFO: WARNING: Host local has more than 0 drives of set",
];

/// Runs the quick start checks in order. A failure includes the container logs.
pub(super) async fn run_checks(fixture: &Fixture) -> Result<()> {
    let project = fixture.quick_start();
    let result = run_steps(fixture, &project).await;
    project.attach_logs_on_error(result).await
}

async fn run_steps(fixture: &Fixture, project: &Project) -> Result<()> {
    run_documented_commands(fixture, project).await?;
    round_trip_through_bucket(fixture, project).await?;
    copy_inside_container(fixture, project).await?;
    client_on_host(fixture, project).await?;
    check_token_required(fixture, "127.0.0.1:7411").await?;
    repeat_up_and_mount(fixture, project).await?;
    project.check_logs_clean(&EXPECTED_WARNINGS).await?;
    fixture.progress.passed(
        "no warnings or errors in the logs, except MinIO's about its password and single \
             drive",
    );
    super::sidecar::run_checks(fixture).await?;
    restart_keeps_data(fixture, project).await?;
    start_over_without_volumes(fixture, project).await
}

/// Runs the three quick start commands verbatim, and concurrently measures how long the server
/// takes to become ready.
async fn run_documented_commands(fixture: &Fixture, project: &Project) -> Result<()> {
    let output = project.shell("docker-compose up -d\nsleep 10\n./local/mount.sh");
    let client = Client::new(fixture)?;
    let ready = eventually("the server is ready", READY_TIMEOUT, async || {
        client.is_ready("127.0.0.1").await
    });
    let (output, ready) = tokio::join!(output, ready);
    output?
        .expect_success()?
        .expect_text("mounted s3://arustio on /data")?;
    let ready = check_startup_time(ready?)?;
    fixture.progress.passed(&format!(
        "docker-compose up -d; sleep 10; ./local/mount.sh ({ready})"
    ));
    // Run it in a pseudo-terminal, as when a user types it.
    let list = "docker-compose exec arustio arustio fs list";
    let list = ["script", "-qec", list, "/dev/null"];
    project
        .run(&list)
        .await?
        .expect_success()?
        .expect_text("on /data")?;
    fixture
        .progress
        .passed("docker-compose exec arustio arustio fs list shows /data");
    let console = tokio::net::TcpStream::connect("127.0.0.1:9001").await;
    console.context("cannot connect to the MinIO console")?;
    fixture
        .progress
        .passed("the MinIO console accepts connections on port 9001");
    Ok(())
}

/// Returns the command line that runs the CLI with `args` inside the server's container.
fn arustio<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [
        &["docker-compose", "exec", "-T", "arustio", "arustio"],
        args,
    ]
    .concat()
}

async fn round_trip_through_bucket(fixture: &Fixture, project: &Project) -> Result<()> {
    let bucket = compose::bucket(USER, USER)?;
    let copy = [
        "fs",
        "copy-from-local",
        "/usr/local/bin/arustio",
        "/data/in",
    ];
    project.run(&arustio(&copy)).await?.expect_success()?;
    let found = bucket.head(&ObjectPath::from("in")).await;
    let found = found.context("the file that was copied in is not in the bucket")?;
    ensure!(found.size > 0, "the object in the bucket is empty");
    fixture
        .progress
        .passed("a file copied in through Arustio is in the bucket");
    let key = ObjectPath::from("from-outside.txt");
    bucket.put(&key, "put into the bucket".into()).await?;
    project
        .run(&arustio(&["fs", "sync", "/data"]))
        .await?
        .expect_success()?;
    let output = project.run(&arustio(&["fs", "ls", "/data"])).await?;
    output.expect_success()?.expect_text("from-outside.txt")?;
    let output = project
        .run(&arustio(&["fs", "cat", "/data/from-outside.txt"]))
        .await?;
    output
        .expect_success()?
        .expect_text("put into the bucket")?;
    fixture
        .progress
        .passed("an object written directly to the bucket is visible through Arustio");
    Ok(())
}

/// Checks that `copy-to-local` can write under `/data` inside the container, as the user that the
/// server runs as.
async fn copy_inside_container(fixture: &Fixture, project: &Project) -> Result<()> {
    let bytes = random_bytes(64 << 20);
    let bucket = compose::bucket(USER, USER)?;
    let key = ObjectPath::from("bigfile.bin");
    bucket.put(&key, bytes.clone().into()).await?;
    project
        .run(&arustio(&["fs", "sync", "/data"]))
        .await?
        .expect_success()?;
    let command_line =
        "docker-compose exec arustio arustio fs copy-to-local /data/bigfile.bin /data/bigfile.bin";
    project
        .run(&["script", "-qec", command_line, "/dev/null"])
        .await?
        .expect_success()?;
    let target = fixture.dir.join("bigfile.bin");
    let container = project.container("arustio").await?;
    let from = format!("{container}:/data/bigfile.bin");
    let to = target.to_str().context("the path is not valid UTF-8")?;
    project
        .run(&["docker", "cp", &from, to])
        .await?
        .expect_success()?;
    ensure!(
        std::fs::read(&target)? == bytes,
        "the copy in the container differs from the object"
    );
    fixture.progress.passed(
        "arustio fs copy-to-local /data/bigfile.bin /data/bigfile.bin copies 64 MiB in the \
             container",
    );
    Ok(())
}

/// Returns `length` pseudorandom bytes from a fixed seed.
fn random_bytes(length: usize) -> Vec<u8> {
    use rand::{RngCore as _, SeedableRng as _};
    let mut bytes = vec![0; length];
    rand::rngs::StdRng::seed_from_u64(46).fill_bytes(&mut bytes);
    bytes
}

/// A client that runs on the host, outside the containers. It has no address or token other than
/// those that `mount.sh` stored.
pub(super) struct Client {
    bin_dir: PathBuf,
    home: PathBuf,
    dir: PathBuf,
}

impl Client {
    /// Creates a client whose configuration maps MinIO's in-container endpoint to the one published
    /// on the host.
    pub(super) fn new(fixture: &Fixture) -> Result<Self> {
        let home = fixture.config_home();
        std::fs::create_dir_all(home.join("arustio"))?;
        let map = format!("[ufs.endpoint_map]\n\"http://minio:9000\" = \"{STORE_ENDPOINT}\"\n");
        std::fs::write(home.join("arustio").join("config.toml"), map)?;
        Ok(Self {
            bin_dir: fixture.bin_dir.clone(),
            home,
            dir: fixture.dir.clone(),
        })
    }

    /// Runs the host's `arustio` CLI with `args`.
    pub(super) async fn arustio(&self, args: &[&str]) -> Result<CommandOutput> {
        let program = self.bin_dir.join("arustio");
        let home = self.home.to_str().context("the path is not valid UTF-8")?;
        let project = Project::new(&self.dir, "outside");
        let project = project.with("XDG_CONFIG_HOME", home);
        let program = program.to_str().context("the path is not valid UTF-8")?;
        project.run(&[&[program], args].concat()).await
    }

    /// Returns whether the server at the IP address `host` reports that it is ready.
    pub(super) async fn is_ready(&self, host: &str) -> Result<bool> {
        let program = self.bin_dir.join("arustio-server");
        let program = program.to_str().context("the path is not valid UTF-8")?;
        let project = Project::new(&self.dir, "outside");
        let project = project.with("ARUSTIO_HTTP__LISTEN", &format!("{host}:7413"));
        let health = project.run(&[program, "health", "--ready"]).await?;
        Ok(health.code == 0)
    }

    /// Writes a file, checks its contents in the bucket, and reads it back.
    pub(super) async fn round_trip(&self, name: &str, user: &str, password: &str) -> Result<()> {
        let bytes = random_bytes(10 << 20);
        let from = self.dir.join(format!("{name}.from"));
        let to = self.dir.join(format!("{name}.to"));
        std::fs::write(&from, &bytes)?;
        let _ = std::fs::remove_file(&to);
        let from = from.to_str();
        let to = to.to_str();
        let (from, to) = from.zip(to).context("the path is not valid UTF-8")?;
        let path = format!("/data/{name}");
        self.arustio(&["fs", "copy-from-local", from, &path])
            .await?
            .expect_success()?;
        let key = ObjectPath::from(name);
        let object = compose::bucket(user, password)?.get(&key).await?;
        ensure!(
            object.bytes().await? == bytes,
            "the object in bucket {BUCKET} differs from the file that was written"
        );
        self.arustio(&["fs", "copy-to-local", &path, to])
            .await?
            .expect_success()?;
        ensure!(
            std::fs::read(to)? == bytes,
            "the file that was read back differs"
        );
        Ok(())
    }
}

async fn client_on_host(fixture: &Fixture, project: &Project) -> Result<()> {
    let client = Client::new(fixture)?;
    client.round_trip("outside", USER, USER).await?;
    // The file is now cached on the server, which is listed under its advertised address.
    let cached = client.arustio(&["fs", "location", "/data/outside"]).await?;
    cached.expect_success()?.expect_text("127.0.0.1:7411")?;
    let output = project.run(&arustio(&["fs", "ls", "/data"])).await?;
    output.expect_success()?.expect_text("outside")?;
    fixture.progress.passed(
        "mount.sh logged in the host's CLI, which writes and reads using [ufs.endpoint_map]",
    );
    Ok(())
}

/// Checks that `server` rejects a client on the host that has no token, and accepts the same client
/// with the token file that `mount.sh` wrote.
pub(super) async fn check_token_required(fixture: &Fixture, server: &str) -> Result<()> {
    let mut client = Client::new(fixture)?;
    let token_file = client.home.join("arustio/compose.token");
    let token_file = token_file.to_string_lossy();
    client.home = fixture.dir.join("not-logged-in");
    for command in [vec!["fs", "list"], vec!["admin", "user", "list"]] {
        let args = [&["--server", server], command.as_slice()].concat();
        let output = client.arustio(&args).await?;
        output.expect_unauthenticated()?.expect_text("token")?;
        let args = [&["--token-file", &*token_file], args.as_slice()].concat();
        client.arustio(&args).await?.expect_success()?;
    }
    fixture.progress.passed(&format!(
        "{server} rejects a client without a token, and accepts it with one"
    ));
    Ok(())
}

/// Checks that `up` and `mount.sh` are idempotent.
async fn repeat_up_and_mount(fixture: &Fixture, project: &Project) -> Result<()> {
    let before = project.container("arustio").await?;
    project.up().await?;
    ensure!(
        project.container("arustio").await? == before,
        "a second up recreated the container"
    );
    let token_file = fixture.config_home().join("arustio/compose.token");
    let token = std::fs::read(&token_file)?;
    let twice = project.mount().await?.expect_success()?;
    twice.expect_text("is mounted")?.expect_one_line()?;
    ensure!(
        std::fs::read(&token_file)? == token,
        "a second mount.sh replaced the token"
    );
    fixture
        .progress
        .passed("a second up changes nothing; a second mount.sh reports the existing mount");
    Ok(())
}

/// Checks that the server shuts down gracefully on SIGTERM, and that the data survives `down` and
/// `up`.
async fn restart_keeps_data(fixture: &Fixture, project: &Project) -> Result<()> {
    let container = project.container("arustio").await?;
    let stop = ["docker-compose", "stop", "arustio"];
    let started = tokio::time::Instant::now();
    project.run(&stop).await?.expect_success()?;
    let took = started.elapsed().as_secs_f64();
    let code = ["docker", "inspect", "-f", "{{.State.ExitCode}}", &container];
    let code = project.run(&code).await?.expect_success()?;
    ensure!(
        code.stdout.trim() == "0",
        "the server exited with code {} after SIGTERM",
        code.stdout.trim()
    );
    let logs = project.logs().await?;
    ensure!(
        logs.contains("stopped"),
        "the server did not shut down gracefully"
    );
    fixture.progress.passed(&format!(
        "SIGTERM stops the server gracefully, with exit code 0, in {took:.1} s"
    ));

    project.down_and_up().await?;
    let client = Client::new(fixture)?;
    let target = fixture.dir.join("survived");
    let to = target.to_str().context("the path is not valid UTF-8")?;
    client
        .arustio(&["fs", "copy-to-local", "/data/outside", to])
        .await?
        .expect_success()?;
    ensure!(
        std::fs::read(&target)? == random_bytes(10 << 20),
        "the file differs after down and up"
    );
    project.check_logs_clean(&EXPECTED_WARNINGS).await?;
    fixture
        .progress
        .passed("the mount, bucket and data survive down and up, with no new warnings");
    Ok(())
}

/// Checks that the quick start works again after `down --volumes`, which invalidates the host's
/// login.
async fn start_over_without_volumes(fixture: &Fixture, project: &Project) -> Result<()> {
    project.remove().await?;
    project.up().await?;
    let client = Client::new(fixture)?;
    eventually("the server is ready", READY_TIMEOUT, async || {
        client.is_ready("127.0.0.1").await
    })
    .await?;
    let stale = client.arustio(&["fs", "list"]).await?;
    stale
        .expect_unauthenticated()?
        .expect_text("arustio logout")?;
    let mounted = project.mount().await?.expect_success()?;
    mounted.expect_text("mounted s3://arustio on /data")?;
    client.round_trip("again", USER, USER).await?;
    fixture
        .progress
        .passed("after down --volumes, the old token is rejected and mount.sh logs in again");
    Ok(())
}

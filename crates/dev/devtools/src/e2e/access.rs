//! Checks that the cluster rejects an anonymous caller and a user without a grant.

use anyhow::{Context as _, Result, bail, ensure};
use arustio_admin::NewUser;
use arustio_client::{Builder, ClientConfig, ErrorKind, FileSystem as _, FsPath, MkdirOptions};
use arustio_testkit::cluster::add_user;
use arustio_transport::credentials::Credentials;
use arustio_types::token::METADATA_NAME;

use super::compare;
use super::files::{BIG_FILE, TREE_DIR};
use super::fixture::{Fixture, MOUNT, close, connect};
use super::table::StepCounters;

const GUEST: &str = "guest";
/// After the user has received a `read` grant, it reads every `SAMPLE_INTERVAL`-th file.
const SAMPLE_INTERVAL: usize = 100;

pub(crate) async fn run_steps(fixture: &mut Fixture) -> Result<()> {
    fixture.step("reject callers without access", run).await
}

async fn run(fixture: &mut Fixture) -> Result<StepCounters> {
    let file = FsPath::new(&format!("{MOUNT}/{TREE_DIR}/{BIG_FILE}"))?;
    let token = add_user(&fixture.admin()?, NewUser::new(GUEST)).await?;

    // Explicit credentials, because a client without any would find the servers' local tokens.
    let trust = ClientConfig::new().token(&*token).credentials()?.trust();
    let trust = trust.context("the token names no CA")?;
    let tls = Credentials::from_trust(METADATA_NAME, move || trust.clone());
    for (transport, credentials) in [("plaintext", Credentials::none()), ("TLS", tls)] {
        let builder = Builder::isolated().addresses(fixture.cluster.plan().metadata());
        let open = async {
            builder
                .credentials(credentials)
                .connect()
                .await?
                .open(&file)
                .await
        };
        expect_error(open.await, ErrorKind::Unauthenticated)
            .with_context(|| format!("an anonymous read over {transport}"))?;
    }

    // A mount without a grant is invisible.
    let fs = connect(&fixture.cluster, &token).await?;
    expect_error(fs.open(&file).await, ErrorKind::NotFound).context("a read without a grant")?;

    // The same client succeeds with a grant, but only within it.
    let grant = ["admin", "grant", GUEST, MOUNT, "read"];
    let mut counters = fixture.arustio_as_admin(&grant).await?.counters();
    fs.open(&file).await?;
    let sample = fixture.model.sample(SAMPLE_INTERVAL, 0);
    counters += compare::verify_reads(&fs, &sample).await?.0;
    let directory = FsPath::new(MOUNT)?.join(GUEST)?;
    let created = fs.mkdir(&directory, MkdirOptions::new()).await;
    expect_error(created, ErrorKind::PermissionDenied).context("a change with a read grant")?;
    close(fs, &mut counters).await?;
    Ok(counters)
}

fn expect_error<T>(result: arustio_client::Result<T>, expected: ErrorKind) -> Result<()> {
    let Err(error) = result else {
        bail!("it succeeded, but must fail with {expected:?}");
    };
    ensure!(error.kind() == expected, "expected {expected:?}: {error}");
    Ok(())
}

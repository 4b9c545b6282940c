//! `cargo xtask test stores`: tests the S3 backend against real servers, the Azure and GCS backends
//! against their emulators, and the Hugging Face backend against the Hub.

use anyhow::Result;
use clap::Args;

use crate::rocksdb::RocksDb;
use crate::shell::{Cmd, Exit, find_program};
use crate::{emulators, setup};

/// The test target that needs the emulators. `cargo test` runs it only if it is named.
pub(crate) const TEST_TARGET: &str = "stores";
/// The module of the tests that only `--all` runs.
pub(crate) const FULL_TESTS: &str = "compatibility::full::";
/// The Hub that the tests use unless `HF_ENDPOINT` is set.
const DEFAULT_HUB: &str = "https://huggingface.co";

/// Test against real S3 servers and emulators, or against the store in `ARUSTIO_TEST_STORE`.
#[derive(Debug, Default, Args)]
pub(crate) struct Stores {
    /// Run only the tests whose names contain this text, and not the model test
    filter: Option<String>,
    /// Also test Ceph, Garage, and MinIO with versioning, Object Lock and a limited policy
    #[arg(long)]
    all: bool,
}

impl Stores {
    /// Runs the tests. Without the Hub, runs the others and then fails as unsupported.
    pub(crate) fn run(&self) -> Result<()> {
        let env = setup::ensure_build_tools(RocksDb::Prebuilt)?;
        let stores = Cmd::cargo("test --workspace --test").arg(TEST_TARGET);
        let stores = stores.quiet_env(&env);
        if std::env::var_os("ARUSTIO_TEST_STORE").is_some() {
            let test = "configured_store_works -- --include-ignored --nocapture";
            return stores.words(test).print_and_run();
        }
        emulators::install()?;
        let mut stores = stores.args(&self.filter).arg("--");
        if self.all {
            emulators::install_garage_and_ceph()?;
        } else {
            stores = stores.args(["--skip", FULL_TESTS]);
        }
        let hub = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| DEFAULT_HUB.to_owned());
        let skips_hub = self.filter.as_deref() != Some(FULL_TESTS) && is_unreachable(&hub);
        let skipped = if skips_hub { "--skip hub::" } else { "" };
        stores.words(skipped).print_and_run()?;
        if self.filter.is_none() {
            for store in ["azure", "data-lake", "gcs"] {
                Cmd::cargo("test --workspace --test library model::")
                    .env("ARUSTIO_MODEL_STORE", store)
                    .env("ARUSTIO_MODEL_STEPS", "1000")
                    .quiet_env(&env)
                    .print_and_run()?;
            }
        }
        if skips_hub {
            let reason = "the tests of real models need the Hugging Face Hub, which is \
                          unreachable; set HF_ENDPOINT to use a mirror. The other tests passed";
            return Err(Exit::unsupported(reason).into());
        }
        Ok(())
    }
}

/// Returns whether `url` sends no HTTP response. An error status counts as a response, so that a
/// change of the Hub fails the tests. Without curl, `url` is assumed to be reachable.
fn is_unreachable(url: &str) -> bool {
    let request = Cmd::new("curl").words("--silent --head --max-time 10 --url");
    find_program("curl").is_some() && request.arg(url).read().is_err()
}

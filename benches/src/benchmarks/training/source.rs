//! What `workers.py` reads from: the store, a local directory, or an interface of Arustio.

use anyhow::{Context as _, Result};
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};

use crate::fixture::{BUCKET, Fixture};
use crate::mounter::{Host, Mounted, Mounter};

/// How the workers read from Arustio.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Interface {
    Fuse,
    Python,
    S3,
}

/// Access to the bucket for one job.
#[derive(Debug)]
pub(super) struct Source {
    /// The `source` in the job's description.
    pub(super) address: Value,
    pub(super) mounted: Option<Mounted>,
}

impl Source {
    /// Returns the store itself.
    pub(super) fn store(fixture: &Fixture) -> Self {
        let address = json!({
            "endpoint": fixture.endpoint(),
            "access_key_id": ACCESS_KEY,
            "secret_access_key": SECRET_KEY,
            "root": format!("/{BUCKET}"),
        });
        Self {
            address,
            mounted: None,
        }
    }

    /// Writes the synthetic objects `keys` to a local directory, and returns that directory. The
    /// files stay in the page cache.
    pub(super) fn local(fixture: &Fixture, keys: &[String], file_bytes: u32) -> Result<Self> {
        let root = fixture.path("local");
        for key in keys {
            let path = root.join(key);
            std::fs::create_dir_all(path.parent().context("a key has no directory")?)?;
            let mut contents = key.as_bytes().to_vec();
            contents.resize(file_bytes as usize, 0);
            std::fs::write(&path, contents)?;
        }
        Ok(Self {
            address: json!({"root": root}),
            mounted: None,
        })
    }

    /// Opens `interface` on the block node's host.
    pub(super) async fn open(fixture: &Fixture, interface: Interface) -> Result<Self> {
        let mut address = match interface {
            Interface::Fuse => return Self::mount(fixture, Host::BlockNode).await,
            Interface::Python => json!({"server": fixture.cli().server()}),
            Interface::S3 => fixture.measure(&["s3", "credentials"]).await?,
        };
        address["root"] = "/data".into();
        Ok(Self {
            address,
            mounted: None,
        })
    }

    /// Starts a new FUSE mount, for which the kernel has cached nothing.
    pub(super) async fn mount(fixture: &Fixture, host: Host) -> Result<Self> {
        let mounted = Mounter::Arustio.mount(fixture, host).await?;
        Ok(Self {
            address: json!({"root": mounted.dir}),
            mounted: Some(mounted),
        })
    }
}

//! Replaces a running mount with a new process, without interrupting its applications.
//!
//! No state is handed over, so the two processes then behave as two hosts. The new one therefore
//! waits until the old one has no file that it would show differently.

use std::io;
use std::path::Path;
use std::time::Duration;

use arustio_client::FsError;
use arustio_client_core::system_mounts::{SystemMount, system_mounts};
use arustio_fuse::{Mount, find_mount};
use arustio_types::FsPath;

use super::control::{Channel, Description, MountProcess, Request};
use super::failed;
use crate::args::FuseMountArgs;
use crate::args::help::REMOUNT_OPTION;
use crate::output::printable;

/// The running mount that this process will replace.
#[derive(Debug)]
pub(super) struct Predecessor {
    /// `None` if `--force` replaces a process that cannot be queried.
    channel: Option<Channel>,
    mount: SystemMount,
    is_forced: bool,
    /// The address of its metrics port, which it closes when it is replaced.
    pub(super) metrics_address: Option<String>,
    /// The socket names of its process, and of the running ones that it has replaced.
    pub(super) sockets: Vec<String>,
}

impl Predecessor {
    /// Checks that a mount of `path` may replace `old`. Returns `None` if its process has died.
    pub(super) async fn find(
        old: &SystemMount,
        path: &FsPath,
        args: &FuseMountArgs,
    ) -> Result<Option<Self>, FsError> {
        let dir = &old.path;
        let reject = |message: String| failed(io::ErrorKind::AlreadyExists, dir, message);
        let channel = match MountProcess::find(dir).await {
            Ok(MountProcess::Dead) => {
                // Its path leads through the dead mount, so it cannot be unmounted by itself.
                let advice = "run `arustio fuse unmount --lazy`, and then mount both again";
                return check_no_inner_mount(old, advice).map(|()| None);
            }
            Ok(MountProcess::Connected(channel)) => Ok(channel),
            Ok(MountProcess::Unreachable) => Err(reject(
                "the process of this mount is in another network namespace".to_owned(),
            )),
            Err(error) => Err(error),
        };
        if old.source != path.as_str() || old.root != Path::new("/") {
            return Err(reject(format!(
                "{} is already mounted there; run `arustio fuse unmount` first",
                printable(&old.source)
            )));
        }
        if args.mount_helper && !args.has_option(REMOUNT_OPTION) {
            let message = "already mounted; replace its process with `mount -o remount`";
            return Err(reject(message.to_owned()));
        }
        check_no_inner_mount(old, "unmount that first")?;
        let mut channel = match channel {
            Err(error) if !args.force => return Err(refused(&error, dir)),
            channel => channel.ok(),
        };
        let mut description = Description::default();
        let mut sockets = Vec::new();
        if let Some(channel) = &mut channel {
            description = channel.describe().await?;
            let earlier = channel.predecessors(&description).await;
            sockets.extend(earlier.into_iter().map(|earlier| earlier.name));
            sockets.push(channel.name.clone());
        }
        if description.is_service && !args.systemd && !args.force {
            let message = "systemd runs this mount, and would not supervise the new process; \
                           replace it with `systemctl reload`";
            return Err(reject(message.to_owned()));
        }
        Ok(Some(Self {
            channel,
            mount: old.clone(),
            is_forced: args.force,
            metrics_address: description.metrics_address,
            sockets,
        }))
    }

    /// Waits for at most `timeout` until the old mount has published its files, and then puts `mount`
    /// in its place at `dir`.
    pub(super) async fn replace(
        mut self,
        mount: &mut Mount,
        dir: &Path,
        timeout: Duration,
    ) -> Result<(), FsError> {
        if let Some(channel) = self.channel.as_mut().filter(|_| !self.is_forced) {
            let prepared = channel.call(&Request::PrepareReplacement(timeout)).await;
            let () = prepared.map_err(|error| refused(&error, dir))?;
        }
        if find_mount(dir).ok().flatten() != Some(self.mount) {
            let message = "another command has replaced or unmounted it; run this one again";
            let error = failed(io::ErrorKind::ResourceBusy, dir, message.to_owned());
            return Err(error.during("replace the mount at"));
        }
        mount
            .replace(dir)
            .map_err(|error| unsupported(&error, dir))?;
        if let Some(channel) = &mut self.channel {
            // An idle process exits as soon as it is detached.
            let _may_have_exited: Result<(), _> = channel.call(&Request::Replaced).await;
        }
        Ok(())
    }
}

/// Fails if another file system is mounted inside `old`. Detaching it would send its files to the store.
fn check_no_inner_mount(old: &SystemMount, advice: &str) -> Result<(), FsError> {
    let reject = |message| failed(io::ErrorKind::AlreadyExists, &old.path, message);
    let table = system_mounts().map_err(|error| reject(error.to_string()))?;
    let mut later = table.iter().skip_while(|it| it.id != old.id).skip(1);
    match later.find(|it| it.path.starts_with(&old.path)) {
        Some(inner) => Err(reject(format!(
            "a replacement would also detach the mount at {}; {advice}",
            inner.path.display()
        ))),
        None => Ok(()),
    }
}

fn refused(error: &FsError, dir: &Path) -> FsError {
    let message = format!(
        "{}. The old mount keeps running; pass --force to replace it anyway",
        error.message()
    );
    let error = FsError::new(error.kind(), message);
    error
        .at_text(&dir.to_string_lossy())
        .during("replace the mount at")
}

/// Returns the error for a replacement that the kernel has rejected with `error`.
pub(super) fn unsupported(error: &io::Error, dir: &Path) -> FsError {
    let message = format!(
        "{error}; replacing a running mount needs root and Linux 6.5 or later. The old mount keeps \
         running; to restart it, run `arustio fuse unmount` first"
    );
    failed(error.kind(), dir, message).during("replace the mount at")
}

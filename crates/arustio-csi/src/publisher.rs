//! Publishes volumes on this node, replaces their crashed mounts, and unpublishes them.
//!
//! Each mount point has a lock, which is held for a whole operation, so repeated and concurrent
//! requests run one after the other. The table of those locks is only an index of the volumes'
//! directories, from which a restarted driver rebuilds it. Any operation can be interrupted, and is
//! then completed by kubelet's retry or by [`Publisher::repair`].

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::net::UnixListener;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use crate::events::EventRecorder;
use crate::handoff::{Handoff, STILL_MOVING};
use crate::status::{cannot, failure};
use crate::volume_dir::{VolumeDir, VolumeRecord};
use crate::{fuse, socket};

/// How long a new volume waits for the mounter. Together with [`HANDOFF_TIMEOUT`], it is below
/// kubelet's timeout of two minutes, so that the user sees the driver's error.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one attempt waits to replace a crashed mount. It is short because it delays unpublishing.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(45);
/// How long unpublishing waits for pending uploads, or for the next report that moves are still in
/// progress. The FUSE process continues them afterward.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);
const START_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const REPAIR_BACKOFF: Duration = Duration::from_secs(5);
/// Each volume takes memory and disk space of the node that no quota of its user counts.
const MAX_VOLUMES_PER_POD: usize = 16;

const REPLACED_MESSAGE: &str = "its process crashed or exceeded its memory limit, and was \
    replaced. Writes that were not yet uploaded are lost, and files that were open fail with \
    ENOTCONN. Restart the containers that do not mount the volume with \
    `mountPropagation: HostToContainer`";
const UNCONFIRMED_MESSAGE: &str = "its process exited without confirming its uploads, so the last \
    writes may be lost";

/// The lock of one mount point, with the volume that is published there.
type Slot = Arc<Mutex<Option<VolumeDir>>>;

/// The volumes of this node.
#[derive(Debug)]
pub(crate) struct Publisher {
    state_dir: PathBuf,
    mounter_socket: PathBuf,
    events: EventRecorder,
    slots: parking_lot::Mutex<HashMap<PathBuf, Slot>>,
    /// Held while a pod's volumes are counted and one is added. It is taken after a slot's lock.
    admission: parking_lot::Mutex<()>,
    /// Excludes a second driver from `state_dir`.
    _lock: File,
}

impl Publisher {
    /// Creates `state_dir` if necessary, and loads the volumes in it.
    pub(crate) fn open(
        state_dir: &Path,
        mounter_socket: PathBuf,
        events: EventRecorder,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(state_dir)?;
        // This is what protects the tokens from the other users of the node and of the mounter pod.
        fs::set_permissions(state_dir, Permissions::from_mode(0o700))?;
        let lock = File::open(state_dir)?;
        lock.try_lock().context("another node driver uses it")?;
        let mut slots = HashMap::new();
        for entry in fs::read_dir(state_dir)? {
            let path = entry?.path();
            match VolumeDir::open(path.clone()) {
                Ok(dir) => {
                    slots.insert(dir.record.target.clone(), Arc::new(Mutex::new(Some(dir))));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    VolumeDir::remove_incomplete(&path)?;
                }
                Err(error) => tracing::warn!("ignoring {}: {error}", path.display()),
            }
        }
        Ok(Self {
            state_dir: state_dir.to_owned(),
            mounter_socket,
            events,
            slots: parking_lot::Mutex::new(slots),
            admission: parking_lot::Mutex::new(()),
            _lock: lock,
        })
    }

    /// Mounts a volume, or replaces its token if it is mounted. If the first attempt fails, nothing
    /// remains, because kubelet does not unpublish a volume that it has never published.
    pub(crate) async fn publish(&self, record: VolumeRecord, token: &str) -> Result<(), Status> {
        let mut slot = self.lock(&record.target).await;
        if let Some(dir) = &*slot {
            let old = &dir.record;
            if (&old.volume_id, &old.pod) != (&record.volume_id, &record.pod) {
                return Err(Status::already_exists(
                    "the target path is in use for another volume",
                ));
            }
            // An edit of the PersistentVolume must not let the token of a running pod expire.
            dir.write_token(token).map_err(cannot("store the token"))?;
            if old.options != record.options {
                return Err(Status::already_exists(
                    "the volume is mounted with other options; recreate the pod to apply them",
                ));
            }
            return self.attach(dir, RESTART_TIMEOUT).await;
        }
        match fs::create_dir(&record.target) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.map_err(cannot("create the mount point"))?,
        }
        let target = record.target.clone();
        let attached = match self.admit(record, token) {
            Ok(dir) => self.attach(slot.insert(dir), START_TIMEOUT).await,
            Err(error) => Err(error),
        };
        match &attached {
            Ok(()) => tracing::info!(?target, "published"),
            Err(_) => self.remove(&target, &mut slot, false).await?,
        }
        attached
    }

    /// Returns whether a volume is recorded at `target`, so that it has to be unpublished.
    pub(crate) async fn is_published(&self, target: &Path) -> bool {
        self.lock(target).await.is_some()
    }

    /// Unmounts `target` and removes it, whether or not a volume is published there.
    pub(crate) async fn unpublish(&self, target: &Path) -> Result<(), Status> {
        let mut slot = self.lock(target).await;
        self.remove(target, &mut slot, true).await
    }

    /// Replaces crashed mounts and removes abandoned volumes. It never returns.
    pub(crate) async fn repair(self: Arc<Self>) {
        let mut repairs = JoinSet::new();
        loop {
            while repairs.try_join_next().is_some() {}
            for slot in self.unserved() {
                repairs.spawn(Arc::clone(&self).repair_volume(slot));
            }
            sleep(REPAIR_INTERVAL).await;
        }
    }

    async fn lock(&self, target: &Path) -> OwnedMutexGuard<Option<VolumeDir>> {
        let slot = Arc::clone(self.slots.lock().entry(target.to_owned()).or_default());
        slot.lock_owned().await
    }

    /// Creates the directory of a new volume, unless its pod has too many volumes.
    fn admit(&self, record: VolumeRecord, token: &str) -> Result<VolumeDir, Status> {
        let _admission = self.admission.lock();
        let entries = fs::read_dir(&self.state_dir).map_err(cannot("list the volumes"))?;
        let dirs = entries.filter_map(|entry| VolumeDir::open(entry.ok()?.path()).ok());
        let same_pod = dirs.filter(|dir| record.pod.is_some() && dir.record.pod == record.pod);
        if same_pod.count() >= MAX_VOLUMES_PER_POD {
            return Err(Status::resource_exhausted(format!(
                "a pod can have at most {MAX_VOLUMES_PER_POD} Arustio volumes; mount a common \
                 parent directory instead"
            )));
        }
        VolumeDir::create(&self.state_dir, record, token).map_err(cannot("record the volume"))
    }

    /// Locks and returns the idle slots whose volumes have no process, and drops unused slots.
    fn unserved(&self) -> Vec<OwnedMutexGuard<Option<VolumeDir>>> {
        let mut unserved = Vec::new();
        self.slots.lock().retain(|_, slot| {
            // A request may be about to lock a slot that it has cloned.
            let is_in_use = Arc::strong_count(slot) > 1;
            let Ok(slot) = Arc::clone(slot).try_lock_owned() else {
                return true;
            };
            let Some(dir) = &*slot else { return is_in_use };
            if !dir.is_served() {
                unserved.push(slot);
            }
            true
        });
        unserved
    }

    async fn repair_volume(self: Arc<Self>, mut slot: OwnedMutexGuard<Option<VolumeDir>>) {
        let Some(dir) = &*slot else { return };
        let target = dir.record.target.clone();
        // Kubelet removes the mount point of a volume that it considers unpublished.
        let is_abandoned =
            matches!(fuse::mount_count(&target), Ok(0)) && matches!(target.try_exists(), Ok(false));
        let repaired = if is_abandoned {
            self.remove(&target, &mut slot, true).await
        } else {
            self.attach(dir, RESTART_TIMEOUT).await
        };
        if let Err(error) = repaired {
            tracing::warn!(?target, "cannot repair the volume: {}", error.message());
            sleep(REPAIR_BACKOFF).await;
        }
    }

    /// Makes sure that the volume is mounted and served. Waits up to `wait` for its process.
    async fn attach(&self, dir: &VolumeDir, wait: Duration) -> Result<(), Status> {
        let mounts = fuse::mount_count(&dir.record.target);
        let was_mounted = mounts.map_err(cannot("read the mount table"))? > 0;
        if was_mounted && dir.is_served() {
            return Ok(());
        }
        let (listener, _file) = socket::listen(&dir.socket_path(), 0o666)
            .map_err(cannot("listen for the volume's process"))?;
        let deadline = Instant::now() + wait;
        let stream = loop {
            let started = self.request_start(dir).await;
            if let Ok(accepted) = timeout(START_RETRY_INTERVAL, listener.accept()).await {
                break accepted.map_err(cannot("accept the volume's process"))?.0;
            }
            if Instant::now() >= deadline {
                let reason = started.as_ref().err();
                let message = format!(
                    "the volume's process has not started ({}); ask an administrator to check the \
                     events and the log of the node's mounter pod",
                    reason.map_or("it does not respond", Status::message)
                );
                return Err(failure(Code::Unavailable, message));
            }
        };
        mount(&dir.record, Handoff::new(stream)).await?;
        if was_mounted {
            let events = &self.events;
            events
                .warn(&dir.record, "MountReplaced", REPLACED_MESSAGE)
                .await;
        }
        Ok(())
    }

    /// Requests that the mounter starts the volume's process, unless that is running.
    async fn request_start(&self, dir: &VolumeDir) -> Result<(), Status> {
        let request = async {
            let stream = socket::connect(&self.mounter_socket).await?;
            Some(Handoff::new(stream).request_start(&dir.name()).await)
        };
        let response = timeout(START_RETRY_INTERVAL, request).await.ok().flatten();
        response.unwrap_or_else(|| Err(Status::unavailable("the mounter is not running")))
    }

    /// Removes the mount point and its volume. If a writable volume `was_published`, it warns unless
    /// the volume's process confirms that everything was uploaded.
    async fn remove(
        &self,
        target: &Path,
        slot: &mut Option<VolumeDir>,
        was_published: bool,
    ) -> Result<(), Status> {
        let served = slot.as_ref().filter(|dir| dir.is_served());
        let listener = served.and_then(|dir| socket::listen(&dir.socket_path(), 0o666).ok());
        let removed = fuse::remove_mount_point(target).await;
        removed.map_err(cannot("remove the mount point"))?;
        let Some(dir) = &*slot else { return Ok(()) };
        let report = match listener {
            Some((listener, _file)) => wait_for_exit(dir, &listener).await,
            None => Err(Status::data_loss(UNCONFIRMED_MESSAGE)),
        };
        if let Err(error) = report
            && was_published
            && !dir.record.options.read_only
        {
            let events = &self.events;
            events
                .warn(&dir.record, "UnsavedWrites", error.message())
                .await;
        }
        dir.remove().map_err(cannot("remove the volume's record"))?;
        tracing::info!(?target, mount = dir.name(), "unpublished");
        *slot = None;
        Ok(())
    }
}

/// Waits while the process of an unmounted volume uploads what is pending. Fails unless the
/// process reports on `listener` that nothing was lost.
async fn wait_for_exit(dir: &VolumeDir, listener: &UnixListener) -> Result<(), Status> {
    let mut deadline = Instant::now() + FLUSH_TIMEOUT;
    let mut report = None;
    while Instant::now() < deadline {
        let is_last_round = !dir.is_served();
        if let Ok(Ok((stream, _))) = timeout(FLUSH_POLL_INTERVAL, listener.accept()).await {
            match timeout_at(deadline, Handoff::new(stream).receive_report()).await {
                Ok(Err(progress)) if progress.code() == STILL_MOVING => {
                    deadline = Instant::now() + FLUSH_TIMEOUT;
                    continue;
                }
                // A later report is the access check of a supervisor that was started for a repair.
                Ok(received) => report = report.or(Some(received)),
                Err(_) => break,
            }
        }
        if is_last_round {
            return report.unwrap_or_else(|| Err(Status::data_loss(UNCONFIRMED_MESSAGE)));
        }
    }
    Err(Status::data_loss(
        "it is still uploading after it was unmounted, and loses those writes unless the store \
         accepts them within two minutes",
    ))
}

/// Mounts the volume for a process that has connected. The mount is aborted unless the process
/// serves it in time, so that no application waits for it indefinitely.
async fn mount(record: &VolumeRecord, mut handoff: Handoff) -> Result<(), Status> {
    let deadline = Instant::now() + HANDOFF_TIMEOUT;
    let timed_out = |_| {
        Status::unavailable(
            "the volume's process did not respond in time; check that the metadata servers and the \
             store are available",
        )
    };
    let checked = timeout_at(deadline, handoff.receive_report()).await;
    checked.map_err(timed_out)??;
    let device = fuse::mount(&record.target, &record.options).await;
    let device = device.map_err(cannot("mount /dev/fuse (is the fuse module loaded?)"))?;
    let served = timeout_at(deadline, async {
        let sent = handoff.send_device(device).await;
        sent.map_err(cannot("pass the mount to its process"))?;
        handoff.receive_report().await
    });
    let served = served.await.unwrap_or_else(|error| Err(timed_out(error)));
    if served.is_err() {
        let aborted = fuse::abort(&record.target).await;
        aborted.map_err(cannot("abort the mount"))?;
    }
    served
}

//! Replaces the metadata databases of a data directory atomically, for `metadata recover`.
//!
//! The new databases are built in `meta/recovering/INCARNATION`. Writing that incarnation to
//! `node.json` commits the recovery. Each time the directory is opened, committed databases are
//! moved into place, and the rest of `meta/recovering` is deleted. So the directory belongs to its
//! cluster at every instant, in either the old incarnation or the new one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use arustio_types::Incarnation;

use super::{DataDir, NodeFile, create_private_dir, ignore_not_found, write_node};
use crate::error::ServerError;

impl DataDir {
    /// Creates and returns the directory in which a recovery builds the databases `log` and `state`
    /// of `incarnation`. Anything else in it is temporary.
    pub fn start_recovery(&self, incarnation: Incarnation) -> Result<PathBuf, ServerError> {
        let staging = self.staging_dir(incarnation.get());
        create_private_dir(&staging)?;
        Ok(staging)
    }

    /// Makes this directory the only member of `incarnation`, whose databases must be durable. No
    /// database may be open. The member ID, the instance ID and the keys do not change.
    pub fn commit_recovery(self, incarnation: Incarnation) -> Result<(), ServerError> {
        // Sync the staging directory, `recovering` and `meta`.
        for dir in self.staging_dir(incarnation.get()).ancestors().take(3) {
            sync_dir(dir)?;
        }
        let old = self.node.lock().clone();
        let node = NodeFile {
            incarnation: incarnation.get(),
            replaced: [old.replaced.as_slice(), &[old.incarnation]].concat(),
            founders: Vec::new(),
            joined: false,
            started: true,
            ..old
        };
        write_node(&self.path.join("node.json"), &node)?;
        *self.node.lock() = node;
        self.clean_up_recovery()
    }

    /// Moves the databases of a committed recovery into place, and deletes all other files of a
    /// recovery. It can be interrupted and run again.
    pub fn clean_up_recovery(&self) -> Result<(), ServerError> {
        let staging = self.staging_dir(self.node.lock().incarnation);
        if exists(&staging)? {
            // The process that renamed `node.json` may have died before it synced that.
            sync_dir(&self.path)?;
            for (name, target) in [("log", self.log()), ("state", self.state())] {
                let staged = staging.join(name);
                if exists(&staged)? {
                    remove_tree(&target)?;
                    fs::rename(&staged, &target).map_err(ServerError::io("rename", &staged))?;
                }
            }
            sync_dir(&self.path.join("meta"))?;
        }
        remove_tree(&self.recovery_dir())
    }

    fn recovery_dir(&self) -> PathBuf {
        self.path.join("meta").join("recovering")
    }

    fn staging_dir(&self, incarnation: u64) -> PathBuf {
        self.recovery_dir().join(incarnation.to_string())
    }
}

fn exists(path: &Path) -> Result<bool, ServerError> {
    path.try_exists().map_err(ServerError::io("stat", path))
}

fn remove_tree(dir: &Path) -> Result<(), ServerError> {
    let removed = ignore_not_found(fs::remove_dir_all(dir));
    removed.map(drop).map_err(ServerError::io("remove", dir))
}

fn sync_dir(dir: &Path) -> Result<(), ServerError> {
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(ServerError::io("sync", dir))
}

#[cfg(test)]
mod tests {
    use arustio_types::{ClusterId, NodeId};

    use super::*;
    use crate::data_dir::{BootstrapRecord, DataDirOwner};

    const OLD: Incarnation = Incarnation::new(8);
    const NEW: Incarnation = Incarnation::new(9);

    /// Returns the directory of a member that has joined, with a recovery that is ready to be
    /// committed. Each database is a directory with one file, which is named `old` or `new`.
    fn staged(path: &Path) -> DataDir {
        let data = DataDir::open(path).unwrap();
        let bootstrap = BootstrapRecord {
            cluster: ClusterId::new(77),
            incarnation: OLD,
            ..BootstrapRecord::default()
        };
        let owner = DataDirOwner {
            member: NodeId::new(2),
            bootstrap,
            joined: true,
            started: true,
        };
        data.set_owner(&owner).unwrap();
        let staging = data.start_recovery(NEW).unwrap();
        for (parent, file) in [(path.join("meta"), "old"), (staging, "new")] {
            for name in ["log", "state"] {
                fs::create_dir(parent.join(name)).unwrap();
                fs::write(parent.join(name).join(file), "").unwrap();
            }
        }
        data
    }

    /// Opens the directory, asserts that both databases have only `file`, and returns its owner.
    fn reopen(path: &Path, file: &str) -> DataDirOwner {
        let data = DataDir::open(path).unwrap();
        for database in [data.log(), data.state()] {
            let entries = fs::read_dir(database).unwrap();
            let names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(names, [file]);
        }
        assert!(!data.recovery_dir().exists());
        data.owner().unwrap().unwrap()
    }

    #[test]
    fn a_recovery_that_cannot_be_committed_leaves_the_old_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let data = staged(dir.path());
        fs::create_dir(dir.path().join("node.json.part")).unwrap();
        data.commit_recovery(NEW).unwrap_err();
        assert_eq!(reopen(dir.path(), "old").bootstrap.incarnation, OLD);
    }

    #[test]
    fn a_committed_recovery_is_completed_after_a_crash_at_any_step() {
        for completed_steps in 0..=4 {
            let dir = tempfile::tempdir().unwrap();
            let data = staged(dir.path());
            let meta = dir.path().join("meta");
            let staging = data.staging_dir(NEW.get());
            let mut owner = data.owner().unwrap().unwrap();
            owner.bootstrap.incarnation = NEW;
            data.set_owner(&owner).unwrap();
            let steps = [("log", 0), ("log", 1), ("state", 0), ("state", 1)];
            for (name, step) in steps.into_iter().take(completed_steps) {
                match step {
                    0 => fs::remove_dir_all(meta.join(name)).unwrap(),
                    _ => fs::rename(staging.join(name), meta.join(name)).unwrap(),
                }
            }
            drop(data);
            assert_eq!(reopen(dir.path(), "new"), owner);
        }
    }

    #[test]
    fn a_recovery_keeps_the_member_and_instance_ids() {
        let dir = tempfile::tempdir().unwrap();
        let data = staged(dir.path());
        let instance = data.instance().unwrap();
        data.commit_recovery(NEW).unwrap();
        let owner = reopen(dir.path(), "new");
        assert!(owner.bootstrapped_single_node());
        assert_eq!(owner.member, NodeId::new(2));
        assert_eq!(owner.bootstrap.incarnation, NEW);
        assert_eq!(owner.bootstrap.replaced, [OLD]);
        let data = DataDir::open(dir.path()).unwrap();
        assert_eq!(data.instance().unwrap(), instance);
    }
}

//! The random operations of a round, and the steps that they consist of.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::time::Duration;

use rand::RngExt as _;
use rustix::io::Errno;

use super::actors::{Actors, Interface, MOUNTS};
use super::oracle::describe;
use super::{Checked, LARGE_FILE_BYTES, Operation, ROTATED_DIR, Round};
use crate::fixture::{self, BUCKET, random_bytes};
use crate::syscalls::close;

/// Returns the operations of one round.
pub(super) fn all() -> Vec<Operation> {
    let counts: [(usize, Operation); 17] = [
        (35, read),
        (16, write),
        (4, write_same_bytes),
        (5, append),
        (5, delete),
        (8, rename),
        (5, list),
        (3, change_directly),
        (3, replace_directly),
        (2, move_replaced_file),
        (2, read_partly_cached_replaced_file),
        (2, read_after_listing),
        (2, save_checkpoint),
        (1, rotate_directory),
        (1, swap_directories),
        (1, rewrite_during_move),
        (1, write_while_neighbor_is_deleted),
    ];
    let repeated = counts.map(|(count, operation)| std::iter::repeat_n(operation, count));
    repeated.into_iter().flatten().collect()
}

fn read(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let via = round.pick_interface();
    round.read(via, &path).map(drop)
}

fn write(round: &mut Round<'_>) -> Checked {
    let path = round.pick_path();
    let via = round.pick_interface();
    round.write_new_version(via, &path)
}

fn write_same_bytes(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let via = round.pick_interface();
    round.write(via, &path, round.contents(&path))
}

fn append(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let via = round.pick_interface();
    round.append(via, &path)
}

fn delete(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let via = round.pick_interface();
    round.change(via, &format!("delete {path}"), &[&path], |actors, via| {
        actors.delete(via, &path)
    })?;
    round.oracle.delete(&path);
    round.check_object(&path)
}

fn rename(round: &mut Round<'_>) -> Checked {
    let from = round.pick_file()?;
    let to = round.pick_other_path();
    let via = round.pick_interface();
    round.rename(via, &from, &to)?;
    round.last_file = to;
    Ok(())
}

fn list(round: &mut Round<'_>) -> Checked {
    let path = round.pick_path();
    let mount = round.pick_mount();
    round.list(mount, &path)
}

/// Creates, deletes or rewrites an object in the bucket.
fn change_directly(round: &mut Round<'_>) -> Checked {
    let path = round.pick_path();
    round.wait_until_idle()?;
    if round.oracle.contents(&path).is_none() {
        let contents = round.random_contents();
        round.put_directly(&path, &contents);
        round.oracle.write(&path, contents);
        round.sync(&path)
    } else if round.rng.random() {
        round.put_directly(&path, &round.contents(&path));
        Ok(())
    } else {
        round.log(format!("bucket: delete {path}"));
        round.run.cluster.s3.backdoor().delete(BUCKET, &path);
        round.oracle.delete(&path);
        round.sync(&path)
    }
}

fn replace_directly(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let contents = round.random_contents();
    round.replace_directly(&path, contents)
}

/// Moves a cached file that was replaced in the bucket, as `aws s3 mv`, `mv` to another file system
/// and `sed -i` do. None of them may destroy the new version.
fn move_replaced_file(round: &mut Round<'_>) -> Checked {
    let path = round.pick_file()?;
    let via = round.pick_interface();
    round.read(via, &path)?;
    let contents = round.random_contents();
    round.replace_directly(&path, contents.clone())?;
    let other = round.pick_other_path();
    let via = round.pick_interface();
    if !matches!(via, Interface::Mount(_)) {
        round.rename(via, &path, &other)?;
        return round.read(via, &other).map(drop);
    }
    let read = round.read(via, &path)?;
    let is_edit = round.rng.random();
    let result = if is_edit {
        round.write(via, &other, [&read[..], b"edited"].concat())?;
        round.attempt(via, &format!("rename {other} over it"), |actors, via| {
            actors.rename(via, &other, &path)
        })
    } else {
        round.attempt(via, "delete it", |actors, via| actors.delete(via, &path))
    };
    match result {
        Ok(()) if read != contents => {
            return Err(format!(
                "a stale read destroyed the newer version of {path}"
            ));
        }
        Ok(()) if is_edit => round.oracle.rename(&other, &path),
        Ok(()) => round.oracle.delete(&path),
        Err(error) if is_stale_error(&error) => round.check_object(&path)?,
        Err(error) => return Err(format!("changing {path} failed: {error}")),
    }
    Ok(())
}

fn read_partly_cached_replaced_file(round: &mut Round<'_>) -> Checked {
    let path = round.pick_path();
    let large = |round: &mut Round<'_>| {
        let length = LARGE_FILE_BYTES + round.rng.random_range(0..1000);
        random_bytes(round.rng.random(), length)
    };
    round.wait_until_idle()?;
    let contents = large(round);
    round.put_directly(&path, &contents);
    round.oracle.write(&path, contents);
    round.sync(&path)?;
    if round.rng.random() {
        round.step(Interface::Library, "read its start", |actors, _| {
            actors.read_start(&path)
        })?;
    }
    let contents = large(round);
    round.replace_directly(&path, contents)?;
    let via = if round.rng.random() {
        Interface::S3
    } else {
        round.pick_interface()
    };
    round.read(via, &path).map(drop)
}

/// Reads a file that another mount has extended since this one listed its directory.
fn read_after_listing(round: &mut Round<'_>) -> Checked {
    let path = format!("{}/a/f0", round.root);
    let reader = round.pick_mount();
    let writer = Interface::Mount((reader + 1) % MOUNTS);
    round.write_new_version(writer, &path)?;
    round.list(reader, &path)?;
    round.append(writer, &path)?;
    round.read(Interface::Mount(reader), &path).map(drop)
}

/// Writes a file under a temporary name, renames it and syncs its directory. The bucket must then
/// have it.
fn save_checkpoint(round: &mut Round<'_>) -> Checked {
    let mount = round.pick_mount();
    let via = Interface::Mount(mount);
    let dir = format!("{}/b", round.root);
    let temporary = format!("{dir}/f0.tmp");
    let path = format!("{dir}/f0");
    round.write_new_version(via, &temporary)?;
    round.rename(via, &temporary, &path)?;
    round.step(via, &format!("fsync {dir}"), |actors, _| {
        File::open(actors.local(mount, &dir))?.sync_all()
    })?;
    round.check_object(&path)
}

/// Runs `mv tmp DIR; mkdir tmp` on one mount, between two writes of a file in `tmp` on the other.
fn rotate_directory(round: &mut Round<'_>) -> Checked {
    let mount = round.pick_mount();
    let other = (mount + 1) % MOUNTS;
    let dir = format!("{}/{ROTATED_DIR}", round.root);
    let path = format!("{dir}/f0");
    let finished = round.unused_dir();
    round.write_new_version(Interface::Mount(other), &path)?;
    round.rename(Interface::Mount(mount), &dir, &finished)?;
    round.step(Interface::Mount(mount), "mkdir again", |actors, via| {
        actors.create_dir(via, &dir)
    })?;
    round.write_new_version(Interface::Mount(other), &path)?;
    round.read(Interface::Library, &format!("{finished}/f0"))?;
    round.read(Interface::Library, &path).map(drop)
}

/// Runs `mv current old; mv new current`, which must not wait for any object to move.
fn swap_directories(round: &mut Round<'_>) -> Checked {
    let current = round.new_dir()?;
    let new = round.new_dir()?;
    let old = round.unused_dir();
    let via = Interface::Mount(round.pick_mount());
    let _gate = round.stop_moves()?;
    round.rename(via, &current, &old)?;
    round.rename(via, &new, &current)?;
    round.read(via, &format!("{current}/f0"))?;
    round.read(Interface::S3, &format!("{old}/f0")).map(drop)
}

/// Uploads the same bytes to the old keys of a file or directory that is being moved.
fn rewrite_during_move(round: &mut Round<'_>) -> Checked {
    let dir = round.new_dir()?;
    let mut from = dir.clone();
    let mut to = round.unused_dir();
    let mut files = round.oracle.files_under(&dir);
    if round.rng.random() {
        files.truncate(1);
        from.clone_from(&files[0]);
        to = format!("{from}.old");
    }
    let contents: Vec<_> = files.iter().map(|path| round.contents(path)).collect();
    let via = Interface::Mount(round.pick_mount());
    let gate = round.stop_moves()?;
    round.rename(via, &from, &to)?;
    // A listing shows modification times in milliseconds.
    std::thread::sleep(Duration::from_millis(2));
    for (path, contents) in files.iter().zip(contents) {
        round.put_directly(path, &contents);
        round.oracle.write(path, contents);
    }
    drop(gate);
    round.wait_until_idle()?;
    round.check_bucket(&dir)?;
    round.sync(&dir)
}

/// Deletes the only object of a directory in which a mount is writing a new file.
fn write_while_neighbor_is_deleted(round: &mut Round<'_>) -> Checked {
    let dir = round.unused_dir();
    let neighbor = format!("{dir}/f0");
    let path = format!("{dir}/f1");
    round.write_new_version(Interface::S3, &neighbor)?;
    let contents = round.random_contents();
    let mount = round.pick_mount();
    let what = format!("write {path} while S3 deletes {neighbor}");
    round.step(Interface::Mount(mount), &what, |actors, _| {
        let mut file = File::create(actors.local(mount, &path))?;
        file.write_all(&contents)?;
        actors.delete(Interface::S3, &neighbor)?;
        close(file)
    })?;
    round.oracle.delete(&neighbor);
    round.oracle.write(&path, contents);
    round.check_object(&path)
}

impl Round<'_> {
    pub(super) fn contents(&self, path: &str) -> Vec<u8> {
        self.oracle.contents(path).unwrap().to_vec()
    }

    pub(super) fn create_dir(&mut self, path: &str) -> Checked {
        let via = self.pick_interface();
        self.step(via, &format!("mkdir {path}"), |actors, via| {
            actors.create_dir(via, path)
        })
    }

    /// Reads and checks a file. The read of a replaced version may fail, but not twice.
    pub(super) fn read(&mut self, via: Interface, path: &str) -> Checked<Vec<u8>> {
        let what = format!("read {path}");
        let read = |actors: &Actors, via| actors.read(via, path);
        let bytes = match self.attempt(via, &what, read) {
            Ok(bytes) => bytes,
            Err(_) if self.oracle.is_stale(path) => self.step(via, &what, read)?,
            Err(error) => return Err(format!("{via:?}: {what} failed: {error}")),
        };
        self.oracle.check_read(path, &bytes)?;
        Ok(bytes)
    }

    pub(super) fn write_new_version(&mut self, via: Interface, path: &str) -> Checked {
        let contents = self.random_contents();
        self.write(via, path, contents)
    }

    pub(super) fn write(&mut self, via: Interface, path: &str, contents: Vec<u8>) -> Checked {
        let what = format!("write {} to {path}", describe(Some(&contents)));
        self.change(via, &what, &[path], |actors, via| {
            actors.write(via, path, &contents)
        })?;
        self.oracle.write(path, contents);
        self.check_object(path)
    }

    /// Appends to a file. Only a mount can, so another interface writes the longer file.
    fn append(&mut self, via: Interface, path: &str) -> Checked {
        let line = format!("line {}\n", self.rng.random::<u32>());
        let contents = [&self.contents(path), line.as_bytes()].concat();
        let Interface::Mount(mount) = via else {
            return self.write(via, path, contents);
        };
        self.change(via, &format!("append to {path}"), &[path], |actors, _| {
            fixture::append(actors.local(mount, path), &line)
        })?;
        self.oracle.write(path, contents);
        self.check_object(path)
    }

    pub(super) fn rename(&mut self, via: Interface, from: &str, to: &str) -> Checked {
        let what = format!("rename {from} to {to}");
        self.change(via, &what, &[from, to], |actors, via| {
            actors.rename(via, from, to)
        })?;
        self.oracle.rename(from, to);
        Ok(())
    }

    pub(super) fn sync(&mut self, path: &str) -> Checked {
        self.step(Interface::Library, &format!("sync {path}"), |actors, _| {
            actors.sync(path)
        })?;
        self.oracle.sync(path);
        Ok(())
    }

    /// Lists the directory of `path`, which gives the kernel the attributes of its files.
    fn list(&mut self, mount: usize, path: &str) -> Checked {
        let (dir, _) = path.rsplit_once('/').unwrap();
        self.step(
            Interface::Mount(mount),
            &format!("list {dir}"),
            |actors, _| {
                fs::read_dir(actors.local(mount, dir))?.try_for_each(|entry| entry.map(drop))
            },
        )
    }

    /// Runs a `call` that changes `paths`. A mount may reject it once if the bucket writer has replaced
    /// one of them, because the mount may have read the earlier version.
    fn change(
        &mut self,
        via: Interface,
        what: &str,
        paths: &[&str],
        call: impl Fn(&Actors, Interface) -> io::Result<()>,
    ) -> Checked {
        let was_replaced = paths.iter().any(|path| self.oracle.was_replaced(path));
        match self.attempt(via, what, &call) {
            Err(error) if was_replaced && is_stale_error(&error) => self.step(via, what, call),
            result => result.map_err(|error| format!("{via:?}: {what} failed: {error}")),
        }
    }

    pub(super) fn put_directly(&mut self, path: &str, contents: &[u8]) {
        let described = describe(Some(contents));
        self.log(format!("bucket: write {described} to {path}"));
        self.run.cluster.put(path, contents.to_vec());
        self.oracle.record_direct_write(path);
    }

    fn replace_directly(&mut self, path: &str, contents: Vec<u8>) -> Checked {
        // A direct write to the key of a pending move would conflict with that move.
        self.wait_until_idle()?;
        self.put_directly(path, &contents);
        self.oracle.replace_directly(path, contents);
        Ok(())
    }
}

pub(super) fn is_stale_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::STALE)
}

//! The operations that stop a mount or the server while objects are being moved.

use std::fs::{self, File};
use std::io::Write as _;

use arustio_client::{HeldDecision, PendingKind, RecoveryControl as _};
use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::p;
use rand::RngExt as _;

use super::actors::{Interface, MOUNTS, absolute, mount_name};
use super::{COPIES, Checked, Operation, Round};
use crate::fixture::Mount;
use crate::syscalls::close;

pub(super) const ALL: [Operation; 4] = [restore, kill_mount, kill_server, unmount];

/// Backs up during a move and a recursive delete, lets them finish, writes their files again with the
/// same bytes, and restores the backup.
fn restore(round: &mut Round<'_>) -> Checked {
    let cluster = &round.run.cluster;
    let deleted = round.new_dir()?;
    let moved = round.new_dir()?;
    let target = round.unused_dir();
    let files = [&deleted, &moved].map(|dir| round.oracle.files_under(dir));
    let contents: Vec<_> = (files.concat().into_iter())
        .map(|path| (round.contents(&path), path))
        .collect();

    let deletes = [S3Operation::DeleteObject, S3Operation::DeleteObjects];
    round.move_in_background();
    let gate = round.stop(&[COPIES, deletes].concat())?;
    let mount = round.pick_mount();
    round.rename(Interface::Mount(mount), &moved, &target)?;
    let _stays_pending = round.attempt(Interface::Library, "delete a tree", |actors, _| {
        actors.remove_tree(&deleted)
    });
    let backup = cluster.path(&format!("{}.backup", round.root));
    cluster.cli(&["admin", "metadata", "backup", backup.to_str().unwrap()]);
    drop(gate);
    round.wait_until_idle()?;
    // A confirmed move compares single objects, whose times have a precision of a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    for dir in [&deleted, &moved] {
        round.step(Interface::Library, "mkdir again", |actors, via| {
            actors.create_dir(via, dir)
        })?;
    }
    for (contents, path) in contents {
        round.write(Interface::Library, &path, contents)?;
    }

    round.log("restore the backup".to_owned());
    cluster.restart_server(Some(&backup));
    fs::remove_file(backup).unwrap();
    let checked = check_old_mount(round, mount);
    for index in 0..MOUNTS {
        restart_mount(round, index, |_| ());
    }
    round.actors.reconnect(round.run);
    checked?;
    decide_held(round, &format!("{target}/f0"))?;
    let root = round.root.clone();
    round.sync(&root)
}

/// Checks that a mount from before a restore does not accept a file that it cannot store.
fn check_old_mount(round: &mut Round<'_>, mount: usize) -> Checked {
    let path = format!("{}/a/f9", round.root);
    let Ok(mut file) = File::create(round.actors.local(mount, &path)) else {
        return Ok(());
    };
    let written = file.write_all(b"new").and_then(|()| close(file));
    written.map_err(|error| format!("a mount from before the restore opened {path}: {error}"))?;
    round.oracle.write(&path, b"new".to_vec());
    round.check_object(&path)
}

/// Checks that the restored operations are held and `moved_file` is readable, and then confirms or
/// discards them.
fn decide_held(round: &mut Round<'_>, moved_file: &str) -> Checked {
    let library = round.actors.library.clone();
    let pending = round.actors.block_on(library.pending()).unwrap();
    if pending.is_empty() || pending.iter().any(|item| item.kind != PendingKind::Held) {
        return Err(format!("the restore does not hold {pending:?}"));
    }
    let via = round.pick_interface();
    round.read(via, moved_file)?;
    let decision = if round.rng.random() {
        HeldDecision::Confirm
    } else {
        HeldDecision::Discard
    };
    round.log(format!("{decision:?} the held operations"));
    let scope = p(&absolute(&round.root));
    match round.actors.block_on(library.decide_held(&scope, decision)) {
        Ok(report) if report.failed.is_empty() => round.wait_until_idle(),
        failed => Err(format!("{decision:?} failed: {failed:?}")),
    }
}

/// Kills a mount that is moving a directory and writing a file, which must not appear.
fn kill_mount(round: &mut Round<'_>) -> Checked {
    let dir = round.new_dir()?;
    let target = round.unused_dir();
    let index = round.pick_mount();
    let _gate = round.stop_moves()?;
    round.rename(Interface::Mount(index), &dir, &target)?;
    let unpublished = round.actors.local(index, &format!("{}/a/f9", round.root));
    let mut file = File::create(unpublished).unwrap();
    file.write_all(b"never closed").unwrap();
    round.log(format!("kill mount {index}"));
    restart_mount(round, index, |mount| {
        mount.signal(rustix::process::Signal::KILL);
        mount.wait_for_exit();
        drop(file);
    });
    Ok(())
}

fn kill_server(round: &mut Round<'_>) -> Checked {
    let dir = round.new_dir()?;
    let target = round.unused_dir();
    let via = Interface::Mount(round.pick_mount());
    let _gate = round.stop_moves()?;
    round.rename(via, &dir, &target)?;
    round.log("kill the server".to_owned());
    round.run.cluster.restart_server(None);
    round.actors.reconnect(round.run);
    Ok(())
}

/// Unmounts right after a rename, whose objects must then have moved.
fn unmount(round: &mut Round<'_>) -> Checked {
    round.move_in_background();
    let dir = round.new_dir()?;
    let target = round.unused_dir();
    let index = round.pick_mount();
    round.rename(Interface::Mount(index), &dir, &target)?;
    round.log(format!("unmount mount {index}"));
    let cluster = &round.run.cluster;
    let mut checked = Ok(());
    restart_mount(round, index, |mount| {
        cluster.cli(&["fuse", "unmount", mount.dir.to_str().unwrap()]);
        let files = round.oracle.files_under(&target);
        checked = files.iter().try_for_each(|path| round.check_object(path));
        mount.wait_for_exit();
    });
    checked
}

/// Calls `stop` with the mount `index`, kills it if it still runs, and starts it again.
fn restart_mount(round: &Round<'_>, index: usize, stop: impl FnOnce(&mut Mount)) {
    let name = mount_name(index);
    let dir = round.run.cluster.path(&name);
    let mut mounts = round.run.mounts.lock();
    let position = mounts.iter().position(|mount| mount.dir == dir).unwrap();
    let mut mount = mounts.remove(position);
    drop(mounts);
    stop(&mut mount);
    drop(mount);
    round.run.mount(&name);
}

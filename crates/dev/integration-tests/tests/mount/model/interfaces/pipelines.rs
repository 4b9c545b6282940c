//! Operations that follow the patterns of batch jobs. Each draws its roles from the interfaces.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use arustio_client::ErrorKind;
use arustio_testkit::s3::{FaultAction, S3Operation};
use rand::RngExt as _;

use super::actors::{Interface, absolute};
use super::operations::is_stale_error;
use super::{Checked, Operation, Round};
use crate::syscalls::close;

pub(super) const ALL: [Operation; 5] = [
    |round| consume_after_marker(round, Producer::Bucket),
    |round| {
        let via = round.pick_interface();
        consume_after_marker(round, Producer::Client(via))
    },
    rename_after_ignored_close,
    replace_job_on_mount,
    replace_job_in_library,
];

/// The directory of the producers' output. Unlike the rounds' directories, it has a `sync.interval`,
/// because a marker expires no listing under `never`.
pub(super) const OUTPUT_DIR: &str = "output";
/// Longer than the 2 seconds after its last write in which a file replaces a newer version.
const HANG_DURATION: Duration = Duration::from_millis(2100);

#[derive(Clone, Copy)]
enum Producer {
    Bucket,
    Client(Interface),
}

impl Producer {
    fn write(self, round: &mut Round<'_>, path: &str) -> Checked {
        let contents = round.random_contents();
        if let Self::Client(via) = self {
            return round.write(via, path, contents);
        }
        round.put_directly(path, &contents);
        round.oracle.write(path, contents);
        Ok(())
    }
}

/// Writes the parts of a data set and then `_SUCCESS`. A consumer that has checked the progress in
/// between must find every part once it sees the marker.
fn consume_after_marker(round: &mut Round<'_>, producer: Producer) -> Checked {
    let dir = format!("{OUTPUT_DIR}/{}", round.unused_dir().replace('/', "-"));
    let parts = ["day1/f0", "day1/f1", "day2/f0", "f0"].map(|name| format!("{dir}/{name}"));
    let marker = format!("{dir}/_SUCCESS");
    let consumer = round.pick_interface();
    let list = |round: &mut Round<'_>| {
        round.step(consumer, &format!("list {dir}"), |actors, via| {
            actors.list_tree(via, &dir)
        })
    };
    if matches!(producer, Producer::Client(_)) {
        for partition in ["", "/day1", "/day2"] {
            round.create_dir(&format!("{dir}{partition}"))?;
        }
    }
    producer.write(round, &parts[0])?;
    round.sync(OUTPUT_DIR)?;
    list(round)?;
    exists(round, consumer, &parts[1])?;

    for path in parts[1..].iter().chain([&marker]) {
        producer.write(round, path)?;
    }
    let watcher = round.pick_interface();
    if !exists(round, watcher, &marker)? && matches!(producer, Producer::Bucket) {
        // Polling would last until the listings have expired anyway.
        round.sync(&marker)?;
    }
    if !exists(round, consumer, &marker)? {
        return Err(format!("{consumer:?} does not see {marker}"));
    }
    // Whichever of a lookup and a listing comes first could refresh the metadata for the other.
    if round.rng.random() {
        round.read(consumer, &parts[1])?;
    }
    let listed = list(round)?;
    if let Some(part) = parts.iter().find(|part| !listed.contains(part)) {
        return Err(format!("{marker} is visible, but {listed:?} lacks {part}"));
    }

    round.step(Interface::Library, "remove the output", |actors, _| {
        actors.remove_tree(&dir)
    })?;
    for path in round.oracle.files_under(&dir) {
        round.oracle.delete(&path);
    }
    Ok(())
}

fn exists(round: &mut Round<'_>, via: Interface, path: &str) -> Checked<bool> {
    round.step(via, &format!("stat {path}"), |actors, via| {
        actors.exists(via, path)
    })
}

/// Runs `job > tmp; mv tmp result` while the store denies the upload. Neither the file nor its
/// directory can be renamed until the file is deleted or written again.
fn rename_after_ignored_close(round: &mut Round<'_>) -> Checked {
    let result = new_result(round)?;
    let (dir, _) = result.rsplit_once('/').unwrap();
    let temporary = format!("{result}.tmp");
    let finished = round.unused_dir();
    let mount = round.pick_mount();
    let job = Interface::Mount(mount);
    if round.rng.random_ratio(3, 4) {
        // `mktemp` publishes an empty file.
        round.write(job, &temporary, Vec::new())?;
    }
    round.wait_until_idle()?;
    let denial = round.inject(FaultAction::Deny, &[S3Operation::PutObject]);
    let what = format!("write {temporary}, and ignore that close fails");
    round.step(job, &what, |actors, _| {
        fs::write(actors.local(mount, &temporary), "never stored")
    })?;
    drop(denial);

    for (from, to) in [(&*temporary, &result), (dir, &finished)] {
        let what = format!("rename {from} to {to}");
        let renamed = round.attempt(job, &what, |actors, via| actors.rename(via, from, to));
        if renamed.is_ok() {
            return Err(format!("{what} succeeded after a failed publish"));
        }
    }
    check_result(round, &result)?;

    if round.rng.random() {
        let rerun = round.pick_interface();
        round.write(rerun, &temporary, b"second attempt".to_vec())?;
        round.rename(job, &temporary, &result)?;
    } else {
        round.step(job, &format!("delete {temporary}"), |actors, via| {
            actors.delete(via, &temporary)
        })?;
        round.oracle.delete(&temporary);
    }
    round.rename(job, dir, &finished)
}

/// Closes the file of a hung job on a mount after its successor has written the same path.
fn replace_job_on_mount(round: &mut Round<'_>) -> Checked {
    let result = new_result(round)?;
    let mount = round.pick_mount();
    let old_job = Interface::Mount(mount);
    let fragment = format!("the start of {result}");
    let file = round.step(old_job, &format!("write {fragment}"), |actors, _| {
        let mut file = File::create(actors.local(mount, &result))?;
        file.write_all(fragment.as_bytes())?;
        Ok(file)
    })?;
    run_successor(round, old_job, &result)?;
    std::thread::sleep(HANG_DURATION);
    let closed = close(file);
    if !closed.as_ref().is_err_and(is_stale_error) {
        return Err(format!("the replaced job's close returned {closed:?}"));
    }
    let dir = round.actors.local(mount, "");
    for mount in round.run.mounts.lock().iter().filter(|it| it.dir == dir) {
        mount.assert_staged(fragment.as_bytes());
    }
    check_result(round, &result)?;
    // The next version clears the failure, which would otherwise fail the unmount.
    run_successor(round, old_job, &result)
}

/// Commits the file of a hung job in the library after its successor has written the same path.
fn replace_job_in_library(round: &mut Round<'_>) -> Checked {
    let result = new_result(round)?;
    let what = format!("write the start of {result}");
    let writer = round.step(Interface::Library, &what, |actors, _| {
        let mut writer = actors.call(actors.library.create(absolute(&result)))?;
        actors.call(writer.write("fragment".into()))?;
        Ok(writer)
    })?;
    run_successor(round, Interface::Library, &result)?;
    match round.actors.block_on(writer.commit()) {
        Err(error) if error.kind() == ErrorKind::Conflict => check_result(round, &result),
        other => Err(format!("the replaced job's commit returned {other:?}")),
    }
}

/// Writes new contents to `path` through an interface other than `old_job`.
fn run_successor(round: &mut Round<'_>, old_job: Interface, path: &str) -> Checked {
    let mut interfaces = std::iter::repeat_with(|| round.pick_interface());
    let successor = interfaces.find(|via| *via != old_job).unwrap();
    let contents = [&round.contents(path)[..], b"next step"].concat();
    round.write(successor, path, contents)
}

/// Writes the result of an earlier job into a new directory, and returns its path.
fn new_result(round: &mut Round<'_>) -> Checked<String> {
    let dir = round.unused_dir();
    round.create_dir(&dir)?;
    let path = format!("{dir}/f0");
    let via = round.pick_interface();
    round.write_new_version(via, &path)?;
    Ok(path)
}

/// Checks that the bucket and every interface have the expected version of `path`.
fn check_result(round: &mut Round<'_>, path: &str) -> Checked {
    for via in Interface::ALL {
        round.read(via, path)?;
    }
    round.check_object(path)
}

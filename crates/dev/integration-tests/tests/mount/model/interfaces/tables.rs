//! The ways in which jobs that write directly to the bucket change a table.
//!
//! Tables have the default settings, so the next call through any interface must get the result that
//! the bucket would give.

use std::collections::BTreeMap;

use super::actors::Interface;
use super::{Checked, Operation, Round};
use crate::fixture::BUCKET;

pub(super) const ALL: [Operation; 6] = [
    |round| with_table(round, overwrite_after_addition),
    |round| with_table(round, commit_after_commit),
    |round| with_table(round, compact),
    |round| with_table(round, rewrite_partition),
    |round| with_table(round, compact_and_vacuum),
    |round| with_table(round, create_table),
];

/// A table and the interface that uses it. Its names have no digit, so they are never in bulk use.
struct Table<'r, 'a> {
    round: &'r mut Round<'a>,
    dir: String,
    via: Interface,
}

/// Runs `pattern` on a new table for each interface.
fn with_table(round: &mut Round<'_>, pattern: fn(&mut Table<'_, '_>) -> Checked) -> Checked {
    for via in Interface::ALL {
        let dir = format!("tables/{}", round.unused_dir().replace('/', "-"));
        let mut table = Table { round, dir, via };
        pattern(&mut table)?;
        for key in table.objects().into_keys() {
            table.round.run.cluster.s3.backdoor().delete(BUCKET, &key);
        }
    }
    Ok(())
}

impl Table<'_, '_> {
    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dir)
    }

    /// Writes new contents to each of `names` in the bucket.
    fn put(&mut self, names: &[&str]) {
        for name in names {
            let contents = self.round.random_contents();
            self.round.put_directly(&self.path(name), &contents);
        }
    }

    fn delete(&mut self, names: &[&str]) {
        for name in names {
            let path = self.path(name);
            self.round.log(format!("bucket: delete {path}"));
            self.round.run.cluster.s3.backdoor().delete(BUCKET, &path);
        }
    }

    fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        let cluster = &self.round.run.cluster;
        let keys = cluster.keys(&self.path("")).into_iter();
        keys.filter(|key| !key.ends_with('/'))
            .map(|key| (key.clone(), cluster.get(&key).unwrap().to_vec()))
            .collect()
    }

    fn list(&mut self) -> Checked<Vec<String>> {
        let dir = &self.dir;
        let list = |actors: &super::Actors, via| actors.list_tree(via, dir);
        let mut paths = self.round.step(self.via, &format!("list {dir}"), list)?;
        paths.retain(|path| path.rsplit('/').next().unwrap().starts_with('f'));
        paths.sort();
        Ok(paths)
    }

    /// Checks that a listing, and a read of each of its files, show exactly what the bucket has.
    fn scan(&mut self) -> Checked {
        let listed = self.list()?;
        let objects = self.objects();
        if !listed.iter().eq(objects.keys()) {
            return Err(format!("listed {listed:?} instead of {:?}", objects.keys()));
        }
        listed.iter().try_for_each(|path| self.read(path))
    }

    fn read(&mut self, path: &str) -> Checked {
        let read = |actors: &super::Actors, via| actors.read(via, path);
        let bytes = self.round.step(self.via, &format!("read {path}"), read)?;
        if self.round.run.cluster.get(path).as_deref() != Some(&bytes) {
            return Err(format!("read an outdated version of {path}"));
        }
        Ok(())
    }

    fn expect_exists(&mut self, name: &str, expected: bool) -> Checked {
        let path = self.path(name);
        let exists = |actors: &super::Actors, via| actors.exists(via, &path);
        if self.round.step(self.via, &format!("stat {path}"), exists)? != expected {
            return Err(format!("whether {path} exists is not {expected}"));
        }
        Ok(())
    }
}

/// Spark's `overwrite` deletes what it lists, which has to include a file that was just added.
fn overwrite_after_addition(table: &mut Table<'_, '_>) -> Checked {
    table.put(&["day/fa"]);
    table.scan()?;
    table.put(&["day/fb", "other-day/fa"]);
    for path in table.list()? {
        let delete = |actors: &super::Actors, via| actors.delete(via, &path);
        (table.round).step(table.via, &format!("delete {path}"), delete)?;
    }
    match table.objects().into_keys().next() {
        Some(key) => Err(format!("the overwrite has left {key}")),
        None => Ok(()),
    }
}

/// Delta's `DELETE` changes the rows of the last commit that it finds in the log.
fn commit_after_commit(table: &mut Table<'_, '_>) -> Checked {
    table.put(&["fa", "log/fa"]);
    table.scan()?;
    table.expect_exists("log/fb", false)?;
    table.put(&["fb", "log/fb"]);
    table.expect_exists("log/fb", true)?;
    table.put(&["fc", "log/fc"]);
    table.scan()
}

fn compact(table: &mut Table<'_, '_>) -> Checked {
    table.put(&["day/fa", "day/fb", "day/fc"]);
    table.list()?;
    table.put(&["day/fd"]);
    table.delete(&["day/fa", "day/fb"]);
    table.scan()
}

/// The reader knows the names, so no listing reveals their new versions.
fn rewrite_partition(table: &mut Table<'_, '_>) -> Checked {
    let names = ["day/fa", "day/fb", "day/fc"];
    table.put(&names);
    table.scan()?;
    table.put(&names);
    names.iter().try_for_each(|it| table.read(&table.path(it)))
}

fn compact_and_vacuum(table: &mut Table<'_, '_>) -> Checked {
    table.put(&["fa", "fb", "log/fa"]);
    table.scan()?;
    table.put(&["fc", "log/fb"]);
    table.delete(&["fa", "fb"]);
    table.scan()?;
    table.expect_exists("fa", false)
}

fn create_table(table: &mut Table<'_, '_>) -> Checked {
    table.expect_exists("log/fa", false)?;
    table.put(&["fa", "log/fa"]);
    table.scan()
}

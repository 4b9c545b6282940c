//! Making one tree like another, by sending only what differs.
//!
//! Both sides are walked in the same order and compared name by name, so that nothing has to be held but
//! the names that are to be removed (`NameList`). Nothing is removed before everything was copied, and nothing at all where a part
//! of the source could not be read, or the source is empty: that is what a disk looks like that is not
//! mounted.

use std::cmp::Ordering;
use std::collections::VecDeque;

use arustio_types::ErrorKind;
use futures::stream::{self, BoxStream, Peekable};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::copy::{CopyStep, EmptyDirectories, file_step};
use super::local;
use super::names::NameList;
use super::pattern::Filter;
use super::place::{Place, Stores, TreeEntry, TreeKind, into_itself, nothing};
use super::plan::refused;
use super::{FileDone, TreeEvent, TreeRunner, TreeSummary};
use crate::error::Result;
use crate::fs::DeleteOptions;

/// How one tree is made like another.
#[derive(Debug, Clone, Default)]
pub struct MirrorOptions {
    /// Remove what the source does not have.
    pub delete: bool,
    /// Remove it also when the source is empty.
    pub force: bool,
    /// Change nothing, and tell what would be done.
    pub dry_run: bool,
    /// Compare the bytes of files that have the same size, instead of their times.
    pub checksum: bool,
    /// What takes part.
    pub filter: Filter,
}

type Walk = std::pin::Pin<Box<Peekable<BoxStream<'static, Result<TreeEntry>>>>>;

/// What is to be done about a name.
#[derive(Debug)]
enum Difference {
    Copy(CopyStep),
    /// Both sides have a file of this size, and their bytes decide.
    Compare(CopyStep),
}

/// What the comparison leaves for the time after it.
#[derive(Debug, Default)]
struct Seen {
    /// Names that only the target has.
    extra: NameList,
    /// Files that the source has.
    files: u64,
    /// Of these, the ones that the target has, too.
    unchanged: u64,
}

/// Two walks side by side.
struct Comparison<'a> {
    from: &'a Place,
    to: &'a Place,
    source: Walk,
    target: Walk,
    /// With a filter only those directories are made that something goes into.
    empty: Option<EmptyDirectories>,
    ready: VecDeque<Result<Difference>>,
    seen: &'a Mutex<Seen>,
    options: &'a MirrorOptions,
}

impl Comparison<'_> {
    async fn next(&mut self) -> Option<Result<Difference>> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                return Some(ready);
            }
            let source = self.source.as_mut().peek().await;
            let target = self.target.as_mut().peek().await;
            let order = match (source, target) {
                (None, None) => {
                    let last = self.empty.as_mut().and_then(EmptyDirectories::end);
                    return last.map(|step| Ok(Difference::Copy(step)));
                }
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (_, Some(Err(_))) | (None, Some(_)) => Ordering::Greater,
                (Some(Ok(source)), Some(Ok(target))) => in_order(&source.path, &target.path),
            };
            let source = match order {
                Ordering::Greater => None,
                Ordering::Less | Ordering::Equal => self.source.next().await,
            };
            let target = match order {
                Ordering::Less => None,
                Ordering::Equal | Ordering::Greater => self.target.next().await,
            };
            match (source.transpose(), target.transpose()) {
                (Err(error), _) | (_, Err(error)) => return Some(Err(error)),
                (Ok(None), Ok(Some(_))) if !self.options.delete => {}
                (Ok(None), Ok(Some(target))) => {
                    // A directory stands for all that is in it, unless some of that takes no part.
                    let whole = self.options.filter.takes_all();
                    let extra = &mut self.seen.lock().extra;
                    if !(whole && extra.is_in_last(&target.path)) {
                        extra.push(&target.path, target.kind);
                    }
                }
                (Ok(Some(source)), Ok(target)) => self.compare(&source, target.as_ref()),
                (Ok(None), Ok(None)) => {}
            }
        }
    }

    fn compare(&mut self, source: &TreeEntry, target: Option<&TreeEntry>) {
        if let Some(empty) = &mut self.empty {
            let step = empty.pass(source, self.to).transpose();
            self.ready
                .extend(step.map(|step| step.map(Difference::Copy)));
            if target.is_some() {
                empty.is_there();
            }
        }
        if source.kind == TreeKind::Directory {
            return;
        }
        let mut seen = self.seen.lock();
        seen.files += 1;
        let step = file_step(self.from, self.to, source, target.is_some());
        match target {
            Some(target) if is_alike(source, target) => {
                if source.target.is_some() {
                    seen.unchanged += 1;
                } else if self.options.checksum {
                    self.ready.push_back(step.map(Difference::Compare));
                } else if is_as_new(source, target) {
                    seen.unchanged += 1;
                } else {
                    self.ready.push_back(step.map(Difference::Copy));
                }
            }
            _ => self.ready.push_back(step.map(Difference::Copy)),
        }
    }
}

/// Whether two names may be the same; of links there is nothing more to compare.
fn is_alike(source: &TreeEntry, target: &TreeEntry) -> bool {
    let form = |entry: &TreeEntry| (entry.kind, entry.size);
    form(source) == form(target) && source.target == target.target
}

/// Whether two files of the same size are taken for the same. Where the time of the source was not kept,
/// the target shows when it was written, which is later.
fn is_as_new(source: &TreeEntry, target: &TreeEntry) -> bool {
    match target.modified.cmp(&source.modified) {
        Ordering::Less => false,
        Ordering::Equal => true,
        Ordering::Greater => !target.time_is_kept,
    }
}

/// The order of a walk: a directory before what is in it, and names by their bytes.
fn in_order(one: &str, other: &str) -> Ordering {
    one.split('/').cmp(other.split('/'))
}

impl TreeRunner<'_> {
    /// Makes `to` like `from`, a directory each. What failed is in the summary; an error means that
    /// nothing was done.
    pub async fn mirror(
        &self,
        from: &Place,
        to: &Place,
        options: &MirrorOptions,
    ) -> Result<TreeSummary> {
        match from.look(self.fs).await? {
            Some(found) if found.kind == TreeKind::Directory => {}
            Some(_) => {
                let message = "it is no directory; a single file is copied";
                return Err(refused(ErrorKind::NotADirectory, from, message));
            }
            None => return Err(refused(ErrorKind::NotFound, from, "no such directory")),
        }
        let target = match to.look(self.fs).await? {
            Some(found) if found.kind == TreeKind::Directory => to.walk(self.fs, self.links),
            Some(_) => {
                let message = "it is no directory";
                return Err(refused(ErrorKind::NotADirectory, to, message));
            }
            None => nothing(),
        };
        let stores = Stores::of(self.fs).await?;
        if stores.contains(from, to) || stores.contains(to, from) {
            return Err(into_itself(from, to));
        }
        let mut summary = TreeSummary::default();
        let seen = Mutex::new(Seen::default());
        let comparison = Comparison {
            from,
            to,
            source: filtered(from.walk(self.fs, self.links), &options.filter),
            target: filtered(target, &options.filter),
            empty: (options.filter.takes_all()).then(|| EmptyDirectories::new(to.clone())),
            ready: VecDeque::new(),
            seen: &seen,
            options,
        };
        let differences = stream::unfold(comparison, |mut comparison| async move {
            let next = comparison.next().await?;
            Some((next, comparison))
        });
        let work = |difference| self.even_out(difference, options, &seen);
        let left_out = self.not_copied(from).map(Err);
        self.each(differences.chain(left_out), &mut summary, work)
            .await;
        let seen = seen.into_inner();
        summary.unchanged = seen.unchanged;
        if seen.extra.count() > 0 {
            self.remove_extra(to, seen, options, &mut summary).await;
        }
        Ok(summary)
    }

    async fn even_out(
        &self,
        difference: Difference,
        options: &MirrorOptions,
        seen: &Mutex<Seen>,
    ) -> Result<FileDone> {
        let step = match difference {
            Difference::Copy(step) => step,
            Difference::Compare(step) => {
                if let CopyStep::File { from, to, size, .. } = &step {
                    let _permit = self.admit(*size).await;
                    if self.same_bytes(from, to).await? {
                        seen.lock().unchanged += 1;
                        return Ok(FileDone {
                            uncounted: true,
                            ..FileDone::default()
                        });
                    }
                }
                step
            }
        };
        if !options.dry_run {
            return self.step(step, true).await;
        }
        if let CopyStep::File { to, size, .. } = &step {
            (self.watch)(TreeEvent::Copied {
                to: &to.to_string(),
                bytes: size.unwrap_or_default(),
                read: &Default::default(),
            });
        }
        Ok(FileDone {
            uncounted: matches!(step, CopyStep::Directory { .. }),
            ..FileDone::default()
        })
    }

    async fn same_bytes(&self, one: &Place, other: &Place) -> Result<bool> {
        let mut one = self.open(one).await?;
        let mut other = self.open(other).await?;
        let (mut left, mut right) = (bytes::Bytes::new(), bytes::Bytes::new());
        loop {
            if left.is_empty() {
                left = one.next().await?.unwrap_or_default();
            }
            if right.is_empty() {
                right = other.next().await?.unwrap_or_default();
            }
            let common = left.len().min(right.len());
            if common == 0 {
                return Ok(left.is_empty() && right.is_empty());
            }
            if left.split_to(common) != right.split_to(common) {
                return Ok(false);
            }
        }
    }

    /// Removes what only the target has, unless a part of the source is not known.
    async fn remove_extra(
        &self,
        to: &Place,
        seen: Seen,
        options: &MirrorOptions,
        summary: &mut TreeSummary,
    ) {
        let kept = match (summary.failed, seen.files) {
            (0, 0) if !options.force => "the source is empty; use --force if it shall be",
            (0, _) => "",
            _ => "a part of the source was not read or not copied",
        };
        if !kept.is_empty() {
            let count = seen.extra.count();
            let message = format!("{count} names that only it has were kept, since {kept}");
            summary.fail(refused(ErrorKind::NotEmpty, to, message).as_part_of("remove from"));
            return;
        }
        let mut removed = TreeSummary::default();
        let stay = &Mutex::new(TreeSummary::default());
        let remove = |(name, kind): (String, TreeKind)| async move {
            let place = to.join(&name)?;
            let is_gone = options.dry_run || self.remove_one(&place, kind, options, stay).await?;
            if is_gone {
                (self.watch)(TreeEvent::Removed(&place.to_string()));
            }
            Ok(FileDone {
                uncounted: !is_gone,
                ..FileDone::default()
            })
        };
        if options.filter.takes_all() {
            let names = stream::iter(seen.extra.iter().map(Ok));
            self.each(names, &mut removed, remove).await;
        } else {
            // What takes no part stays, and so do the directories that it is in: the deepest go first.
            let is_file = |(_, kind): &(String, TreeKind)| *kind != TreeKind::Directory;
            let files = stream::iter(seen.extra.iter().filter(is_file).map(Ok));
            self.each(files, &mut removed, remove).await;
            for directory in seen.extra.directories() {
                match remove((directory, TreeKind::Directory)).await {
                    Ok(done) => removed.succeed(&done),
                    Err(error) => removed.fail(error),
                }
            }
        }
        let left_out = seen.extra.left_out();
        if left_out > 0 {
            let message = format!(
                "{left_out} more names that only it has were kept, since they are too many for once; \
                 repeat the command"
            );
            removed.fail(refused(ErrorKind::NotEmpty, to, message).as_part_of("remove from"));
        }
        summary.removed = removed.done;
        summary.add_failures(removed);
        summary.add_failures(std::mem::take(&mut stay.lock()));
    }

    /// Returns whether it is gone: where something takes no part, a directory may have to stay.
    async fn remove_one(
        &self,
        place: &Place,
        kind: TreeKind,
        options: &MirrorOptions,
        stay: &Mutex<TreeSummary>,
    ) -> Result<bool> {
        let recursive = kind == TreeKind::Directory && options.filter.takes_all();
        let removed = match place {
            Place::Local(path) => local::remove(path, kind, recursive),
            Place::Namespace(path) => {
                let options = DeleteOptions {
                    recursive,
                    ..DeleteOptions::default()
                };
                let deleted = self.fs.delete(path, options).await;
                deleted.map(|deleted| stay.lock().add_unusable(deleted))
            }
        };
        match removed {
            Err(error) if error.kind() == ErrorKind::NotEmpty && !recursive => Ok(false),
            removed => removed.map(|()| true),
        }
    }
}

/// What takes part of a walk.
fn filtered(walk: BoxStream<'static, Result<TreeEntry>>, filter: &Filter) -> Walk {
    let filter = filter.clone();
    let takes_part = move |entry: &TreeEntry| {
        std::future::ready(entry.kind == TreeKind::Directory || filter.takes(&entry.path))
    };
    Box::pin(walk.try_filter(takes_part).boxed().peekable())
}

#[cfg(test)]
mod tests {
    use arustio_types::Timestamp;

    use super::*;

    #[test]
    fn a_walk_goes_into_a_directory_before_its_neighbours() {
        let mut names = ["a.b", "a/x", "a", "b", "a/x/y", "a-"];
        names.sort_by(|one, other| in_order(one, other));
        assert_eq!(names, ["a", "a/x", "a/x/y", "a-", "a.b", "b"]);
    }

    #[test]
    fn a_target_that_is_newer_is_the_same_unless_it_has_kept_the_time() {
        let file = |modified, time_is_kept| TreeEntry {
            path: "f".to_owned(),
            kind: TreeKind::File,
            size: 1,
            modified: Timestamp::from_millis(modified),
            mode: 0o644,
            time_is_kept,
            target: None,
        };
        let source = file(5, false);
        let as_new = |modified, kept| is_as_new(&source, &file(modified, kept));
        assert_eq!(
            [as_new(4, false), as_new(5, true), as_new(9, false)],
            [false, true, true]
        );
        assert!(!as_new(9, true), "an older version was put back");
    }
}

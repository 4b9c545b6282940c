//! A write batch that can read its own writes.
//!
//! A slice of log entries is applied as one engine batch, and each entry must see the changes of
//! earlier entries in the slice. An overlay holds the pending changes in ordered maps on top of the
//! engine, serves reads from both, and is finally converted to a [`Batch`]. It can also cache the
//! engine's values, because commands in a slice tend to read the same directories, and the caller
//! may need the value that each change replaces.
//!
//! Range deletes are not supported: the state machine only deletes keys that it has read.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, ControlFlow};

use super::{Batch, Direction, EngineError, Family, KvEngine, Scan, Visit};

type Pending = BTreeMap<Vec<u8>, Option<Vec<u8>>>;
type ReadCache = HashMap<Vec<u8>, Option<Vec<u8>>>;

/// The information needed to undo one change to the overlay: the column family, the key, and what
/// the overlay held for the key before. That is `None` for nothing, `Some(None)` for a pending
/// deletion, or a pending value.
type UndoEntry = (Family, Vec<u8>, Option<Option<Vec<u8>>>);

/// Pending changes layered over an engine. The engine is not modified until the batch from
/// [`Overlay::into_batch`] is written.
#[derive(Debug)]
pub struct Overlay<'e> {
    engine: &'e dyn KvEngine,
    pending: BTreeMap<Family, Pending>,
    /// Values already read from the engine, or `None` if read caching is disabled.
    read_cache: Option<RefCell<BTreeMap<Family, ReadCache>>>,
    /// Undo entries for the changes since the last savepoint, oldest first.
    undo_log: Vec<UndoEntry>,
}

impl<'e> Overlay<'e> {
    /// Creates an overlay with no pending changes.
    pub fn new(engine: &'e dyn KvEngine) -> Self {
        Self {
            engine,
            pending: BTreeMap::new(),
            read_cache: None,
            undo_log: Vec::new(),
        }
    }

    /// Creates an overlay that caches the values it reads from the engine. Use it only for a
    /// bounded number of reads, and only while there is no other writer.
    pub fn with_read_cache(engine: &'e dyn KvEngine) -> Self {
        Self {
            read_cache: Some(RefCell::default()),
            ..Self::new(engine)
        }
    }

    /// Returns the value of `key`, taking pending changes into account.
    pub fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        match self.pending.get(&family).and_then(|map| map.get(key)) {
            Some(pending) => Ok(pending.clone()),
            None => self.stored(family, key),
        }
    }

    /// Returns the engine's value for `key`, ignoring pending changes.
    fn stored(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let Some(read_cache) = &self.read_cache else {
            return self.engine.get(family, key);
        };
        let mut read_cache = read_cache.borrow_mut();
        let cached = read_cache.entry(family).or_default();
        if let Some(value) = cached.get(key) {
            return Ok(value.clone());
        }
        let value = self.engine.get(family, key)?;
        cached.insert(key.to_vec(), value.clone());
        Ok(value)
    }

    /// Returns the values of `keys`, which must be in ascending order, taking pending changes into
    /// account.
    pub fn get_many(
        &self,
        family: Family,
        keys: &[Vec<u8>],
    ) -> Result<Vec<Option<Vec<u8>>>, EngineError> {
        let mut values = self.engine.get_many(family, keys)?;
        let Some(map) = self.pending.get(&family) else {
            return Ok(values);
        };
        for (key, value) in keys.iter().zip(&mut values) {
            if let Some(pending) = map.get(key) {
                value.clone_from(pending);
            }
        }
        Ok(values)
    }

    /// Sets `key` to `value` in the overlay.
    pub fn put(&mut self, family: Family, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.change(family, key.into(), Some(value.into()));
    }

    /// Deletes `key` in the overlay. It is not an error if the key does not exist.
    pub fn delete(&mut self, family: Family, key: impl Into<Vec<u8>>) {
        self.change(family, key.into(), None);
    }

    fn change(&mut self, family: Family, key: Vec<u8>, value: Option<Vec<u8>>) {
        let map = self.pending.entry(family).or_default();
        let before = map.insert(key.clone(), value);
        self.undo_log.push((family, key, before));
    }

    /// Sets a savepoint. A later [`Overlay::rollback`] keeps all changes made before it.
    pub fn savepoint(&mut self) {
        self.undo_log.clear();
    }

    /// Undoes all changes since the last savepoint.
    pub fn rollback(&mut self) {
        while let Some((family, key, before)) = self.undo_log.pop() {
            let map = self.pending.entry(family).or_default();
            match before {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
    }

    /// Calls `visit` for each key/value pair in the range, in the scan's order, taking pending
    /// changes into account.
    pub fn scan(
        &self,
        family: Family,
        scan: Scan<'_>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        if scan.is_empty() {
            return Ok(());
        }
        let Some(map) = self.pending.get(&family) else {
            return self.engine.scan(family, scan, visit);
        };
        let upper = scan.end.map_or(Bound::Unbounded, Bound::Excluded);
        let range = map.range::<[u8], _>((Bound::Included(scan.start), upper));
        match scan.direction {
            Direction::Forward => self.merge(family, scan, range, visit),
            Direction::Backward => self.merge(family, scan, range.rev(), visit),
        }
    }

    fn merge<'p>(
        &self,
        family: Family,
        scan: Scan<'_>,
        pending: impl Iterator<Item = (&'p Vec<u8>, &'p Option<Vec<u8>>)>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut pending = pending.peekable();
        let mut remaining = scan.limit;
        let mut done = false;
        let earlier = |a: &[u8], b: &[u8]| match scan.direction {
            Direction::Forward => a < b,
            Direction::Backward => a > b,
        };
        let mut emit = |key: &[u8], value: &[u8], done: &mut bool| {
            remaining -= 1;
            *done = visit(key, value).is_break() || remaining == 0;
        };
        // Pending deletions hide stored keys, so the limit cannot be applied to the engine's scan.
        let stored = Scan {
            limit: usize::MAX,
            ..scan
        };
        self.engine.scan(family, stored, &mut |key, value| {
            while let Some((pending_key, new)) =
                pending.next_if(|(pending_key, _)| earlier(pending_key, key))
            {
                if let Some(new) = new {
                    emit(pending_key, new, &mut done);
                }
                if done {
                    return ControlFlow::Break(());
                }
            }
            match pending.next_if(|(pending_key, _)| pending_key.as_slice() == key) {
                Some((_, Some(new))) => emit(key, new, &mut done),
                Some((_, None)) => {}
                None => emit(key, value, &mut done),
            }
            if done {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        for (key, value) in pending {
            if done {
                break;
            }
            if let Some(value) = value {
                emit(key, value, &mut done);
            }
        }
        Ok(())
    }

    /// Returns every key whose value has changed, with its old and new values, ordered by column
    /// family and key.
    pub fn into_changes(self) -> Result<Vec<Change>, EngineError> {
        let mut read_cache = self.read_cache.map(RefCell::into_inner).unwrap_or_default();
        let mut changes = Vec::new();
        for (family, pending) in self.pending {
            let cached = read_cache.remove(&family).unwrap_or_default();
            changes_of(self.engine, family, pending, cached, &mut changes)?;
        }
        Ok(changes)
    }

    /// Converts all pending changes into one write batch.
    pub fn into_batch(self) -> Batch {
        let mut batch = Batch::new();
        for (family, map) in self.pending {
            for (key, new) in map {
                batch.set(family, key, new);
            }
        }
        batch
    }
}

/// A changed key with its old and new values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The column family of the key.
    pub family: Family,
    /// The key that changed.
    pub key: Vec<u8>,
    /// The previous value, or `None` if the key did not exist.
    pub old: Option<Vec<u8>>,
    /// The new value, or `None` if the key was deleted.
    pub new: Option<Vec<u8>>,
}

fn changes_of(
    engine: &dyn KvEngine,
    family: Family,
    pending: Pending,
    mut cached: ReadCache,
    changes: &mut Vec<Change>,
) -> Result<(), EngineError> {
    let uncached = pending.keys().filter(|key| !cached.contains_key(*key));
    let uncached: Vec<Vec<u8>> = uncached.cloned().collect();
    let values = engine.get_many(family, &uncached)?;
    cached.extend(uncached.into_iter().zip(values));
    for (key, new) in pending {
        let old = cached.remove(&key).flatten();
        if old != new {
            changes.push(Change {
                family,
                key,
                old,
                new,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Durability, EngineKind, MemEngine};

    fn keys(overlay: &Overlay<'_>, scan: Scan<'_>) -> String {
        let mut out = String::new();
        overlay
            .scan(Family::Inodes, scan, &mut |key, value| {
                out.push_str(&String::from_utf8_lossy(key));
                out.push_str(&String::from_utf8_lossy(value));
                out.push(' ');
                ControlFlow::Continue(())
            })
            .unwrap();
        out
    }

    #[test]
    fn reads_see_pending_changes_in_order() {
        let engine = MemEngine::new(EngineKind::State);
        let mut batch = Batch::new();
        for key in ["a", "c", "e"] {
            batch.put(Family::Inodes, key, "1");
        }
        engine.write(batch, Durability::Buffered).unwrap();
        let mut overlay = Overlay::new(&engine);
        overlay.put(Family::Inodes, "b", "2");
        overlay.put(Family::Inodes, "c", "2");
        overlay.delete(Family::Inodes, "a");
        overlay.put(Family::Inodes, "f", "2");
        assert_eq!(keys(&overlay, Scan::all()), "b2 c2 e1 f2 ");
        assert_eq!(keys(&overlay, Scan::all().backward()), "f2 e1 c2 b2 ");
        assert_eq!(keys(&overlay, Scan::all().limit(2)), "b2 c2 ");
        assert_eq!(keys(&overlay, Scan::range(b"c", Some(b"f"))), "c2 e1 ");
        assert_eq!(overlay.get(Family::Inodes, b"a").unwrap(), None);
        let many = ["a", "b", "d", "e"].map(|key| key.as_bytes().to_vec());
        let many = overlay.get_many(Family::Inodes, &many).unwrap();
        let some = |value: &str| Some(value.as_bytes().to_vec());
        assert_eq!(many, [None, some("2"), None, some("1")]);
        overlay.savepoint();
        overlay.put(Family::Inodes, "b", "3");
        overlay.delete(Family::Inodes, "e");
        overlay.put(Family::Inodes, "b", "4");
        overlay.rollback();
        overlay.put(Family::Inodes, "e", "1");
        engine
            .write(overlay.into_batch(), Durability::Buffered)
            .unwrap();
        assert_eq!(keys(&Overlay::new(&engine), Scan::all()), "b2 c2 e1 f2 ");
    }

    #[test]
    fn changes_include_the_values_they_replace() {
        let engine = MemEngine::new(EngineKind::State);
        let mut batch = Batch::new();
        for key in ["a", "b", "c"] {
            batch.put(Family::Inodes, key, "1");
        }
        engine.write(batch, Durability::Buffered).unwrap();
        for mut overlay in [Overlay::new(&engine), Overlay::with_read_cache(&engine)] {
            assert_eq!(
                overlay.get(Family::Inodes, b"b").unwrap(),
                Some(b"1".to_vec())
            );
            overlay.put(Family::Inodes, "a", "1");
            overlay.put(Family::Inodes, "b", "2");
            overlay.delete(Family::Inodes, "c");
            overlay.delete(Family::Inodes, "d");
            overlay.put(Family::Dentries, "a", "3");
            let changes = overlay.into_changes().unwrap();
            let text =
                |value: &Option<Vec<u8>>| value.clone().map(|v| String::from_utf8(v).unwrap());
            let changes: Vec<_> = changes
                .iter()
                .map(|change| (change.family, text(&change.old), text(&change.new)))
                .collect();
            let one = || Some("1".to_owned());
            assert_eq!(
                changes,
                [
                    (Family::Dentries, None, Some("3".to_owned())),
                    (Family::Inodes, one(), Some("2".to_owned())),
                    (Family::Inodes, one(), None),
                ]
            );
        }
    }
}

//! The current objects of one bucket: a synthetic data set, overlaid with all writes and deletes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::synthetic::SyntheticDataSet;
use crate::object::Object;

/// A map from keys to objects, sorted in byte order, as S3 lists them.
#[derive(Debug, Clone)]
pub(crate) struct Objects {
    written: BTreeMap<String, Arc<Object>>,
    synthetic: SyntheticDataSet,
    /// The keys of `synthetic` that were deleted.
    deleted: BTreeSet<String>,
}

impl Objects {
    /// Creates an empty map.
    pub(crate) fn new() -> Self {
        Self {
            written: BTreeMap::new(),
            synthetic: SyntheticDataSet::EMPTY,
            deleted: BTreeSet::new(),
        }
    }

    /// Replaces the synthetic data set. Written objects take precedence over it.
    pub(crate) fn set_synthetic(&mut self, data_set: SyntheticDataSet) {
        self.synthetic = data_set;
        self.deleted.clear();
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<Object>> {
        let written = self.written.get(key).map(Arc::clone);
        written.or_else(|| self.get_synthetic(key).map(Arc::new))
    }

    pub(crate) fn insert(&mut self, key: String, object: Arc<Object>) {
        self.written.insert(key, object);
    }

    /// Deletes the object at `key`, and returns whether it existed.
    pub(crate) fn remove(&mut self, key: &str) -> bool {
        let is_synthetic = self.get_synthetic(key).is_some();
        if is_synthetic {
            self.deleted.insert(key.to_owned());
        }
        self.written.remove(key).is_some() || is_synthetic
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter_from(Bound::Unbounded).next().is_none()
    }

    /// Returns the keys and objects that start at `from`, in byte order.
    pub(crate) fn iter_from<'a>(
        &'a self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (String, Arc<Object>)> + use<'a> {
        let mut written = self
            .written
            .range::<str, _>((from, Bound::Unbounded))
            .peekable();
        let is_hidden = |key: &str| self.deleted.contains(key) || self.written.contains_key(key);
        let synthetic = self.synthetic.iter_from(from);
        let mut synthetic = synthetic.filter(move |(key, _)| !is_hidden(key)).peekable();
        std::iter::from_fn(move || {
            let next_written = written.peek().map(|(key, _)| *key);
            match synthetic.next_if(|(key, _)| next_written.is_none_or(|next| key < next)) {
                Some((key, object)) => Some((key, Arc::new(object))),
                None => written
                    .next()
                    .map(|(key, object)| (key.clone(), Arc::clone(object))),
            }
        })
    }

    fn get_synthetic(&self, key: &str) -> Option<Object> {
        let (found, object) = self.synthetic.iter_from(Bound::Included(key)).next()?;
        (found == key && !self.deleted.contains(key)).then_some(object)
    }
}

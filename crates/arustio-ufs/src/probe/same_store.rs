//! Detects whether two store configurations refer to the same store. Comparing their URIs and
//! options is not sufficient.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Classify, ErrorKind, ObjectVersion, Timestamp, UfsKey, WriteId};
use futures::TryStreamExt as _;

use super::scratch::probe_key;
use crate::deadline::DeadlineTimer;
use crate::error::Result;
use crate::ufs::{
    Payload, UfsDeleteOptions, UfsListOptions, UfsWriteOptions, UnderFileSystem, WriteMode,
};

/// Maximum number of objects to list through each of two store handles when checking whether both
/// refer to the same store. Listings are compared only if no test object can be written.
const MAX_COMPARED_OBJECTS: usize = 1000;
/// The time limit for a store that may have been down for a long time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Two handles that may refer to the same store, possibly at different prefixes.
#[derive(Debug)]
pub struct StorePair {
    /// The store handle with the deeper root. If both handles refer to the same store, this root is
    /// at or under the root of `enclosing`.
    pub nested: Arc<dyn UnderFileSystem>,
    /// The store handle with the shallower root. If both handles refer to the same store, this root
    /// contains the root of `nested`.
    pub enclosing: Arc<dyn UnderFileSystem>,
    /// The root of `nested` as a key prefix in `enclosing`. It is empty or ends in `/`.
    pub prefix: String,
}

/// Whether the two handles of a [`StorePair`] refer to the same store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreComparison {
    /// The handles refer to the same store: an object written through one is visible through the
    /// other.
    Same,
    /// The handles refer to unrelated stores.
    Different,
    /// It is unknown whether the handles refer to the same store. Both listings are empty, and the
    /// credentials lack the delete permission that a test object requires.
    Unknown,
}

impl StorePair {
    /// Determines whether both handles refer to the same store. Writes a test object through
    /// `nested` and checks whether it is visible through `enclosing`. If the credentials lack
    /// permission to delete the test object, compares the listings of the two handles instead.
    ///
    /// `random` makes the test object's key unique. Fails if a request to either store fails.
    pub async fn compare_stores(
        &self,
        random: u128,
        deadline: Duration,
    ) -> Result<StoreComparison> {
        let key = probe_key(random, "");
        let remove = || {
            let options = UfsDeleteOptions::new(None, deadline);
            self.nested.delete(&key, options)
        };
        if let Err(error) = remove().await {
            return match error.kind() {
                ErrorKind::PermissionDenied => self.compare_listings().await,
                _ => Err(error),
            };
        }
        let options = UfsWriteOptions::new(WriteMode::CreateOnly, WriteId::new(random), deadline);
        let written = self.nested.write(&key, Payload::default(), options).await;
        let seen = self
            .query_enclosing(self.enclosing.head(&self.enclosing_key(&key)))
            .await;
        let removed = remove().await;
        written?;
        removed?;
        Ok(match seen? {
            Some(_) => StoreComparison::Same,
            None => StoreComparison::Different,
        })
    }

    /// Awaits a request to `enclosing`, for at most [`QUERY_TIMEOUT`].
    async fn query_enclosing<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let at = self.enclosing.describe().location(&UfsKey::default());
        let response = tokio::time::timeout(QUERY_TIMEOUT, request).await;
        response.map_err(|_| DeadlineTimer::new(QUERY_TIMEOUT).timeout_error(at))?
    }

    fn enclosing_key(&self, key: &UfsKey) -> UfsKey {
        UfsKey::new(&format!("{}{key}", self.prefix))
    }

    /// Determines whether both handles refer to the same store by comparing the start of their
    /// listings. One object with the same key, version and modification time in both is enough,
    /// because a copy in another store would have a different modification time.
    pub async fn compare_listings(&self) -> Result<StoreComparison> {
        let nested_objects = first_objects(&*self.nested, "").await?;
        let enclosing_objects = first_objects(&*self.enclosing, &self.prefix);
        let enclosing_objects = self.query_enclosing(enclosing_objects).await?;
        Ok(
            match nested_objects
                .iter()
                .any(|object| enclosing_objects.contains(object))
            {
                true => StoreComparison::Same,
                false if nested_objects.is_empty() && enclosing_objects.is_empty() => {
                    StoreComparison::Unknown
                }
                false => StoreComparison::Different,
            },
        )
    }
}

/// Returns the relative key, version and modification time of the first [`MAX_COMPARED_OBJECTS`]
/// objects under `prefix`.
async fn first_objects(
    ufs: &dyn UnderFileSystem,
    prefix: &str,
) -> Result<Vec<(String, ObjectVersion, Timestamp)>> {
    let mut pages = ufs.list(UfsListOptions {
        limit: Some(MAX_COMPARED_OBJECTS),
        ..UfsListOptions::all(prefix)
    });
    let mut found = Vec::new();
    while let Some(page) = pages.try_next().await? {
        found.extend(page.entries.into_iter().map(|entry| {
            let relative_key = entry.key.as_str().strip_prefix(prefix).unwrap_or_default();
            (relative_key.to_owned(), entry.version, entry.modified)
        }));
    }
    Ok(found)
}

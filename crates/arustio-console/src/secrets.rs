//! A bounded table of values that a secret unlocks until they expire.
//!
//! The table stores only the SHA-256 of each secret, so the duration of a lookup reveals nothing
//! about it.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

/// The maximum number of entries. A session has up to two connections to each metadata server and
/// one to each block node.
const MAX_ENTRIES: usize = 128;

/// Values by secret.
#[derive(Debug)]
pub(crate) struct SecretTable<T>(HashMap<[u8; 32], Entry<T>>);

#[derive(Debug)]
struct Entry<T> {
    user: String,
    expires: Instant,
    value: T,
}

impl<T> SecretTable<T> {
    pub(crate) fn new() -> Self {
        Self(HashMap::new())
    }

    /// Adds a value. If the table is then over its limit, removes and returns the oldest value of
    /// the user who has the most, so that one user cannot displace all others.
    pub(crate) fn insert(
        &mut self,
        secret: &str,
        user: String,
        expires: Instant,
        value: T,
    ) -> Option<T> {
        let entry = Entry {
            user,
            expires,
            value,
        };
        self.0.insert(hash(secret), entry);
        if self.0.len() <= MAX_ENTRIES {
            return None;
        }
        let mut counts = HashMap::<&str, usize>::new();
        for entry in self.0.values() {
            *counts.entry(&entry.user).or_default() += 1;
        }
        let rank = |entry: &Entry<T>| (MAX_ENTRIES + 1 - counts[&*entry.user], entry.expires);
        let (&evicted, _) = self.0.iter().min_by_key(|(_, entry)| rank(entry))?;
        self.0.remove(&evicted).map(|entry| entry.value)
    }

    /// Returns the value of `secret`, unless it has expired.
    pub(crate) fn get(&self, secret: &str, now: Instant) -> Option<&T> {
        let entry = self.0.get(&hash(secret))?;
        (now < entry.expires).then_some(&entry.value)
    }

    /// Removes and returns the value of `secret`, unless it has expired.
    pub(crate) fn take(&mut self, secret: &str, now: Instant) -> Option<T> {
        self.get(secret, now)?;
        self.0.remove(&hash(secret)).map(|entry| entry.value)
    }

    /// Removes and returns the values that have expired.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Vec<T> {
        let expired = self.0.extract_if(|_, entry| entry.expires <= now);
        expired.map(|(_, entry)| entry.value).collect()
    }

    /// Removes and returns all values.
    pub(crate) fn take_all(&mut self) -> Vec<T> {
        self.0.drain().map(|(_, entry)| entry.value).collect()
    }
}

fn hash(secret: &str) -> [u8; 32] {
    Sha256::digest(secret).into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_value_is_available_until_it_expires_or_is_taken() {
        let mut table = SecretTable::new();
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        table.insert("first", "ann".to_owned(), later, 1);
        table.insert("second", "ann".to_owned(), later, 2);
        assert_eq!(table.get("other", now), None);
        assert_eq!(table.take("first", now), Some(1));
        assert_eq!(table.take("first", now), None);
        assert_eq!(table.take("second", later), None);
        assert!(table.take_expired(now).is_empty());
        assert_eq!(table.take_expired(later), [2]);
    }

    #[test]
    fn a_user_who_fills_the_table_displaces_only_their_own_oldest_entries() {
        let mut table = SecretTable::new();
        let now = Instant::now();
        let after = |seconds: usize| now + Duration::from_secs(seconds as u64);
        table.insert("ann", "ann".to_owned(), after(1), 0);
        let insert = |n: usize| table.insert(&n.to_string(), "bob".to_owned(), after(n + 1), n);
        let evicted: Vec<_> = (1..MAX_ENTRIES + 3).filter_map(insert).collect();
        assert_eq!(evicted, [1, 2, 3]);
        assert_eq!(table.get("ann", now), Some(&0));
        assert_eq!(table.take_all().len(), MAX_ENTRIES);
    }
}

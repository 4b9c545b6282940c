//! The contents of a key file, and the steps that rotate the cluster key.
//!
//! A rotation applies each [`RotationStep`] to all members before it starts the next. Keys are
//! totally ordered, and no step moves a member back to an older key or deletes a newer one. So every
//! member always accepts the current key of every other member, even if rotations are interrupted,
//! overlap, or have their requests delayed. It also means that a newer key survives the last step,
//! so a rotation is complete only if that step leaves each member with one key.
//!
//! A key file holds either the cluster's first key in hexadecimal, or these lines:
//!
//! ```text
//! arustio key ring 1
//! ca SEED
//! current GENERATION KEY
//! accepted GENERATION KEY     (any number, only during a rotation)
//! ```

use std::collections::BTreeSet;

use crate::keys::{ClusterKey, KEY_LEN, KeyRing};

const HEADER: &str = "arustio key ring 1";
/// How far the generation of a new key may exceed that of a member's newest key. A member lags only
/// by the number of interrupted rotations. The limit keeps a peer from using up the generations.
pub const MAX_GENERATION_JUMP: u64 = 1 << 20;

/// A cluster key with its position in the order of keys. `Debug` omits the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Debug)]
#[debug("VersionedKey({generation})")]
pub struct VersionedKey {
    /// 1 for the cluster's first key. Each rotation uses a higher generation.
    pub generation: u64,
    /// The secret. It also orders two keys that overlapping rotations gave the same generation.
    pub secret: [u8; KEY_LEN],
}

/// A step of a key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Accepts the new key in addition to the others.
    Accept,
    /// Signs and encrypts with the new key.
    Switch,
    /// Deletes all keys that are older than the new key.
    Retire,
}

/// The reason why a member rejects a step of a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The member's current key is newer than the key of the step.
    #[error("another key rotation has already switched to a newer key")]
    Overtaken,
    /// The generation of the key is higher than rotations can have made it.
    #[error(
        "the key's generation is far ahead of this member's, which no rotation causes. The cluster \
         key may have been stolen; see \"Recovering from a stolen key\" in docs/operations/security.md"
    )]
    GenerationTooHigh,
}

/// The keys that a metadata server stores. `Debug` omits the secrets.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("StoredKeys({current:?}, {accepted:?})")]
pub struct StoredKeys {
    ca_seed: [u8; KEY_LEN],
    current: VersionedKey,
    accepted: BTreeSet<VersionedKey>,
}

impl StoredKeys {
    /// Returns the keys of a cluster that has never rotated its key.
    pub fn from_first_key(secret: [u8; KEY_LEN]) -> Self {
        Self {
            ca_seed: KeyRing::from_first_key(ClusterKey::new(secret)).ca_seed,
            current: VersionedKey {
                generation: 1,
                secret,
            },
            accepted: BTreeSet::new(),
        }
    }

    /// Returns whether the key file `text` has the format that [`reveal`](Self::reveal) writes,
    /// rather than a single key.
    pub fn is_ring(text: &str) -> bool {
        text.trim_start().starts_with(HEADER)
    }

    /// Parses a key file. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.trim().lines();
        if !Self::is_ring(text) {
            return parse_secret(text.trim()).map(Self::from_first_key);
        }
        lines.next().filter(|line| *line == HEADER)?;
        let ca_seed = parse_secret(lines.next()?.strip_prefix("ca ")?)?;
        let current = parse_key(lines.next()?.strip_prefix("current ")?)?;
        let accepted = lines.map(|line| parse_key(line.strip_prefix("accepted ")?));
        Some(Self {
            ca_seed,
            current,
            accepted: accepted.collect::<Option<_>>()?,
        })
    }

    /// Returns the text of a key file with these keys, which is a secret.
    pub fn reveal(&self) -> String {
        let line = |name, key: &VersionedKey| {
            format!("\n{name} {} {}", key.generation, hex::encode(key.secret))
        };
        let accepted = self.accepted.iter().map(|key| line("accepted", key));
        format!(
            "{HEADER}\nca {}{}{}",
            hex::encode(self.ca_seed),
            line("current", &self.current),
            accepted.collect::<String>()
        )
    }

    /// Returns the keys in the form that signs and verifies.
    pub fn ring(&self) -> KeyRing {
        let cluster_key = |key: &VersionedKey| ClusterKey::new(key.secret);
        KeyRing {
            ca_seed: self.ca_seed,
            current: cluster_key(&self.current),
            accepted: self.accepted.iter().map(cluster_key).collect(),
        }
    }

    /// Returns the newest key, which is not necessarily the current one.
    pub fn newest(&self) -> VersionedKey {
        let newest_accepted = self.accepted.last().copied();
        newest_accepted.map_or(self.current, |key| key.max(self.current))
    }

    /// Returns the number of keys, which is 1 unless a rotation is unfinished.
    pub fn count(&self) -> usize {
        1 + self.accepted.len()
    }

    /// Applies one step of the rotation to `key`. Repeating a step changes nothing.
    ///
    /// # Errors
    ///
    /// Fails without a change if the current key is newer than `key`, or if the generation of `key`
    /// is implausibly high.
    pub fn apply(&mut self, step: RotationStep, key: VersionedKey) -> Result<(), RotationError> {
        if self.current > key {
            return Err(RotationError::Overtaken);
        }
        if key.generation.saturating_sub(self.newest().generation) > MAX_GENERATION_JUMP {
            return Err(RotationError::GenerationTooHigh);
        }
        self.accepted.extend([self.current, key]);
        if step != RotationStep::Accept {
            self.current = key;
        }
        if step == RotationStep::Retire {
            self.accepted.retain(|other| *other > key);
        }
        self.accepted.remove(&self.current);
        Ok(())
    }
}

fn parse_secret(text: &str) -> Option<[u8; KEY_LEN]> {
    hex::decode(text).ok()?.try_into().ok()
}

fn parse_key(text: &str) -> Option<VersionedKey> {
    let (generation, secret) = text.split_once(' ')?;
    Some(VersionedKey {
        generation: generation.parse().ok()?,
        secret: parse_secret(secret)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: [RotationStep; 3] = [
        RotationStep::Accept,
        RotationStep::Switch,
        RotationStep::Retire,
    ];

    fn key(byte: u8) -> VersionedKey {
        VersionedKey {
            generation: 2,
            secret: [byte; KEY_LEN],
        }
    }

    #[test]
    fn a_key_file_round_trips_and_keeps_the_ca_through_a_rotation() {
        let mut keys = StoredKeys::parse(&format!("{}\n", "07".repeat(KEY_LEN))).unwrap();
        let ca_seed = keys.ca_seed;
        for step in STEPS {
            keys.apply(step, key(9)).unwrap();
            assert_eq!(StoredKeys::parse(&keys.reveal()).as_ref(), Some(&keys));
        }
        assert_eq!((keys.ca_seed, keys.current), (ca_seed, key(9)));
        let text = keys.reveal();
        assert!(!text.contains(&"07".repeat(KEY_LEN)));
        assert!((0..text.len()).all(|len| StoredKeys::parse(&text[..len]).is_none()));
    }

    /// Runs every interleaving of two rotations on two members. `sent` counts the requests that each
    /// rotation has completed. A rotation stops at its first error.
    fn explore(members: [StoredKeys; 2], sent: [usize; 2]) {
        for (one, other) in [(&members[0], &members[1]), (&members[1], &members[0])] {
            let accepts = other.current == one.current || other.accepted.contains(&one.current);
            assert!(accepts, "{members:?} after {sent:?}");
        }
        for rotation in 0..2 {
            let Some(step) = STEPS.get(sent[rotation] / 2) else {
                continue;
            };
            let mut members = members.clone();
            let mut sent = sent;
            // The two rotations visit the members in opposite orders.
            let member = &mut members[(sent[rotation] + rotation) % 2];
            if member.apply(*step, key([1, 2][rotation])).is_ok() {
                sent[rotation] += 1;
                explore(members, sent);
            }
        }
    }

    #[test]
    fn members_accept_each_other_at_every_point_of_overlapping_rotations() {
        let first = StoredKeys::from_first_key([7; KEY_LEN]);
        explore([first.clone(), first], [0, 0]);
    }
}

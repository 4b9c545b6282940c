//! The small values that identify keys, actors, object versions and contents.

use std::fmt;
use std::ops::{Index, IndexMut};

/// A key in the store, which is also the path of its entry in the namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    #[default]
    A,
    B,
    /// The only key in the directory `d`. The others are in the root.
    Nested,
}

impl Key {
    pub(crate) const ALL: [Self; 3] = [Self::A, Self::B, Self::Nested];
}

/// One value for each [`Key`].
pub(crate) type PerKey<T> = [T; 3];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ClientId {
    First,
    Second,
}

impl ClientId {
    pub(crate) const ALL: [Self; 2] = [Self::First, Self::Second];
}

/// One value for each [`ClientId`].
pub(crate) type PerClient<T> = [T; 2];

/// A process that sends requests to the store and commands to the metadata service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Actor {
    Client(ClientId),
    Server,
}

/// An object version. As a precondition, [`Version::NONE`] requires that the key has no object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Version(pub(crate) u8);

impl Version {
    pub(crate) const NONE: Self = Self(0);
    /// The version of [`Token::SHARED`] in a store whose versions are hashes of the content.
    pub(crate) const SHARED: Self = Self(1);
}

/// An opaque value that represents a write id or the content of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Token(pub(crate) u8);

impl Token {
    pub(crate) const NONE: Self = Self(0);
    /// The content that all clients write to a store whose versions are hashes of the content.
    pub(crate) const SHARED: Self = Self(1);

    /// Returns whether this is the content of exactly one write.
    pub(crate) fn is_unique(self) -> bool {
        self > Self::SHARED
    }
}

/// An index in the metadata service's log. Only its order matters, and 0 precedes every command.
pub(crate) type LogIndex = u8;

impl<T> Index<Key> for PerKey<T> {
    type Output = T;

    fn index(&self, key: Key) -> &T {
        &self[key as usize]
    }
}

impl<T> IndexMut<Key> for PerKey<T> {
    fn index_mut(&mut self, key: Key) -> &mut T {
        &mut self[key as usize]
    }
}

impl<T> Index<ClientId> for PerClient<T> {
    type Output = T;

    fn index(&self, client: ClientId) -> &T {
        &self[client as usize]
    }
}

impl<T> IndexMut<ClientId> for PerClient<T> {
    fn index_mut(&mut self, client: ClientId) -> &mut T {
        &mut self[client as usize]
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::A => "a",
            Self::B => "b",
            Self::Nested => "d/x",
        })
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {}", *self as usize + 1)
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(client) => client.fmt(f),
            Self::Server => f.write_str("server"),
        }
    }
}

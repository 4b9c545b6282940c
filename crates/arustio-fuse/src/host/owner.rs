//! Maps user and group names to ids on this host, and back.
//!
//! The namespace stores names, because ids differ between hosts. A file with no owner, or with an owner
//! that this host does not know, belongs to the mount's default owner (`--uid` and `--gid`).

use std::num::NonZeroUsize;

use lru::LruCache;
use nix::unistd::{Gid, Group, Uid, User};
use parking_lot::Mutex;

/// The size limit of each cache, so that the contents of the namespace cannot exhaust memory.
const MAX_CACHED_NAMES: NonZeroUsize = NonZeroUsize::new(10_000).unwrap();

/// Maps owner and group names to local IDs for one mount, with a default owner and cached lookups.
#[derive(Debug)]
pub(crate) struct Owners {
    uid: u32,
    gid: u32,
    users: NameCache,
    groups: NameCache,
}

#[derive(Debug)]
struct NameCache {
    ids: Mutex<LruCache<String, Option<u32>>>,
    names: Mutex<LruCache<u32, String>>,
}

impl Owners {
    /// Creates a mapping with this default owner and group.
    pub(crate) fn new(uid: u32, gid: u32) -> Self {
        Self {
            uid,
            gid,
            users: NameCache::new(),
            groups: NameCache::new(),
        }
    }

    /// Returns the uid and gid for an owner and a group.
    pub(crate) fn ids(&self, owner: &str, group: &str) -> (u32, u32) {
        let user = |name: &str| {
            User::from_name(name)
                .ok()
                .flatten()
                .map(|user| user.uid.as_raw())
        };
        let group_of = |name: &str| {
            Group::from_name(name)
                .ok()
                .flatten()
                .map(|group| group.gid.as_raw())
        };
        (
            self.users.id(owner, user).unwrap_or(self.uid),
            self.groups.id(group, group_of).unwrap_or(self.gid),
        )
    }

    /// Returns the name of a user, or `None` for the default owner.
    pub(crate) fn user(&self, uid: u32) -> Option<String> {
        (uid != self.uid).then(|| self.user_name(uid))
    }

    /// Returns the name of a group, or `None` for the default group.
    pub(crate) fn group(&self, gid: u32) -> Option<String> {
        (gid != self.gid).then(|| self.group_name(gid))
    }

    /// Returns the name of a user, or the uid as text if there is no name.
    pub(crate) fn user_name(&self, uid: u32) -> String {
        let user = |uid| User::from_uid(Uid::from_raw(uid)).ok().flatten();
        self.users.name(uid, |uid| user(uid).map(|user| user.name))
    }

    /// Returns the name of a group, or the gid as text if there is no name.
    pub(crate) fn group_name(&self, gid: u32) -> String {
        let group = |gid| Group::from_gid(Gid::from_raw(gid)).ok().flatten();
        self.groups
            .name(gid, |gid| group(gid).map(|group| group.name))
    }
}

impl NameCache {
    fn new() -> Self {
        Self {
            ids: Mutex::new(LruCache::sparse(MAX_CACHED_NAMES)),
            names: Mutex::new(LruCache::sparse(MAX_CACHED_NAMES)),
        }
    }

    fn id(&self, name: &str, resolve: impl Fn(&str) -> Option<u32>) -> Option<u32> {
        if name.is_empty() {
            return None;
        }
        if let Some(id) = self.ids.lock().get(name) {
            return *id;
        }
        let id = resolve(name).or_else(|| name.parse().ok());
        self.ids.lock().put(name.to_owned(), id);
        id
    }

    fn name(&self, id: u32, resolve: impl Fn(u32) -> Option<String>) -> String {
        if let Some(name) = self.names.lock().get(&id) {
            return name.clone();
        }
        let name = resolve(id).unwrap_or_else(|| id.to_string());
        self.names.lock().put(id, name.clone());
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_names_map_to_the_default_owner() {
        let owners = Owners::new(4711, 4712);
        assert_eq!(owners.ids("root", "root"), (0, 0));
        assert_eq!(owners.ids("", ""), (4711, 4712));
        assert_eq!(owners.ids("no-such-user-name", "1234"), (4711, 1234));
        assert_eq!(owners.user(0).as_deref(), Some("root"));
        assert_eq!(owners.user(4711), None, "the default needs no name");
        assert_eq!(owners.group(99_999).as_deref(), Some("99999"));
    }
}

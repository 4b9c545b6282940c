//! The stored records of users and grants.

use std::collections::BTreeMap;

use arustio_proto::convert::{ConvertError, decode_access, encode_access};
use arustio_proto::meta::v1 as wire;
use arustio_types::access::Access;
use arustio_types::meta::users::User;
use arustio_types::{LogIndex, MountId};

use super::Record;

/// The stored record of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserEntry {
    /// The user, with its groups and tokens.
    pub user: User,
    /// The log index at which the user was created. It distinguishes the user from a removed one
    /// that had the same name.
    pub created_at: LogIndex,
    /// Whether every request of the user is rejected.
    pub blocked: bool,
}

/// The stored message of a [`UserEntry`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredUser {
    #[prost(message, optional, tag = "1")]
    user: Option<wire::UserRecord>,
    #[prost(uint64, tag = "2")]
    created_at: u64,
    #[prost(bool, tag = "3")]
    blocked: bool,
}

impl Record for UserEntry {
    const WHAT: &'static str = "a user";
    type Message = StoredUser;

    fn to_message(&self) -> StoredUser {
        StoredUser {
            user: Some((&self.user).into()),
            created_at: self.created_at.get(),
            blocked: self.blocked,
        }
    }

    fn from_message(stored: StoredUser) -> Result<Self, ConvertError> {
        let user = stored.user.ok_or(ConvertError::Missing { field: "user" })?;
        Ok(Self {
            user: user.try_into()?,
            created_at: LogIndex::new(stored.created_at),
            blocked: stored.blocked,
        })
    }
}

/// All grants of one user or group. They share a record, so that a request reads them with one
/// lookup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GrantsRecord(pub BTreeMap<MountId, Access>);

/// The stored message of a [`GrantsRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredGrants {
    #[prost(btree_map = "uint64, int32", tag = "1")]
    mounts: BTreeMap<u64, i32>,
}

impl Record for GrantsRecord {
    const WHAT: &'static str = "the grants of a user or group";
    type Message = StoredGrants;

    fn to_message(&self) -> StoredGrants {
        let grants = self.0.iter();
        let mounts = grants.map(|(mount, access)| (mount.get(), encode_access(*access)));
        StoredGrants {
            mounts: mounts.collect(),
        }
    }

    fn from_message(stored: StoredGrants) -> Result<Self, ConvertError> {
        let grants = stored.mounts.into_iter();
        let grants = grants.map(|(mount, code)| Ok((MountId::new(mount), decode_access(code)?)));
        grants.collect::<Result<_, _>>().map(Self)
    }
}

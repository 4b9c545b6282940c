//! Users, their access tokens and their grants, as the metadata service stores them.
//!
//! The name of a stored user or group never contains `:`. A name that an OIDC issuer asserts is
//! always looked up with the prefix [`OIDC_PREFIX`], so the two kinds cannot be confused.

use std::str::FromStr;

use crate::access::{Access, OIDC_PREFIX};
use crate::error::{Classify, ErrorKind};
use crate::id::MountId;
use crate::meta::join_tokens::JoinTokenChange;
use crate::meta::s3_keys::S3KeyChange;
use crate::path::FsPath;
use crate::time::Timestamp;

/// The prefix of a group in the text form of a [`Grantee`].
const GROUP_PREFIX: &str = "group:";
/// The maximum length of the name of a stored user or group, in bytes.
const MAX_STORED_NAME_BYTES: usize = 64;
/// The maximum length of an OIDC name with its prefix, in bytes. It fits an issuer's label and a
/// subject of 255 bytes.
const MAX_OIDC_NAME_BYTES: usize = 512;
/// The maximum number of groups in a user's record. Each costs one lookup per request.
pub const MAX_USER_GROUPS: usize = 32;
/// The maximum number of access tokens of one user.
pub const MAX_USER_TOKENS: usize = 32;

/// A user's record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The user's unique name.
    pub name: String,
    /// Whether the user administers the cluster and has full access to every mount.
    pub admin: bool,
    /// The groups whose grants the user has.
    pub groups: Vec<String>,
    /// The user's access tokens, oldest first. An OIDC user has none.
    pub tokens: Vec<TokenRecord>,
}

impl User {
    /// Returns whether this record adds groups or administrator rights to an OIDC user.
    pub fn is_oidc(&self) -> bool {
        self.name.starts_with(OIDC_PREFIX)
    }
}

/// What the cluster stores to verify an access token. `Debug` omits the hash.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("TokenRecord({id}, expires {expires:?})")]
pub struct TokenRecord {
    /// The token's ID, which is unique in the cluster and not secret.
    pub id: u64,
    /// The SHA-256 of the token's secret.
    pub hash: [u8; 32],
    /// When the token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
}

/// The user or group that a grant applies to. Its text form is `NAME` or `group:NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Grantee {
    /// One user.
    User(String),
    /// Every member of a group.
    #[display("{GROUP_PREFIX}{_0}")]
    Group(String),
}

impl Grantee {
    /// Returns the name of the user or group.
    pub fn name(&self) -> &str {
        let (Self::User(name) | Self::Group(name)) = self;
        name
    }
}

impl FromStr for Grantee {
    type Err = InvalidUserName;

    fn from_str(text: &str) -> Result<Self, InvalidUserName> {
        let grantee = match text.strip_prefix(GROUP_PREFIX) {
            Some(group) => Self::Group(group.to_owned()),
            None => Self::User(text.to_owned()),
        };
        check_name(grantee.name()).map(|()| grantee)
    }
}

/// The access of one user or group to one mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The user or group that has the access.
    pub grantee: Grantee,
    /// The mount. Unmounting it deletes the grant.
    pub mount: MountId,
    /// The mount point.
    pub path: FsPath,
    /// The level of access.
    pub access: Access,
}

/// An administrator's change to users or grants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AccessChange {
    /// Creates a user. Fails if a different user has the name.
    AddUser(User),
    /// Changes the properties of a user that are not `None`.
    UpdateUser {
        /// The user's name.
        name: String,
        /// Whether the user is an administrator.
        admin: Option<bool>,
        /// The groups that replace the user's current ones.
        groups: Option<Vec<String>>,
    },
    /// Deletes a user with its access tokens, join tokens, S3 keys and grants.
    RemoveUser {
        /// The user's name.
        name: String,
    },
    /// Blocks or unblocks a user. An OIDC user needs no record for this.
    SetBlocked {
        /// The user's name.
        name: String,
        /// Whether every request of the user is rejected.
        blocked: bool,
    },
    /// Adds an access token to a user.
    AddToken {
        /// The user's name.
        name: String,
        /// The new token.
        token: TokenRecord,
        /// Whether to revoke the user's other tokens.
        revoke_others: bool,
    },
    /// Adds an access token to a user, and lets the user's other tokens expire. Deletes those that
    /// have already expired.
    RotateToken {
        /// The user's name.
        name: String,
        /// The new token.
        token: TokenRecord,
        /// The time at which the other tokens expire at the latest.
        others_expire: Timestamp,
    },
    /// Revokes one access token.
    RemoveToken {
        /// The user's name.
        name: String,
        /// The token's ID.
        id: u64,
    },
    /// Sets a grant, replacing any that the grantee has on the mount.
    Grant {
        /// The user or group that gets the access.
        grantee: Grantee,
        /// The mount point.
        path: FsPath,
        /// The level of access.
        access: Access,
    },
    /// Deletes a grant. Fails if there is none.
    Revoke {
        /// The user or group that loses the access.
        grantee: Grantee,
        /// The mount point.
        path: FsPath,
    },
    /// Changes an S3 key.
    S3Key(S3KeyChange),
    /// Changes the record of a join token.
    JoinToken(JoinTokenChange),
}

/// The error for a text that cannot be the name of a user or group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a user or group name has 1 to 64 letters, digits or the characters ._@- and does not start \
     with -; for an OIDC user or group, write oidc:NAME"
)]
pub struct InvalidUserName;

impl Classify for InvalidUserName {
    fn kind(&self) -> ErrorKind {
        ErrorKind::InvalidArgument
    }
}

/// Checks the name of a user or group, which is either a stored name or `oidc:NAME`.
///
/// # Errors
/// Fails if the name is empty, is too long, or has a character that is not allowed.
pub fn check_name(name: &str) -> Result<(), InvalidUserName> {
    let is_valid = if let Some(asserted) = name.strip_prefix(OIDC_PREFIX) {
        !asserted.is_empty()
            && name.len() <= MAX_OIDC_NAME_BYTES
            && !asserted.chars().any(char::is_control)
    } else {
        (1..=MAX_STORED_NAME_BYTES).contains(&name.len())
            && !name.starts_with('-')
            && (name.chars()).all(|c| c.is_ascii_alphanumeric() || "._@-".contains(c))
    };
    is_valid.then_some(()).ok_or(InvalidUserName)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grantees_round_trip_and_only_oidc_names_contain_a_colon() {
        for text in ["ann", "a.b@c-d", "group:ml", "oidc:a:b c", "group:oidc:ml"] {
            assert_eq!(text.parse::<Grantee>().unwrap().to_string(), text);
        }
        let long = "a".repeat(MAX_STORED_NAME_BYTES + 1);
        for text in [
            "", "-a", "a b", "a:b", "ä", "group:", "oidc:", "oidc:\n", &long,
        ] {
            assert_eq!(text.parse::<Grantee>(), Err(InvalidUserName), "{text:?}");
        }
    }
}

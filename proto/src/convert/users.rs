//! Protobuf conversions for users, access tokens, S3 keys and grants.

use arustio_types::access::Access;
use arustio_types::meta::join_tokens::{JoinTokenChange, JoinTokenRecord};
use arustio_types::meta::s3_keys::{S3KeyChange, S3KeyRecord};
use arustio_types::meta::users::{AccessChange, Grantee, TokenRecord, User};

use super::ConvertError;
use super::field::{
    MAX_TEXT_LEN, check_length, enum_from_code, list, message, messages, path, required, text,
    texts, timestamp,
};
use crate::meta::v1 as wire;

/// The maximum number of groups or tokens in a message. The state machine has lower limits, and
/// explains them when it rejects a user.
const MAX_USER_LIST_LEN: usize = 1_024;

/// Returns the protobuf enum value of a level of access.
pub fn encode_access(access: Access) -> i32 {
    i32::from(match access {
        Access::Read => wire::AccessLevel::Read,
        Access::Write => wire::AccessLevel::Write,
    })
}

/// Converts a protobuf enum value into a level of access.
///
/// # Errors
/// Fails if the value is unspecified or unknown to this release.
pub fn decode_access(code: i32) -> Result<Access, ConvertError> {
    let all = [Access::Read, Access::Write];
    enum_from_code(code, &all, encode_access, "access")
}

impl From<&TokenRecord> for wire::TokenRecord {
    fn from(token: &TokenRecord) -> Self {
        Self {
            id: token.id,
            hash: token.hash.to_vec().into(),
            expires: token.expires.map(|at| at.millis()),
        }
    }
}

impl TryFrom<wire::TokenRecord> for TokenRecord {
    type Error = ConvertError;
    fn try_from(token: wire::TokenRecord) -> Result<Self, ConvertError> {
        Ok(Self {
            id: token.id,
            hash: required(token.hash[..].try_into().ok(), "a token.hash of 32 bytes")?,
            expires: token.expires.map(timestamp),
        })
    }
}

impl From<&S3KeyRecord> for wire::S3KeyRecord {
    fn from(key: &S3KeyRecord) -> Self {
        Self {
            id: key.id.clone(),
            user: key.user.clone(),
            groups: key.groups.clone(),
            created: key.created.millis(),
            expires: key.expires.map(|at| at.millis()),
            is_default: key.is_default,
            token_hash: key.token_hash.to_vec().into(),
            sealed: key.sealed.clone().into(),
        }
    }
}

impl TryFrom<wire::S3KeyRecord> for S3KeyRecord {
    type Error = ConvertError;
    fn try_from(key: wire::S3KeyRecord) -> Result<Self, ConvertError> {
        let token_hash = key.token_hash[..].try_into().ok();
        Ok(Self {
            id: text(key.id, MAX_TEXT_LEN, "s3_key.id")?,
            user: name(key.user)?,
            groups: texts(key.groups, MAX_USER_LIST_LEN, "s3_key.groups")?,
            created: timestamp(key.created),
            expires: key.expires.map(timestamp),
            is_default: key.is_default,
            token_hash: required(token_hash, "an s3_key.token_hash of 32 bytes")?,
            sealed: key.sealed.into(),
        })
    }
}

impl From<&JoinTokenRecord> for wire::JoinTokenRecord {
    fn from(record: &JoinTokenRecord) -> Self {
        Self {
            id: record.id,
            roles: record.roles.clone(),
            creator: record.creator.clone(),
            expires: record.expires.millis(),
            key_id: record.key_id,
            uses: record.uses,
            revoked: record.revoked,
        }
    }
}

impl TryFrom<wire::JoinTokenRecord> for JoinTokenRecord {
    type Error = ConvertError;
    fn try_from(record: wire::JoinTokenRecord) -> Result<Self, ConvertError> {
        Ok(Self {
            id: record.id,
            roles: text(record.roles, MAX_TEXT_LEN, "join_token.roles")?,
            creator: record.creator.map(name).transpose()?,
            expires: timestamp(record.expires),
            key_id: record.key_id,
            uses: record.uses,
            revoked: record.revoked,
        })
    }
}

impl From<&User> for wire::UserRecord {
    fn from(user: &User) -> Self {
        Self {
            name: user.name.clone(),
            admin: user.admin,
            groups: user.groups.clone(),
            tokens: messages(&user.tokens),
        }
    }
}

impl TryFrom<wire::UserRecord> for User {
    type Error = ConvertError;
    fn try_from(user: wire::UserRecord) -> Result<Self, ConvertError> {
        Ok(Self {
            name: name(user.name)?,
            admin: user.admin,
            groups: texts(user.groups, MAX_USER_LIST_LEN, "user.groups")?,
            tokens: list(user.tokens, MAX_USER_LIST_LEN, "user.tokens")?,
        })
    }
}

impl From<&Grantee> for wire::Grantee {
    fn from(grantee: &Grantee) -> Self {
        Self {
            name: grantee.name().to_owned(),
            is_group: matches!(grantee, Grantee::Group(_)),
        }
    }
}

impl TryFrom<wire::Grantee> for Grantee {
    type Error = ConvertError;
    fn try_from(grantee: wire::Grantee) -> Result<Self, ConvertError> {
        let name = name(grantee.name)?;
        Ok(if grantee.is_group {
            Self::Group(name)
        } else {
            Self::User(name)
        })
    }
}

impl From<&AccessChange> for wire::AccessChange {
    fn from(change: &AccessChange) -> Self {
        use wire::access_change::update_user::Groups;
        use wire::access_change::{
            AddToken, Grant, Kind, RemoveToken, ResealS3Key, Revoke, RotateToken, UpdateUser,
        };
        let kind = match change {
            AccessChange::AddUser(user) => Kind::AddUser(user.into()),
            AccessChange::UpdateUser {
                name,
                admin,
                groups,
            } => Kind::UpdateUser(UpdateUser {
                name: name.clone(),
                admin: *admin,
                groups: groups.clone().map(|names| Groups { names }),
            }),
            AccessChange::RemoveUser { name } => Kind::RemoveUser(name.clone()),
            AccessChange::SetBlocked { name, blocked } if *blocked => Kind::BlockUser(name.clone()),
            AccessChange::SetBlocked { name, .. } => Kind::UnblockUser(name.clone()),
            AccessChange::AddToken {
                name,
                token,
                revoke_others,
            } => Kind::AddToken(AddToken {
                name: name.clone(),
                token: Some(token.into()),
                revoke_others: *revoke_others,
            }),
            AccessChange::RotateToken {
                name,
                token,
                others_expire,
            } => Kind::RotateToken(RotateToken {
                name: name.clone(),
                token: Some(token.into()),
                others_expire: others_expire.millis(),
            }),
            AccessChange::RemoveToken { name, id } => Kind::RemoveToken(RemoveToken {
                name: name.clone(),
                id: *id,
            }),
            AccessChange::Grant {
                grantee,
                path,
                access,
            } => Kind::Grant(Grant {
                grantee: Some(grantee.into()),
                path: path.as_str().to_owned(),
                access: encode_access(*access),
            }),
            AccessChange::Revoke { grantee, path } => Kind::Revoke(Revoke {
                grantee: Some(grantee.into()),
                path: path.as_str().to_owned(),
            }),
            AccessChange::JoinToken(JoinTokenChange::Add { record, key_ids }) => {
                Kind::AddJoinToken(wire::access_change::AddJoinToken {
                    record: Some(record.into()),
                    key_ids: key_ids.clone(),
                })
            }
            AccessChange::JoinToken(JoinTokenChange::Use(id)) => Kind::UseJoinToken(*id),
            AccessChange::JoinToken(JoinTokenChange::Revoke(id)) => Kind::RevokeJoinToken(*id),
            AccessChange::S3Key(S3KeyChange::Add(key)) => Kind::AddS3Key(key.into()),
            AccessChange::S3Key(S3KeyChange::Remove(id)) => Kind::RemoveS3Key(id.clone()),
            AccessChange::S3Key(S3KeyChange::Reseal { old, sealed }) => {
                Kind::ResealS3Key(ResealS3Key {
                    old: Some(old.into()),
                    sealed: sealed.clone().into(),
                })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::AccessChange> for AccessChange {
    type Error = ConvertError;
    fn try_from(change: wire::AccessChange) -> Result<Self, ConvertError> {
        use wire::access_change::Kind;
        Ok(match required(change.kind, "change_access.kind")? {
            Kind::AddUser(user) => Self::AddUser(user.try_into()?),
            Kind::UpdateUser(update) => Self::UpdateUser {
                name: name(update.name)?,
                admin: update.admin,
                groups: (update.groups)
                    .map(|groups| texts(groups.names, MAX_USER_LIST_LEN, "update_user.groups"))
                    .transpose()?,
            },
            Kind::RemoveUser(user) => Self::RemoveUser { name: name(user)? },
            Kind::BlockUser(user) => Self::SetBlocked {
                name: name(user)?,
                blocked: true,
            },
            Kind::UnblockUser(user) => Self::SetBlocked {
                name: name(user)?,
                blocked: false,
            },
            Kind::AddToken(add) => Self::AddToken {
                name: name(add.name)?,
                token: message(add.token, "add_token.token")?,
                revoke_others: add.revoke_others,
            },
            Kind::RotateToken(rotate) => Self::RotateToken {
                name: name(rotate.name)?,
                token: message(rotate.token, "rotate_token.token")?,
                others_expire: timestamp(rotate.others_expire),
            },
            Kind::RemoveToken(remove) => Self::RemoveToken {
                name: name(remove.name)?,
                id: remove.id,
            },
            Kind::AddJoinToken(add) => {
                check_length(
                    add.key_ids.len(),
                    MAX_USER_LIST_LEN,
                    "add_join_token.key_ids",
                )?;
                Self::JoinToken(JoinTokenChange::Add {
                    record: message(add.record, "add_join_token.record")?,
                    key_ids: add.key_ids,
                })
            }
            Kind::UseJoinToken(id) => Self::JoinToken(JoinTokenChange::Use(id)),
            Kind::RevokeJoinToken(id) => Self::JoinToken(JoinTokenChange::Revoke(id)),
            Kind::AddS3Key(key) => Self::S3Key(S3KeyChange::Add(key.try_into()?)),
            Kind::RemoveS3Key(id) => Self::S3Key(S3KeyChange::Remove(text(
                id,
                MAX_TEXT_LEN,
                "remove_s3_key",
            )?)),
            Kind::ResealS3Key(reseal) => Self::S3Key(S3KeyChange::Reseal {
                old: message(reseal.old, "reseal_s3_key.old")?,
                sealed: reseal.sealed.into(),
            }),
            Kind::Grant(grant) => Self::Grant {
                grantee: message(grant.grantee, "grant.grantee")?,
                path: path(&grant.path, "grant.path")?,
                access: decode_access(grant.access)?,
            },
            Kind::Revoke(revoke) => Self::Revoke {
                grantee: message(revoke.grantee, "revoke.grantee")?,
                path: path(&revoke.path, "revoke.path")?,
            },
        })
    }
}

fn name(name: String) -> Result<String, ConvertError> {
    text(name, MAX_TEXT_LEN, "a user or group name")
}

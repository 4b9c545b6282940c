//! Protobuf conversions for watches and read leases.

use std::time::Duration;

use arustio_types::meta::QueryResponse;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::merge::KeyRange;
use arustio_types::meta::query::Watched;
use arustio_types::meta::watch::{Epoch, ReadLease, WatchGrant, WatchQuery, WatchScope};
use arustio_types::{LogIndex, MountId};

use super::ConvertError;
use super::field::{list, message, messages, optional, optional_text, path, required};
use crate::meta::v1 as wire;
use crate::meta::v1::watched::Response;

/// Converts a permitted duration to milliseconds. Rounding up would extend the permission.
fn floor_millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

impl From<&WatchQuery> for wire::QueryWatch {
    fn from(query: &WatchQuery) -> Self {
        let scope = match query.scope {
            WatchScope::Lookups => wire::WatchScope::Lookups,
            WatchScope::Listing => wire::WatchScope::Listing,
            WatchScope::Location => wire::WatchScope::Location,
        };
        Self {
            path: query.path.as_str().to_owned(),
            guards: messages(&query.guards),
            scope: scope.into(),
            hits: query.hits,
            distinct_files: query.distinct_files,
            misses: query.misses,
        }
    }
}

impl TryFrom<wire::QueryWatch> for WatchQuery {
    type Error = ConvertError;
    fn try_from(query: wire::QueryWatch) -> Result<Self, ConvertError> {
        let scope = match wire::WatchScope::try_from(query.scope) {
            Ok(wire::WatchScope::Lookups) => WatchScope::Lookups,
            Ok(wire::WatchScope::Listing) => WatchScope::Listing,
            Ok(wire::WatchScope::Location) => WatchScope::Location,
            Err(_) => {
                return Err(ConvertError::Value {
                    field: "watch.scope",
                    value: query.scope.into(),
                });
            }
        };
        Ok(Self {
            path: path(&query.path, "watch.path")?,
            guards: list(query.guards, MAX_GUARDS, "watch.guards")?,
            scope,
            hits: query.hits,
            distinct_files: query.distinct_files,
            misses: query.misses,
        })
    }
}

impl From<&ReadLease> for wire::ReadLease {
    fn from(lease: &ReadLease) -> Self {
        Self {
            mount: lease.mount.get(),
            term: lease.epoch.term,
            epoch: lease.epoch.number,
            millis: floor_millis(lease.duration),
        }
    }
}

impl TryFrom<wire::ReadLease> for ReadLease {
    type Error = ConvertError;
    fn try_from(lease: wire::ReadLease) -> Result<Self, ConvertError> {
        Ok(Self {
            mount: MountId::new(lease.mount),
            epoch: Epoch {
                term: lease.term,
                number: lease.epoch,
            },
            duration: Duration::from_millis(lease.millis.into()),
        })
    }
}

impl From<&WatchGrant> for wire::WatchGrant {
    fn from(grant: &WatchGrant) -> Self {
        Self {
            lease: Some((&grant.lease).into()),
            from: grant.keys.as_ref().map(|keys| keys.from.clone()),
            to: grant.keys.as_ref().and_then(|keys| keys.to.clone()),
            millis: floor_millis(grant.duration),
            fetch_page: grant.fetch_page,
        }
    }
}

impl TryFrom<wire::WatchGrant> for WatchGrant {
    type Error = ConvertError;
    fn try_from(grant: wire::WatchGrant) -> Result<Self, ConvertError> {
        let to = optional_text(grant.to, "grant.to")?;
        Ok(Self {
            lease: message(grant.lease, "grant.lease")?,
            keys: optional_text(grant.from, "grant.from")?.map(|from| KeyRange { from, to }),
            duration: Duration::from_millis(grant.millis.into()),
            fetch_page: grant.fetch_page,
        })
    }
}

impl From<&Watched> for wire::Watched {
    fn from(watched: &Watched) -> Self {
        Self {
            response: match &watched.response {
                QueryResponse::Status(status) => Some(Response::Status(status.into())),
                QueryResponse::Absent(absent) => Some(Response::Absent(absent.into())),
                _ => None,
            },
            position: watched.position.get(),
            changed_at: watched.changed_at.get(),
            grant: watched.grant.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<wire::Watched> for Watched {
    type Error = ConvertError;
    fn try_from(watched: wire::Watched) -> Result<Self, ConvertError> {
        Ok(Self {
            response: match required(watched.response, "watched.response")? {
                Response::Status(status) => QueryResponse::Status(status.try_into()?),
                Response::Absent(absent) => QueryResponse::Absent(absent.try_into()?),
            },
            position: LogIndex::new(watched.position),
            changed_at: LogIndex::new(watched.changed_at),
            grant: optional(watched.grant)?,
        })
    }
}

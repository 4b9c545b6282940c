//! Protobuf conversions for metadata queries.

use arustio_types::meta::Query;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::{InodeId, MountId};

use super::ConvertError;
use super::field::{
    limit, list, messages, optional, optional_path, optional_text, path, required, wire_limit,
};
use crate::meta::v1 as wire;

impl From<&Query> for wire::Query {
    fn from(query: &Query) -> Self {
        use wire::query::Kind;
        let kind = match query {
            Query::Stat {
                path,
                guards,
                headers,
            } => Kind::Stat(wire::QueryStat {
                headers: *headers,
                guards: messages(guards),
                path: path.as_str().to_owned(),
            }),
            Query::List {
                path,
                after,
                limit,
                guards,
            } => Kind::List(wire::QueryList {
                guards: messages(guards),
                path: path.as_str().to_owned(),
                after: after.clone(),
                limit: wire_limit(*limit),
            }),
            Query::Watch(query) => Kind::Watch(query.into()),
            Query::RenewLease { mount } => {
                Kind::RenewLease(wire::QueryRenewLease { mount: mount.get() })
            }
            Query::Locate { inode } => Kind::Locate(wire::QueryLocate { inode: inode.get() }),
            Query::Uploads(query) => Kind::Uploads(query.into()),
            Query::Lock(query) => Kind::Lock(query.into()),
            Query::Locks { cursor } => Kind::Locks(wire::QueryLocks {
                cursor: cursor.clone().into(),
            }),
            Query::Pins => Kind::Pins(wire::QueryPins {}),
            Query::Mounts => Kind::Mounts(wire::QueryMounts {}),
            Query::OpenMount { mount } => {
                Kind::OpenMount(wire::QueryOpenMount { mount: mount.get() })
            }
            Query::Conf { path } => Kind::Conf(wire::QueryConf {
                path: path.as_str().to_owned(),
            }),
            Query::Pending { after, limit } => Kind::Pending(wire::QueryPending {
                after: after.as_ref().map(Into::into),
                limit: wire_limit(*limit),
            }),
            Query::Detached { root, after, limit } => Kind::Detached(wire::QueryDetached {
                root: root.get(),
                after: after.map(InodeId::get),
                limit: wire_limit(*limit),
            }),
            Query::Usage { path, after } => Kind::Usage(wire::QueryUsage {
                path: path.as_str().to_owned(),
                after: after.as_ref().map(|after| after.as_str().to_owned()),
            }),
            Query::ClusterView => Kind::ClusterView(wire::QueryClusterView {}),
            Query::Nodes => Kind::Nodes(wire::QueryNodes {}),
            Query::Identity => Kind::Identity(wire::QueryIdentity {}),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::Query> for Query {
    type Error = ConvertError;
    fn try_from(query: wire::Query) -> Result<Self, ConvertError> {
        use wire::query::Kind;
        Ok(match required(query.kind, "query")? {
            Kind::Stat(stat) => Self::Stat {
                path: path(&stat.path, "stat.path")?,
                guards: list(stat.guards, MAX_GUARDS, "stat.guards")?,
                headers: stat.headers,
            },
            Kind::List(page) => Self::List {
                path: path(&page.path, "list.path")?,
                after: optional_text(page.after, "list.after")?,
                limit: limit(page.limit),
                guards: list(page.guards, MAX_GUARDS, "list.guards")?,
            },
            Kind::Watch(query) => Self::Watch(query.try_into()?),
            Kind::RenewLease(renew) => Self::RenewLease {
                mount: MountId::new(renew.mount),
            },
            Kind::Locate(locate) => Self::Locate {
                inode: InodeId::new(locate.inode),
            },
            Kind::Uploads(query) => Self::Uploads(query.try_into()?),
            Kind::Lock(query) => Self::Lock(query.try_into()?),
            Kind::Locks(page) => Self::Locks {
                cursor: page.cursor.into(),
            },
            Kind::Pins(_) => Self::Pins,
            Kind::Mounts(_) => Self::Mounts,
            Kind::OpenMount(open) => Self::OpenMount {
                mount: MountId::new(open.mount),
            },
            Kind::Conf(conf) => Self::Conf {
                path: path(&conf.path, "conf.path")?,
            },
            Kind::Pending(pending) => Self::Pending {
                after: optional(pending.after)?,
                limit: limit(pending.limit),
            },
            Kind::Detached(detached) => Self::Detached {
                root: InodeId::new(detached.root),
                after: detached.after.map(InodeId::new),
                limit: limit(detached.limit),
            },
            Kind::Usage(usage) => Self::Usage {
                path: path(&usage.path, "usage.path")?,
                after: optional_path(usage.after.as_ref(), "usage.after")?,
            },
            Kind::ClusterView(_) => Self::ClusterView,
            Kind::Nodes(_) => Self::Nodes,
            Kind::Identity(_) => Self::Identity,
        })
    }
}

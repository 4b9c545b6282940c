//! Protobuf conversions for upload records, and the commands and queries on them.

use arustio_types::MountId;
use arustio_types::meta::upload::{
    MAX_UPLOAD_TAG_LEN, UploadChange, UploadList, UploadQuery, UploadRecord, UploadStep,
};

use super::ConvertError;
use super::field::{
    MAX_LIST_LEN, MAX_TEXT_LEN, bits, limit, list, message, messages, millis, optional,
    optional_text, path, required, required_duration, text, timestamp, wire_limit, write_id,
};
use crate::meta::v1 as wire;

impl From<&UploadRecord> for wire::UploadRecord {
    fn from(upload: &UploadRecord) -> Self {
        Self {
            path: upload.path.as_str().to_owned(),
            id: bits(upload.id.get()),
            mount: upload.mount.get(),
            store_id: upload.store_id.clone(),
            user: upload.user.clone(),
            owner: upload.owner.clone(),
            created: upload.created.millis(),
            recorded_time: upload.recorded_time,
            expires_at: upload.expires_at,
            tag: upload.tag.clone(),
            headers: Some((&upload.headers).into()),
            completed: upload.completed.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<wire::UploadRecord> for UploadRecord {
    type Error = ConvertError;
    fn try_from(upload: wire::UploadRecord) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&upload.path, "upload.path")?,
            id: write_id(upload.id, "upload.id")?,
            mount: MountId::new(upload.mount),
            store_id: optional_text(upload.store_id, "upload.store_id")?,
            user: upload.user,
            owner: upload.owner,
            created: timestamp(upload.created),
            recorded_time: upload.recorded_time,
            expires_at: upload.expires_at,
            tag: text(upload.tag, MAX_UPLOAD_TAG_LEN, "upload.tag")?,
            headers: message(upload.headers, "upload.headers")?,
            completed: optional(upload.completed)?.map(Box::new),
        })
    }
}

impl From<&UploadChange> for wire::UploadChange {
    fn from(change: &UploadChange) -> Self {
        use wire::upload_change::{Abort, Activate, Create, Remove, Step};
        let step = match &change.step {
            UploadStep::Create { tag, headers } => Step::Create(Create {
                tag: tag.clone(),
                headers: Some((&**headers).into()),
            }),
            UploadStep::Activate {
                store_id,
                expires_in,
            } => Step::Activate(Activate {
                store_id: store_id.clone(),
                expires_in: millis(*expires_in),
            }),
            UploadStep::Abort => Step::Abort(Abort {}),
            UploadStep::Remove => Step::Remove(Remove {}),
        };
        Self {
            path: change.path.as_str().to_owned(),
            id: bits(change.id.get()),
            step: Some(step),
        }
    }
}

impl TryFrom<wire::UploadChange> for UploadChange {
    type Error = ConvertError;
    fn try_from(change: wire::UploadChange) -> Result<Self, ConvertError> {
        use wire::upload_change::Step;
        let step = match required(change.step, "upload.step")? {
            Step::Create(create) => UploadStep::Create {
                tag: text(create.tag, MAX_UPLOAD_TAG_LEN, "upload.tag")?,
                headers: Box::new(message(create.headers, "upload.headers")?),
            },
            Step::Activate(activate) => UploadStep::Activate {
                store_id: text(activate.store_id, MAX_TEXT_LEN, "upload.store_id")?,
                expires_in: required_duration(activate.expires_in, "upload.expires_in")?,
            },
            Step::Abort(_) => UploadStep::Abort,
            Step::Remove(_) => UploadStep::Remove,
        };
        Ok(Self {
            path: path(&change.path, "upload.path")?,
            id: write_id(change.id, "upload.id")?,
            step,
        })
    }
}

impl From<&UploadQuery> for wire::QueryUploads {
    fn from(query: &UploadQuery) -> Self {
        use wire::query_uploads::{Expired, Kind, Name, Open};
        let kind = match query {
            UploadQuery::One { path, id } => Kind::One(Name {
                path: path.as_str().to_owned(),
                id: bits(id.get()),
            }),
            UploadQuery::Open {
                prefix,
                after,
                limit,
            } => Kind::Open(Open {
                prefix: prefix.clone(),
                after: after.as_ref().map(|(path, id)| Name {
                    path: path.clone(),
                    id: bits(id.get()),
                }),
                limit: wire_limit(*limit),
            }),
            UploadQuery::OnPath(path) => Kind::OnPath(path.as_str().to_owned()),
            UploadQuery::Expired => Kind::Expired(Expired {}),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::QueryUploads> for UploadQuery {
    type Error = ConvertError;
    fn try_from(query: wire::QueryUploads) -> Result<Self, ConvertError> {
        use wire::query_uploads::{Kind, Name};
        let cursor = |after: Name| -> Result<_, ConvertError> {
            let path = text(after.path, MAX_TEXT_LEN, "uploads.after")?;
            Ok((path, write_id(after.id, "uploads.after")?))
        };
        Ok(match required(query.kind, "uploads")? {
            Kind::One(name) => Self::One {
                path: path(&name.path, "uploads.path")?,
                id: write_id(name.id, "uploads.id")?,
            },
            Kind::Open(open) => Self::Open {
                prefix: text(open.prefix, MAX_TEXT_LEN, "uploads.prefix")?,
                after: open.after.map(cursor).transpose()?,
                limit: limit(open.limit),
            },
            Kind::OnPath(on) => Self::OnPath(path(&on, "uploads.path")?),
            Kind::Expired(_) => Self::Expired,
        })
    }
}

impl From<&UploadList> for wire::UploadList {
    fn from(found: &UploadList) -> Self {
        Self {
            uploads: messages(&found.uploads),
            now: found.now,
            has_pending_op: found.has_pending_op,
        }
    }
}

impl TryFrom<wire::UploadList> for UploadList {
    type Error = ConvertError;
    fn try_from(found: wire::UploadList) -> Result<Self, ConvertError> {
        Ok(Self {
            uploads: list(found.uploads, MAX_LIST_LEN, "uploads")?,
            now: found.now,
            has_pending_op: found.has_pending_op,
        })
    }
}

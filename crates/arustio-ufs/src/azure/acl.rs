//! Rejects a rename or an edit on Data Lake that would change an access control list (ACL).
//!
//! The Blob API reports ACLs, but cannot set them: a new file or directory inherits its group and its
//! ACL from its parent. So each entry must already have what its successor is going to inherit.

use std::collections::BTreeSet;
use std::time::Duration;

use arustio_types::UfsKey;
use arustio_types::azure_keys::UPLOADS_DIRECTORY;
use http::Method;

use super::client::{BlobRequest, Container};
use super::metadata::DIRECTORY_HEADER;
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, random_id};
use crate::ufs::Payload;

/// The deadline of each request for the directory that shows what the container's root passes on.
const SAMPLE_DEADLINE: Duration = Duration::from_secs(10);

/// The owning group, and all entries of an ACL except those of the owner.
#[derive(Debug, PartialEq, Eq)]
struct Acl {
    group: String,
    access: BTreeSet<String>,
    /// The entries that a directory passes on, or `None` if it has no default ACL.
    default: Option<BTreeSet<String>>,
}

impl Acl {
    /// Parses entries such as `user:ID:r-x,default:other::---`.
    fn parse(group: &str, text: &str) -> Self {
        let without_owner = |entry: &str| (!entry.starts_with("user::")).then(|| entry.to_owned());
        let entries = || text.split(',');
        let default = entries().filter_map(|entry| entry.strip_prefix("default:"));
        let access = entries().filter(|entry| !entry.starts_with("default:"));
        Self {
            group: group.to_owned(),
            access: access.filter_map(without_owner).collect(),
            default: text
                .contains("default:")
                .then(|| default.filter_map(without_owner).collect()),
        }
    }

    /// Returns the ACL of a new subdirectory. Without a default ACL, its mode is 0750.
    fn inherited(self) -> Self {
        let plain = || ["group::r-x", "other::---"].map(str::to_owned).into();
        Self {
            access: self.default.clone().unwrap_or_else(plain),
            ..self
        }
    }

    /// Returns only the parts that apply to a file, for which execution means nothing.
    fn of_file(self) -> Self {
        let without_execute = |entry: &String| entry.trim_end_matches(['x', '-']).to_owned();
        Self {
            access: self.access.iter().map(without_execute).collect(),
            default: None,
            ..self
        }
    }
}

/// Splits the name of a blob into its directory and its last component.
fn split(name: &str) -> (&str, &str) {
    name.rsplit_once('/').unwrap_or(("", name))
}

impl Container {
    /// Fails unless `target` will get the ACL of `source`, and each missing directory above it that of
    /// the corresponding directory above `source`.
    pub(super) async fn check_acl_is_kept(&self, source: &UfsKey, target: &UfsKey) -> Result<()> {
        if !self.is_hierarchical {
            return Ok(());
        }
        let mut old = Some(source.as_str().trim_end_matches('/'));
        let mut new = target.as_str().trim_end_matches('/');
        // The entries that get successors, from the source upward.
        let mut replaced = vec![old];
        let mut acl = loop {
            let (parent, name) = split(new);
            old = old
                .map(split)
                .and_then(|(dir, it)| (it == name && !dir.is_empty()).then_some(dir));
            new = parent;
            if new.is_empty() {
                break self.acl_of_root().await?;
            }
            match self.acl(new).await? {
                Some(acl) => break acl,
                None => replaced.push(old),
            }
        };
        while let Some(old) = replaced.pop() {
            acl = acl.inherited();
            let Some(name) = old else { continue };
            let Some(mut found) = self.acl(name).await? else {
                continue;
            };
            if replaced.is_empty() && !source.as_str().ends_with('/') {
                (found, acl) = (found.of_file(), acl.of_file());
            }
            if found != acl {
                let what = "its group or access control list differs from the one that it would \
                            inherit, and cannot be kept; use the Data Lake API, or copy and delete it";
                return Err(self.rejection(name, what));
            }
        }
        Ok(())
    }

    async fn acl(&self, name: &str) -> Result<Option<Acl>> {
        let request = BlobRequest::new(Method::HEAD, &UfsKey::new(name));
        let response = match self.send(request, READ_DEADLINE).await {
            Err(UfsError::NotFound { .. }) => return Ok(None),
            response => response?,
        };
        let header = |name| response.headers().get(name)?.to_str().ok();
        match header("x-ms-group").zip(header("x-ms-acl")) {
            Some((group, acl)) => Ok(Some(Acl::parse(group, acl))),
            None => Err(self.rejection(name, "the store does not report its access control list, which must be kept; copy and delete it")),
        }
    }

    /// Returns an ACL that passes on the same as the container's root, which is not a blob.
    async fn acl_of_root(&self) -> Result<Acl> {
        let id = hex::encode(random_id(self.location(&UfsKey::default()))?);
        let name = UfsKey::new(&format!("{UPLOADS_DIRECTORY}-{id}"));
        let create = BlobRequest::put(&name, Payload::default())
            .whole_blob()
            .header(DIRECTORY_HEADER, "true".to_owned());
        self.send(create, SAMPLE_DEADLINE).await?;
        let acl = self.acl(name.as_str()).await;
        self.delete_blob(&name, None, SAMPLE_DEADLINE).await?;
        acl?.ok_or_else(|| self.rejection("", "cannot determine its access control list; retry"))
    }

    fn rejection(&self, name: &str, what: &str) -> UfsError {
        UfsError::InvalidArgument {
            at: self.location(&UfsKey::new(name)),
            what: what.to_owned(),
        }
    }
}

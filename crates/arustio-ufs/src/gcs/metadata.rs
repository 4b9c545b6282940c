//! The object resource of the JSON API, and its conversion to this crate's types.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::headers::{CONTENT_METADATA, KeptEncoding, is_link_mode};
use arustio_types::{ObjectHeaders, ObjectVersion, Timestamp, UfsKey, WriteId};
use chrono::DateTime;
use http::HeaderMap;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::ufs::{ObjectEntry, Written};

/// The metadata key of the ID of the write that created an object.
const WRITE_ID_KEY: &str = "arustio-write-id";
/// The metadata key of the `Expires` header, for which the store has no field.
const EXPIRES_KEY: &str = "arustio-expires";
/// The metadata key of a file's `st_mode` in decimal, as on S3.
const MODE_KEY: &str = "mode";
/// The `st_mode` of a symbolic link.
const LINK_MODE: u32 = 0o120_777;
/// The `Cache-Control` values that a download adds to a private and a public object without one.
const DEFAULT_CACHE_CONTROL: [&str; 2] = ["private, max-age=0", "public, max-age=3600"];

/// The fields of an object that its writer chooses.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Attributes {
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cache_control: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_disposition: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_language: Option<String>,
    pub(super) metadata: BTreeMap<String, String>,
}

/// One generation of an object.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Object {
    pub(super) name: String,
    #[serde(deserialize_with = "decimal")]
    pub(super) generation: u64,
    #[serde(default, deserialize_with = "decimal")]
    pub(super) size: u64,
    #[serde(default, rename = "timeCreated", deserialize_with = "time")]
    pub(super) created: Timestamp,
    /// The checksum that the store has computed, in Base64.
    pub(super) crc32c: Option<String>,
    #[serde(flatten)]
    pub(super) attributes: Attributes,
}

impl Attributes {
    /// Returns the attributes of a symbolic link.
    pub(super) fn link() -> Self {
        Self {
            metadata: [(MODE_KEY.to_owned(), LINK_MODE.to_string())].into(),
            ..Self::default()
        }
    }

    /// Returns attributes with only the content type that the extension of `key` implies.
    pub(super) fn guessed(key: &UfsKey) -> Self {
        let guess = mime_guess::from_path(key.as_str()).first_raw();
        Self {
            content_type: guess.map(str::to_owned),
            ..Self::default()
        }
    }

    /// Converts `headers`, without reserved and invalid entries.
    pub(super) fn from_headers(headers: &ObjectHeaders) -> Self {
        let headers = headers.clone().sanitized();
        let mut metadata = headers.metadata;
        metadata.extend(headers.expires.map(|time| (EXPIRES_KEY.to_owned(), time)));
        Self {
            content_type: headers.content_type,
            cache_control: headers.cache_control,
            content_disposition: headers.content_disposition,
            content_encoding: headers.content_encoding,
            content_language: headers.content_language,
            metadata,
        }
    }

    /// Returns the attributes in the `headers` of a download, without those that the store has added.
    pub(super) fn from_download(headers: &HeaderMap) -> Self {
        let text = |name: &str| String::from_utf8(headers.get(name)?.as_bytes().to_vec()).ok();
        let metadata = headers.keys().filter_map(|name| {
            let key = name.as_str().strip_prefix("x-goog-meta-")?;
            Some((key.to_owned(), text(name.as_str())?))
        });
        let is_own = |value: &String| !DEFAULT_CACHE_CONTROL.contains(&value.as_str());
        Self {
            content_type: text("content-type"),
            cache_control: text("cache-control").filter(is_own),
            content_disposition: text("content-disposition"),
            content_encoding: text("content-encoding"),
            content_language: text("content-language"),
            metadata: metadata.collect(),
        }
    }

    /// Removes the metadata that describes the previous content of an edited file.
    pub(super) fn kept_by_edit(mut self, encoding: KeptEncoding) -> Self {
        self.content_encoding.take_if(|it| !encoding.allows(it));
        self.metadata.retain(|key, value| {
            let is_link = key == MODE_KEY && is_link_mode(value);
            !is_link && !CONTENT_METADATA.contains(&key.as_str())
        });
        self
    }

    /// Sets the write ID, and the generic content type if there is none.
    pub(super) fn with_write_id(mut self, write_id: WriteId) -> Self {
        let id = write_id.to_string();
        self.metadata.insert(WRITE_ID_KEY.to_owned(), id);
        self.content_type
            .get_or_insert_with(|| "application/octet-stream".to_owned());
        self
    }

    /// Returns the ID of the write that created the object, if it has one.
    pub(super) fn write_id(&self) -> Option<WriteId> {
        self.metadata.get(WRITE_ID_KEY)?.parse().ok()
    }

    /// Converts these attributes, without the reserved metadata.
    pub(super) fn to_headers(&self) -> Arc<ObjectHeaders> {
        let mut fields = self.clone();
        fields.metadata.remove(WRITE_ID_KEY);
        // If two names differ only in case, the lowercase one sorts last and is kept.
        let lowercase = |(key, value): (String, String)| (key.to_ascii_lowercase(), value);
        let headers = ObjectHeaders {
            content_type: fields.content_type,
            cache_control: fields.cache_control,
            content_disposition: fields.content_disposition,
            content_encoding: fields.content_encoding,
            content_language: fields.content_language,
            expires: fields.metadata.remove(EXPIRES_KEY),
            metadata: fields.metadata.into_iter().map(lowercase).collect(),
            ..ObjectHeaders::default()
        };
        Arc::new(headers.sanitized())
    }
}

impl Object {
    /// Returns the generation as a version.
    pub(super) fn version(&self) -> ObjectVersion {
        ObjectVersion::new(&self.generation.to_string())
    }

    /// Returns the object's entry in a listing.
    pub(super) fn entry(&self) -> ObjectEntry {
        let key = UfsKey::new(&self.name);
        ObjectEntry {
            write_id: self.attributes.write_id(),
            ..ObjectEntry::new(key, self.size, self.created, self.version())
        }
    }

    /// Returns the object's entry with its link flag and headers.
    pub(super) fn entry_with_metadata(&self) -> ObjectEntry {
        let mode = self.attributes.metadata.get(MODE_KEY);
        ObjectEntry {
            link: mode.is_some_and(|mode| is_link_mode(mode)),
            headers: Some(self.attributes.to_headers()),
            ..self.entry()
        }
    }

    /// Returns the result of the write that created this object.
    pub(super) fn written(&self) -> Written {
        Written {
            headers: Some(self.attributes.to_headers()),
            ..Written::acknowledged(self.version())
        }
    }
}

/// Parses a 64-bit number, which the JSON API encodes as a string.
fn decimal<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse().map_err(D::Error::custom)
}

fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
    let text = String::deserialize(deserializer)?;
    let parsed = DateTime::parse_from_rfc3339(&text).map_err(D::Error::custom)?;
    Ok(Timestamp::from_millis(parsed.timestamp_millis()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_names_with_capitals_are_reported_in_lowercase() {
        let json = r#"{"metadata": {"CustomerId": "7", "_source": "lab", "A": "1", "a": "2"}}"#;
        let attributes: Attributes = serde_json::from_str(json).unwrap();
        let expected = [("customerid", "7"), ("_source", "lab"), ("a", "2")];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(attributes.to_headers().metadata, expected.into());
    }
}

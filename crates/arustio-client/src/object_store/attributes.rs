//! Converts between the attributes of `object_store` and the headers of a file.

use arustio_types::ObjectHeaders;
use object_store::{Attribute, Attributes, Error};

/// Returns the attributes that are HTTP headers, each with its field of `headers`.
fn fields(headers: &mut ObjectHeaders) -> [(Attribute, &mut Option<String>); 5] {
    [
        (Attribute::CacheControl, &mut headers.cache_control),
        (
            Attribute::ContentDisposition,
            &mut headers.content_disposition,
        ),
        (Attribute::ContentEncoding, &mut headers.content_encoding),
        (Attribute::ContentLanguage, &mut headers.content_language),
        (Attribute::ContentType, &mut headers.content_type),
    ]
}

/// Returns the headers of a new object, or `None` for the defaults if there are no attributes.
pub(super) fn to_headers(attributes: &Attributes) -> object_store::Result<Option<ObjectHeaders>> {
    let mut headers = ObjectHeaders::default();
    for (attribute, value) in attributes {
        let value = value.as_ref().to_owned();
        if let Attribute::Metadata(key) = attribute {
            // As in S3, keys are case-insensitive.
            headers.metadata.insert(key.to_ascii_lowercase(), value);
            continue;
        }
        let mut fields = fields(&mut headers).into_iter();
        let Some((_, field)) = fields.find(|(known, _)| known == attribute) else {
            let message = format!(
                "the attribute {attribute:?} cannot be set for one object; the storage class is the \
                 mount option `storage_class`"
            );
            let source = message.into();
            return Err(Error::NotSupported { source });
        };
        *field = Some(value);
    }
    Ok((!attributes.is_empty()).then_some(headers))
}

pub(super) fn from_headers(mut headers: ObjectHeaders) -> Attributes {
    let metadata = std::mem::take(&mut headers.metadata).into_iter();
    let metadata = metadata.map(|(key, value)| (Attribute::Metadata(key.into()), value));
    let standard = fields(&mut headers).into_iter();
    let standard = standard.filter_map(|(attribute, field)| Some((attribute, field.take()?)));
    standard.chain(metadata).collect()
}

//! The keys that an Azure store cannot hold. The namespace rejects them before a change is recorded.

use crate::UfsKey;

/// The directory, under a mount's prefix, that holds the state of uploads. Listings omit it.
pub const UPLOADS_DIRECTORY: &str = ".arustio-uploads";
/// Why a key for which [`is_addressable`] is false cannot be used.
pub const UNADDRESSABLE_REASON: &str =
    "Azure may alter a name that is blank, contains a backslash or ends in a dot";

/// Returns whether a request for `key` addresses the blob with exactly that name.
pub fn is_addressable(key: &UfsKey) -> bool {
    let key = key.as_str();
    let is_blank = !key.is_empty() && key.trim_ascii().is_empty();
    !is_blank && !key.contains('\\') && !key.split('/').any(|name| name.ends_with('.'))
}

/// Returns whether a component of `key` is [`UPLOADS_DIRECTORY`].
pub fn is_reserved(key: &UfsKey) -> bool {
    let mut names = key.as_str().split('/');
    names.any(|name| name == UPLOADS_DIRECTORY)
}

/// Returns why no object can be written at `key`, or `None` if one can.
pub fn rejection_reason(key: &UfsKey) -> Option<&'static str> {
    if is_reserved(key) {
        return Some("the name .arustio-uploads is reserved for uploads");
    }
    (!is_addressable(key)).then_some(UNADDRESSABLE_REASON)
}

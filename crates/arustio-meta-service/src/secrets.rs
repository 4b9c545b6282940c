//! The cluster keys, the secrets that they encrypt, and the store access that is derived from those.

pub(crate) mod key_store;
pub(crate) mod seal;
pub(crate) mod store_issuers;

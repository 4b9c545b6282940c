//! Store credentials, as they are sent to and returned by the metadata service.
//!
//! Secrets are in plaintext only between a client and the server that seals (encrypts) them. In the
//! log, the state and backups, they are always sealed. Neither form appears in `Debug` output.

use std::collections::BTreeMap;

/// The secret options of a mount in plaintext, keyed by canonical option name.
#[derive(Clone, PartialEq, Eq, Default, derive_more::Debug)]
#[debug("SecretOptions({} set)", self.0.len())]
pub struct SecretOptions(BTreeMap<String, String>);

impl SecretOptions {
    /// Wraps a map from canonical option names to secret values.
    pub fn new(values: BTreeMap<String, String>) -> Self {
        Self(values)
    }

    /// Returns the plaintext secrets by option name. Use them only to open the store or to encrypt
    /// them.
    pub fn reveal(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Returns `true` if there are no secrets, in which case the cloud's credential provider chain
    /// is used.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The credential with which a mount accesses its store.
#[derive(Clone, PartialEq, Eq, Default, derive_more::Debug)]
pub enum Credential {
    /// No explicit credential. Each process that accesses the store uses the cloud's credential
    /// provider chain.
    #[default]
    Provider,
    /// Plaintext secrets, which are sent only between a client and a server.
    #[debug("Clear(set)")]
    Clear(SecretOptions),
    /// Secrets encrypted with the cluster key.
    #[debug("Sealed(set)")]
    Sealed(Vec<u8>),
    /// The mount's secrets were lost in a restore, because backups omit them. This appears only in
    /// a list of mounts.
    Missing,
}

//! Signs URLs for readers, and downscopes tokens for writers.

use std::time::Duration;

use arustio_types::meta::store_access::PresignedRead;
use arustio_types::{Source, Timestamp, UfsKey};
use async_trait::async_trait;

use super::client::{Bucket, generation};
use crate::error::{Result, UfsError};
use crate::http::messages::{READ_DEADLINE, with_timeout};
use crate::presign::{AccessIssuer, TemporaryCredential};

#[async_trait]
impl AccessIssuer for Bucket {
    /// Ignores `_now`, because the signer of `object_store` reads the system clock.
    async fn presign(
        &self,
        source: &Source,
        _now: Timestamp,
        valid_for: Duration,
    ) -> Result<PresignedRead> {
        let key = UfsKey::new(&format!("{}{}", self.prefix, source.key));
        // A `GET` without a key would list the bucket.
        self.check_name(&key, source.key.as_str())?;
        if source.version.version_id.is_some() {
            let at = self.route.read_context(&key).at;
            return Err(UfsError::Stale { at });
        }
        let generation = generation(&source.version);
        let signed = self.credentials.sign_read(
            key.as_str(),
            &generation,
            self.user_project.as_deref(),
            valid_for,
        );
        let url = with_timeout(READ_DEADLINE, signed).await;
        let url = url.map_err(|fault| self.read_error(&key, fault))?;
        Ok(PresignedRead { url, valid_for })
    }

    /// Ignores `_user`, because a downscoped token has no field for a name.
    async fn issue_credential(
        &self,
        _user: &str,
        readonly: bool,
        _now: Timestamp,
    ) -> Result<TemporaryCredential> {
        let issued = self.credentials.downscope(&self.prefix, readonly);
        let issued = with_timeout(READ_DEADLINE, issued).await;
        issued.map_err(|fault| self.read_error(&UfsKey::new(&self.prefix), fault))
    }
}

//! Encrypts ("seals") mount credentials and S3 keys with AES-256-GCM under the cluster key.
//!
//! A sealed credential has the layout `format (1) | key fingerprint (4) | nonce (12) | ciphertext
//! and tag`. The mount's path is authenticated as associated data, so a sealed credential cannot be
//! used for another mount. So are the ID and the user of an S3 key. Without the key file, the log,
//! the state or a backup reveals only the credential's length.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_auth::keys::ClusterKey;
use arustio_auth::s3_key::S3KeySecrets;
use arustio_proto::failure::Failure;
use arustio_service::auth::keys::Keys;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::MountSpec;
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::text::shell_quoted;
use arustio_types::{Classify, ErrorKind, FsPath};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

const FORMAT: u8 = 1;
const FINGERPRINT_LEN: usize = 4;
const HEADER_LEN: usize = 1 + FINGERPRINT_LEN + NONCE_LEN;

/// Encrypts (seals) mount credentials with the current cluster key, and decrypts (unseals) them with
/// any key that is still accepted.
#[derive(derive_more::Debug)]
#[debug("Sealer {{ .. }}")]
pub(crate) struct Sealer {
    keys: Arc<Keys>,
}

/// An error from encrypting (sealing) or decrypting (unsealing) a mount's credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    /// The credential was encrypted by a newer release, in an unsupported format.
    #[error(
        "the credential of {path} has format {found}, but this release only supports \
             formats up to {FORMAT}"
    )]
    NewerFormat {
        /// Path of the mount.
        path: FsPath,
        /// The credential's format version.
        found: u8,
    },
    /// The credential was encrypted with a different cluster key or is corrupt.
    #[error(
        "the credential of {path} was encrypted with a different cluster key; copy cluster.key \
         from another metadata server, or set the credential again with arustio fs \
         update-mount"
    )]
    OtherKey {
        /// Path of the mount.
        path: FsPath,
    },
    /// The mount had a credential, but the cluster was restored from a backup, which omits
    /// credentials.
    #[error(
        "the credential of {path} is missing because this cluster was restored from a backup, \
         which omits credentials; set it again with arustio fs update-mount {} -o KEY=VALUE \
         (use KEY=@FILE to read a secret from a file)",
        shell_quoted(path)
    )]
    Missing {
        /// Path of the mount.
        path: FsPath,
    },
    /// Serializing or encrypting the credential failed.
    #[error("cannot encrypt the credential of {path}")]
    Failed {
        /// Path of the mount.
        path: FsPath,
    },
}

impl Classify for SealError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NewerFormat { .. } => ErrorKind::Unsupported,
            Self::OtherKey { .. } | Self::Missing { .. } => ErrorKind::Unauthenticated,
            Self::Failed { .. } => ErrorKind::Internal,
        }
    }
}

impl Sealer {
    /// Creates a sealer that follows the rotations of `keys`.
    pub(crate) fn new(keys: Arc<Keys>) -> Self {
        Self { keys }
    }

    /// Replaces a plaintext credential in `spec` with an encrypted one, so that the mount can be
    /// written to the Raft log. An empty credential becomes `Credential::Provider`. Fails if
    /// encryption fails.
    pub(crate) fn seal_mount(&self, mut spec: MountSpec) -> Result<MountSpec, SealError> {
        if let Credential::Clear(secrets) = &spec.credential {
            spec.credential = if secrets.is_empty() {
                Credential::Provider
            } else {
                Credential::Sealed(self.seal(&spec.path, secrets)?)
            };
        }
        Ok(spec)
    }

    /// Encrypts `secrets` for the mount at `path`. Returns [`SealError::Failed`] if that fails.
    pub(crate) fn seal(
        &self,
        path: &FsPath,
        secrets: &SecretOptions,
    ) -> Result<Vec<u8>, SealError> {
        let failed = || SealError::Failed { path: path.clone() };
        let text = serde_json::to_vec(secrets.reveal()).map_err(|_| failed())?;
        self.encrypt(aad(path), text).ok_or_else(failed)
    }

    /// Decrypts the sealed secrets of the mount at `path`.
    ///
    /// # Errors
    ///
    /// Fails if `sealed` is empty (after a restore), is corrupt, has an unknown format, or was
    /// sealed with another key or for another mount.
    pub(crate) fn unseal(&self, path: &FsPath, sealed: &[u8]) -> Result<SecretOptions, SealError> {
        let other_key = || SealError::OtherKey { path: path.clone() };
        let missing = || SealError::Missing { path: path.clone() };
        let found = sealed.first().copied().ok_or_else(missing)?;
        if found != FORMAT {
            let path = path.clone();
            return Err(SealError::NewerFormat { path, found });
        }
        let opened = self.decrypt(aad(path), sealed).ok_or_else(other_key)?;
        let values: BTreeMap<String, String> =
            serde_json::from_slice(&opened).map_err(|_| other_key())?;
        Ok(SecretOptions::new(values))
    }

    /// Encrypts `secrets` for the S3 key with the ID and the user of `key`.
    pub(crate) fn seal_s3_key(
        &self,
        key: &S3KeyRecord,
        secrets: &S3KeySecrets,
    ) -> Result<Vec<u8>, Failure> {
        let sealed = self.encrypt(s3_key_aad(key), secrets.0.to_vec());
        sealed.ok_or_else(|| Failure::new(ErrorKind::Internal, "cannot encrypt the S3 key"))
    }

    /// Decrypts the secrets of an S3 key. Fails if they were sealed with another cluster key.
    pub(crate) fn unseal_s3_key(&self, key: &S3KeyRecord) -> Result<S3KeySecrets, Failure> {
        let opened = self.decrypt(s3_key_aad(key), &key.sealed);
        let secrets = opened.and_then(|bytes| bytes.try_into().ok());
        secrets.map(S3KeySecrets).ok_or_else(|| {
            let message = format!(
                "the S3 key {0} was encrypted with a different cluster key; copy cluster.key from \
                 another metadata server, or run: arustio s3 revoke {0}",
                key.id
            );
            Failure::new(ErrorKind::Internal, message)
        })
    }

    fn encrypt(&self, aad: Aad<Vec<u8>>, mut text: Vec<u8>) -> Option<Vec<u8>> {
        // A random nonce is safe, because there are far too few secrets for a collision.
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        let unique_nonce = Nonce::assume_unique_for_key(nonce);
        let ring = self.keys.ring();
        cipher(&ring.current)
            .seal_in_place_append_tag(unique_nonce, aad, &mut text)
            .ok()?;
        Some([&[FORMAT][..], &fingerprint(&ring.current), &nonce, &text].concat())
    }

    fn decrypt(&self, aad: Aad<Vec<u8>>, sealed: &[u8]) -> Option<Vec<u8>> {
        let (header, text) = sealed.split_at_checked(HEADER_LEN)?;
        let nonce = Nonce::assume_unique_for_key(*header.last_chunk()?);
        let header = header.strip_prefix(&[FORMAT])?;
        let ring = self.keys.ring();
        let key = (ring.all()).find(|key| header.starts_with(&fingerprint(key)))?;
        let mut text = text.to_vec();
        let opened = cipher(key).open_in_place(nonce, aad, &mut text).ok()?;
        Some(opened.to_vec())
    }
}

fn cipher(key: &ClusterKey) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, key.reveal());
    LessSafeKey::new(key.expect("a cluster key has the length of an AES-256 key"))
}

/// Returns a short hash that identifies `key` without revealing it.
fn fingerprint(key: &ClusterKey) -> [u8; FINGERPRINT_LEN] {
    let hash = digest(
        &SHA256,
        &[&b"arustio key fingerprint 1\0"[..], key.reveal()].concat(),
    );
    *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

fn aad(path: &FsPath) -> Aad<Vec<u8>> {
    Aad::from([b"arustio credential 1\0", path.as_str().as_bytes()].concat())
}

fn s3_key_aad(key: &S3KeyRecord) -> Aad<Vec<u8>> {
    Aad::from(format!("arustio S3 key 1\0{}\0{}", key.id, key.user).into_bytes())
}

#[cfg(test)]
mod tests {
    use arustio_auth::keys::KeyRing;

    use super::*;

    fn sealer_with(byte: u8) -> Sealer {
        let ring = KeyRing::from_first_key(ClusterKey::new([byte; 32]));
        Sealer::new(Arc::new(Keys::new(ring)))
    }

    fn secrets() -> SecretOptions {
        SecretOptions::new([("secret_access_key".to_owned(), "hunter2".to_owned())].into())
    }

    fn path(text: &str) -> FsPath {
        FsPath::new(text).unwrap()
    }

    #[test]
    fn a_credential_can_only_be_unsealed_for_its_own_mount() {
        let sealer = sealer_with(7);
        let sealed = sealer.seal(&path("/data"), &secrets()).unwrap();
        assert!(!sealed.windows(7).any(|part| part == b"hunter2"));
        assert_eq!(sealer.unseal(&path("/data"), &sealed).unwrap(), secrets());
        assert!(sealer.unseal(&path("/other"), &sealed).is_err());
        assert_ne!(sealer.seal(&path("/data"), &secrets()).unwrap(), sealed);
    }

    #[test]
    fn an_s3_key_can_only_be_unsealed_with_its_own_id_and_user() {
        let sealer = sealer_with(7);
        let secrets = S3KeySecrets([9; 52]);
        let mut key = S3KeyRecord {
            id: "A".to_owned(),
            user: "ann".to_owned(),
            created: arustio_types::Timestamp::default(),
            expires: None,
            groups: Vec::new(),
            is_default: false,
            token_hash: [0; 32],
            sealed: Vec::new(),
        };
        key.sealed = sealer.seal_s3_key(&key, &secrets).unwrap();
        assert_eq!(sealer.unseal_s3_key(&key).unwrap().0, secrets.0);
        assert!(sealer_with(8).unseal_s3_key(&key).is_err());
        for (id, user) in [("B", "ann"), ("A", "bob")] {
            (key.id, key.user) = (id.to_owned(), user.to_owned());
            assert!(sealer.unseal_s3_key(&key).is_err());
        }
    }

    /// A format 1 credential, in hexadecimal.
    const FORMAT_1: [&str; 2] = [
        "01e15f575d296a14554878268dec4de35749d5e3e0852ab79a8dcd04898a3b1d",
        "f289e908a80149c591fd7fd13b299b2e4060d93b5afb676c0021d9406f791536",
    ];

    #[test]
    fn a_golden_credential_of_format_1_can_be_unsealed() {
        let sealed = hex::decode(FORMAT_1.concat()).unwrap();
        let sealer = sealer_with(7);
        assert_eq!(sealer.unseal(&path("/data"), &sealed).unwrap(), secrets());
    }

    #[test]
    fn a_wrong_key_or_a_truncated_credential_is_rejected() {
        let sealer = sealer_with(7);
        let sealed = sealer.seal(&path("/data"), &secrets()).unwrap();
        let other = sealer_with(8);
        let error = other.unseal(&path("/data"), &sealed).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
        for length in 0..sealed.len() {
            assert!(sealer.unseal(&path("/data"), &sealed[..length]).is_err());
        }
    }

    #[test]
    fn a_credential_lost_in_a_restore_must_be_set_again() {
        let sealer = sealer_with(7);
        let error = sealer.unseal(&path("/data"), &[]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
        let text = error.to_string();
        assert!(text.contains("arustio fs update-mount /data"), "{text}");
    }
}

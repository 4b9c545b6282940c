//! Decodes `aws-chunked` bodies in constant memory, and verifies their chunk signatures.
//!
//! The decoder of s3s buffers each signed chunk, which can have 256 MiB. This one returns data
//! before the chunk's signature is verified. That is safe because no operation stores anything
//! until the body has ended without an error.
//!
//! The format is specified in "Signature Calculations for the Authorization Header: Transferring
//! Payload in Multiple Chunks" and "Including Trailing Headers" of the Amazon S3 API Reference.

use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use s3s::{S3Error, S3Result, s3_error};
use sha2::{Digest as _, Sha256};

use crate::incoming::IncomingBody;
use crate::screen::{ALGORITHM, Signature};

/// The longest chunk header or trailer line. The longest valid one has about 120 bytes.
const MAX_LINE_BYTES: usize = 1024;
/// The maximum number of lines after the last chunk: a checksum, a signature and empty lines.
const MAX_TRAILER_LINES: usize = 8;

/// Verifies a chain of chunk signatures, each of which covers the one before it.
pub(crate) struct ChunkVerifier {
    key: Hmac<Sha256>,
    /// The request's time and credential scope, on two lines.
    context: String,
    previous: String,
    hasher: Sha256,
}

impl ChunkVerifier {
    /// Creates a verifier for the request that was signed with `seed` at `date` (`x-amz-date`).
    pub(crate) fn new(secret: &str, date: &str, seed: Signature<'_>) -> Self {
        let keyed = |key: &[u8]| Hmac::new_from_slice(key).expect("HMAC accepts any key length");
        let mut key: Hmac<Sha256> = keyed(format!("AWS4{secret}").as_bytes());
        for field in seed.scope.split('/') {
            key = keyed(&key.chain_update(field).finalize().into_bytes());
        }
        Self {
            key,
            context: format!("{date}\n{}", seed.scope),
            previous: seed.value.to_owned(),
            hasher: Sha256::new(),
        }
    }

    /// Verifies `signature` for the data that was hashed since the previous signature. `kind` is
    /// `PAYLOAD` or `TRAILER`.
    fn verify(&mut self, kind: &str, signature: &str) -> S3Result<()> {
        let mut text = format!("{ALGORITHM}-{kind}\n{}\n{}\n", self.context, self.previous);
        if kind == "PAYLOAD" {
            text += &hex::encode(Sha256::digest(b""));
            text.push('\n');
        }
        text += &hex::encode(std::mem::take(&mut self.hasher).finalize());
        let expected = self.key.clone().chain_update(text);
        let actual = hex::decode(signature).unwrap_or_default();
        if expected.verify_slice(&actual).is_err() {
            return Err(s3_error!(
                SignatureDoesNotMatch,
                "the signature of a chunk or trailer of the body is missing or wrong"
            ));
        }
        signature.clone_into(&mut self.previous);
        Ok(())
    }
}

/// Reads the data of an `aws-chunked` body.
pub(crate) struct ChunkDecoder {
    body: IncomingBody,
    /// `None` if the chunks are not signed.
    verifier: Option<ChunkVerifier>,
    /// Bytes that have been received but not decoded.
    unread: Bytes,
    /// The number of data bytes that are left in the current chunk, and its signature.
    chunk: Option<(u64, String)>,
    trailers: Vec<(String, String)>,
}

impl ChunkDecoder {
    /// Creates a decoder. With a `verifier`, every chunk and the trailers must be signed.
    pub(crate) fn new(body: IncomingBody, verifier: Option<ChunkVerifier>) -> Self {
        Self {
            body,
            verifier,
            unread: Bytes::new(),
            chunk: None,
            trailers: Vec::new(),
        }
    }

    /// Returns the next data, or `None` once the whole body has been verified. It must not be
    /// called again after that, or after an error.
    pub(crate) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        loop {
            match self.chunk.take() {
                None => {
                    let line = self.read_line().await?.ok_or_else(truncated)?;
                    let (size, signature) =
                        line.split_once(";chunk-signature=").unwrap_or((&line, ""));
                    let size = u64::from_str_radix(size, 16).map_err(|_| malformed())?;
                    if size == 0 {
                        self.verify("PAYLOAD", signature)?;
                        self.read_trailers().await?;
                        return Ok(None);
                    }
                    self.chunk = Some((size, signature.to_owned()));
                }
                Some((0, signature)) => {
                    if !self.read_line().await?.ok_or_else(truncated)?.is_empty() {
                        return Err(malformed());
                    }
                    self.verify("PAYLOAD", &signature)?;
                }
                Some((left, signature)) => {
                    if !self.fill().await? {
                        return Err(truncated());
                    }
                    let length = usize::try_from(left).unwrap_or(usize::MAX);
                    let data = self.unread.split_to(length.min(self.unread.len()));
                    if let Some(verifier) = &mut self.verifier {
                        verifier.hasher.update(&data);
                    }
                    self.chunk = Some((left - data.len() as u64, signature));
                    return Ok(Some(data));
                }
            }
        }
    }

    /// Returns the trailers, with lowercase names. They are complete when the data has ended.
    pub(crate) fn trailers(&self) -> &[(String, String)] {
        &self.trailers
    }

    async fn read_trailers(&mut self) -> S3Result<()> {
        let mut signature = String::new();
        let mut lines = 0;
        // Clients disagree on where the empty lines go, so they are all skipped.
        while let Some(line) = self.read_line().await? {
            lines += 1;
            match line.split_once(':') {
                _ if lines > MAX_TRAILER_LINES => return Err(malformed()),
                Some(("x-amz-trailer-signature", value)) => value.trim().clone_into(&mut signature),
                Some((name, value)) => {
                    let trailer = (name.to_ascii_lowercase(), value.trim().to_owned());
                    self.trailers.push(trailer);
                }
                None if line.is_empty() => {}
                None => return Err(malformed()),
            }
        }
        let Some(verifier) = self.verifier.as_mut().filter(|_| !self.trailers.is_empty()) else {
            return Ok(());
        };
        self.trailers.sort();
        for (name, value) in &self.trailers {
            verifier.hasher.update(format!("{name}:{value}\n"));
        }
        verifier.verify("TRAILER", &signature)
    }

    fn verify(&mut self, kind: &str, signature: &str) -> S3Result<()> {
        let verifier = self.verifier.as_mut();
        verifier.map_or(Ok(()), |verifier| verifier.verify(kind, signature))
    }

    /// Returns the next line without its line ending, or `None` at the end of the body.
    async fn read_line(&mut self) -> S3Result<Option<String>> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            if !self.fill().await? {
                return line.is_empty().then_some(None).ok_or_else(truncated);
            }
            let newline = self.unread.iter().position(|byte| *byte == b'\n');
            let length = newline.map_or(self.unread.len(), |index| index + 1);
            if line.len() + length > MAX_LINE_BYTES {
                return Err(malformed());
            }
            line.extend_from_slice(&self.unread.split_to(length));
        }
        let line = str::from_utf8(&line).map_err(|_| malformed())?;
        Ok(Some(line.trim_end_matches(['\r', '\n']).to_owned()))
    }

    /// Waits until there are unread bytes. Returns `false` at the end of the body.
    async fn fill(&mut self) -> S3Result<bool> {
        while self.unread.is_empty() {
            match self.body.next().await? {
                Some(bytes) => self.unread = bytes,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

fn truncated() -> S3Error {
    s3_error!(
        IncompleteBody,
        "the aws-chunked body ends before its final chunk"
    )
}

fn malformed() -> S3Error {
    s3_error!(InvalidRequest, "the aws-chunked body is malformed")
}

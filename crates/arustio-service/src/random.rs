//! Cryptographically secure random bytes for keys, nonces and unique IDs.

use rand::TryRng as _;
use rand::rngs::SysRng;

use crate::error::ServerError;

/// Returns `N` random bytes from the operating system's RNG.
pub fn random<const N: usize>() -> Result<[u8; N], ServerError> {
    let mut bytes = [0; N];
    let filled = SysRng.try_fill_bytes(&mut bytes);
    filled.map_err(ServerError::start(
        "get random bytes from the operating system",
    ))?;
    Ok(bytes)
}

//! `arustio admin console`.

use std::io::{self, Write as _};

use arustio_admin::Admin;
use arustio_client::FsError;
use arustio_client::types::unit::format_duration;
use serde_json::json;

use crate::output::{Output, printable};

/// Prints a one-time login URL. Stdout gets only the URL, so that it can be passed to a browser.
pub(super) async fn print_login(admin: &Admin, out: &mut Output) -> Result<(), FsError> {
    let login = admin.console_login().await?;
    if out.is_json() {
        return out.object(&json!({
            "url": login.url,
            "lifetime_seconds": login.lifetime.as_secs(),
            "certificate_sha256": login.certificate_sha256,
            "tunnel_host": login.tunnel_host,
        }));
    }
    out.line(&printable(&login.url))?;
    out.flush()?;
    let lifetime = format_duration(login.lifetime);
    let mut hints = vec![format!("Open this URL within {lifetime}. It works once.")];
    if let Some(hash) = &login.certificate_sha256 {
        hints.push(format!(
            "The certificate is self-signed. Accept it only if its SHA-256 fingerprint is {hash}"
        ));
    }
    if let Some((host, address)) = login.tunnel_host.as_ref().zip(login.url.split('/').nth(2)) {
        hints.push(format!(
            "The console listens only on the loopback interface of {host}. Set http.listen there, \
             or first run: ssh -N -L {address}:{address} {host}"
        ));
    }
    for hint in hints {
        // The hints are optional, so a closed stderr is not an error.
        let _ = writeln!(io::stderr(), "{}", printable(&hint));
    }
    Ok(())
}

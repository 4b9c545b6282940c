//! `mount`, `update-mount`, `unmount` and `list`: manage the mount table.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;

use arustio_client::{
    Client, FileSystem as _, Freshness, FsError, MountControl as _, MountRequest, StatOptions,
};
use arustio_tree::local::local_error;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::MountEntry;
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, SystemClock, WallClock as _, user_file};
use arustio_ufs::config::is_secret;
use arustio_ufs::uri::{Scheme, UfsUri};
use serde_json::json;

use crate::args::{MountArgs, UpdateMountArgs};
use crate::output::{Output, age, mount_json, printable};
use crate::path_args::fs_path;

fn invalid(message: impl Into<String>) -> FsError {
    FsError::new(ErrorKind::InvalidArgument, message)
}

/// Parses `key=value` options, resolving `@file` and `env:NAME` values.
fn options(args: &[String]) -> Result<BTreeMap<String, String>, FsError> {
    let mut parsed = BTreeMap::new();
    let mut plaintext_secrets = Vec::new();
    for pair in args {
        let Some((key, value)) = pair.split_once('=') else {
            // Do not echo the argument: it may be a secret whose key was left out.
            return Err(invalid(
                "an option must be key=value, such as -o region=eu-west-1",
            ));
        };
        let resolved = resolve(key, value)?;
        if resolved.is_none() && is_secret(key) {
            plaintext_secrets.push(key);
        }
        let value = resolved.unwrap_or_else(|| value.to_owned());
        if parsed.insert(key.to_owned(), value).is_some() {
            return Err(invalid(format!("option {key} is specified more than once")));
        }
    }
    if let Some(key) = plaintext_secrets.last() {
        eprintln!(
            "warning: {key} is visible in the process list; use -o {key}=@FILE or -o {key}=env:NAME"
        );
    }
    Ok(parsed)
}

/// Returns the contents of the file for `@file` or of the environment variable for
/// `env:NAME`, or `None` for a literal value.
fn resolve(key: &str, value: &str) -> Result<Option<String>, FsError> {
    if let Some(file) = value.strip_prefix('@') {
        let path = Path::new(file);
        let text = user_file::read(path).map_err(|error| error.cause);
        // A bundle of certificates can have comments in another encoding.
        let checked = |text: String| {
            if is_secret(key) {
                user_file::check_decoded(&text)?;
            }
            Ok(text)
        };
        let text = text.and_then(checked).map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData {
                return invalid(error.to_string()).during("read").at_text(file);
            }
            let error = local_error("read", path, &error);
            let message = format!(
                "{} (a value that starts with @ is read from that file; to pass a literal @, \
                 use -o {key}=env:NAME)",
                error.message()
            );
            FsError::new(error.kind(), message)
                .during("read")
                .at_text(file)
        })?;
        return Ok(Some(text.trim().to_owned()));
    }
    if let Some(name) = value.strip_prefix("env:") {
        return match std::env::var(name) {
            Ok(value) => Ok(Some(value)),
            Err(_) => Err(invalid(format!(
                "option {key}: the environment variable {name} is not set"
            ))),
        };
    }
    Ok(None)
}

/// Runs `fs mount`, which mounts a store, only tests it (`--check`), or lists the mounts if there
/// are no arguments.
pub(crate) async fn mount(fs: &Client, out: &mut Output, args: MountArgs) -> Result<u8, FsError> {
    let (Some(path), Some(uri)) = (args.path, args.uri) else {
        return list(fs, out, args.verbose).await;
    };
    let (path, uri) = path_and_uri(path, uri);
    let mut request = MountRequest::new(fs_path(&path)?, uri).readonly(args.readonly);
    request.options = options(&args.options)?;
    if args.check {
        return check(fs, out, request).await;
    }
    let result = fs.mount(request).await?;
    print_warnings(&result.entry);
    if result.is_prefix_empty {
        eprintln!(
            "warning: {} has no objects; if it should have some, check the prefix: it is \
             case-sensitive, and is neither a pattern, a file nor URL-encoded",
            printable(&result.entry.spec.uri)
        );
    }
    if out.is_json() {
        out.object(&mount_json(&result.entry))?;
    } else if result.already_mounted {
        out.line(&format!("already mounted: {}", summary(&result.entry)))?;
    } else {
        out.line(&format!("mounted {}", summary(&result.entry)))?;
    }
    Ok(0)
}

/// Prints the restrictions that the probe has found.
fn print_warnings(entry: &MountEntry) {
    let spec = &entry.spec;
    let capabilities = &entry.spec.capabilities;
    if !capabilities.warning.is_empty() {
        eprintln!("warning: {}", printable(&capabilities.warning));
    }
    // A directory can never protect a write from a concurrent one.
    let is_safe = capabilities.create_only && capabilities.replace_if;
    if !is_safe && !spec.readonly && capabilities.probed && !spec.uri.starts_with("file:") {
        eprintln!(
            "warning: {} does not enforce conditional writes, so a concurrent write that bypasses \
             Arustio can be lost; write to it only through Arustio (details: arustio fs list -v)",
            printable(&spec.uri)
        );
    }
}

/// Returns the arguments as `(path, uri)`, swapping them if the URI was given first, as with
/// `mount(8)`.
fn path_and_uri(path: OsString, uri: String) -> (OsString, String) {
    match path.to_str() {
        Some(first) if first.contains("://") && uri.starts_with('/') => {
            (OsString::from(&uri), first.to_owned())
        }
        _ => (path, uri),
    }
}

async fn check(fs: &Client, out: &mut Output, request: MountRequest) -> Result<u8, FsError> {
    let report = fs.check_mount(request).await?;
    let version = env!("CARGO_PKG_VERSION");
    let capabilities = report
        .failure
        .is_none()
        .then_some(&report.capabilities.line);
    if out.is_json() {
        out.object(&json!({
            "version": version,
            "uri": report.uri,
            "capabilities": capabilities,
            "tried": report.checks,
        }))?;
    } else {
        out.line(&format!("arustio {version} on {}", std::env::consts::OS))?;
        for line in &report.checks {
            out.line(line)?;
        }
        if let Some(capabilities) = capabilities {
            out.line(&format!("{}: {capabilities}", report.uri))?;
        }
    }
    report.failure.map_or(Ok(0), Err)
}

/// Runs `fs update-mount`. Options that are not given keep their values.
pub(crate) async fn update(
    fs: &Client,
    out: &mut Output,
    args: UpdateMountArgs,
) -> Result<u8, FsError> {
    let path = fs_path(&args.path)?;
    let mounts = fs.mounts().await?;
    let Some(current) = mounts.iter().find(|entry| entry.spec.path == path) else {
        let message = "nothing is mounted there; list the mounts with: arustio fs list";
        return Err(FsError::on(ErrorKind::NotFound, &path, message).during("update the mount"));
    };
    let uri = args.uri.unwrap_or_else(|| current.spec.uri.clone());
    let readonly = args.readonly.unwrap_or(current.spec.readonly);
    let mut request = MountRequest::new(path, uri).readonly(readonly);
    request.options = current.spec.options.clone();
    request.options.extend(options(&args.options)?);
    let result = fs.update_mount(request).await?;
    print_warnings(&result.entry);
    let text = format!("updated {}", summary(&result.entry));
    out.result(&mount_json(&result.entry), &text)?;
    Ok(0)
}

/// Runs `fs unmount`, which removes a mount from the namespace.
pub(crate) async fn unmount(
    fs: &Client,
    out: &mut Output,
    path: &OsStr,
    force: bool,
) -> Result<u8, FsError> {
    let path = fs_path(path)?;
    let result = fs.unmount(&path, force).await?;
    for line in &result.abandoned {
        eprintln!("abandoned: {}", printable(line));
    }
    let object = json!({"path": path.as_str(), "abandoned": result.abandoned});
    out.result(&object, &printable(&format!("unmounted {path}")))?;
    Ok(0)
}

fn summary(entry: &MountEntry) -> String {
    format!(
        "{} on {} ({})",
        entry.spec.uri,
        printable(entry.spec.path.as_str()),
        if entry.spec.readonly { "ro" } else { "rw" }
    )
}

/// Prints the mount table.
pub(crate) async fn list(fs: &Client, out: &mut Output, verbose: bool) -> Result<u8, FsError> {
    let mounts = fs.mounts().await?;
    if mounts.is_empty() && !out.is_json() {
        eprintln!("nothing is mounted; mount a store with: arustio fs mount PATH URI");
    }
    for entry in &mounts {
        if out.is_json() {
            out.object(&mount_json(entry))?;
            continue;
        }
        out.line(&summary(entry))?;
        if verbose {
            details(out, entry)?;
            if let Some(age) = root_last_listed(fs, entry).await {
                out.line(&format!("    root directory last listed: {age} ago"))?;
            }
        }
    }
    Ok(0)
}

/// Formats how long ago the mount's root directory was last listed in the object store, without
/// triggering a new listing, or returns `None` if the responding server does not know. This time is not replicated between metadata servers, and accessing
/// paths under the root does not update it.
async fn root_last_listed(fs: &Client, entry: &MountEntry) -> Option<String> {
    let allow_stale = StatOptions::new().freshness(Freshness::StaleOk);
    let status = fs.stat(&entry.spec.path, allow_stale).await;
    let listed_at = status.ok()?.checked_at?;
    Some(age(SystemClock.now().since(listed_at)))
}

fn details(out: &mut Output, entry: &MountEntry) -> Result<(), FsError> {
    let spec = &entry.spec;
    out.line(&format!("    capabilities: {}", spec.capabilities.line))?;
    let scheme = UfsUri::parse_stored(&spec.uri).ok().map(|uri| uri.scheme());
    let credential = match spec.credential {
        Credential::Provider if scheme == Some(Scheme::HuggingFace) => {
            "each client's HF_TOKEN, if it is set"
        }
        Credential::Provider => "provided by each client (environment, profile or instance)",
        Credential::Clear(_) | Credential::Sealed(_) => "set",
        Credential::Missing => {
            "missing since a restore; set it again with: arustio fs update-mount"
        }
    };
    out.line(&format!("    credential: {credential}"))?;
    for (key, value) in &spec.options {
        match value.matches("-----BEGIN CERTIFICATE-----").count() {
            0 => out.line(&format!("    {key}={}", printable(value)))?,
            count => out.line(&format!("    {key}: {count} certificate(s)"))?,
        }
    }
    if scheme == Some(Scheme::S3) && !spec.options.contains_key("endpoint") {
        let path = &spec.path;
        out.line(&format!(
            "    endpoint: taken from each client's environment; pin it with: arustio fs \
             update-mount {quoted}",
            quoted = shell_quoted(path)
        ))?;
    }
    if let Some(bound) = &spec.bound_to {
        out.line(&format!(
            "    usable only on host or process: {}",
            printable(bound)
        ))?;
    }
    if matches!(spec.credential, Credential::Provider) && !scheme.is_some_and(Scheme::is_read_only)
    {
        out.line(
            "    recovery: abandoned operations are completed by other clients, and by servers \
             that list this store in identity.allowed_stores",
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_values_are_read_from_a_file_or_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        std::fs::write(&file, "hush\n").unwrap();
        let arg = [format!("secret_access_key=@{}", file.display())];
        let found = options(&arg).unwrap();
        assert_eq!(found["secret_access_key"], "hush");
        let arg = ["secret_access_key=env:ARUSTIO_TEST_NO_SUCH_NAME".to_owned()];
        let error = options(&arg).unwrap_err();
        assert!(error.message().contains("is not set"));
    }

    #[test]
    fn option_without_a_key_is_rejected_without_echoing_it() {
        let error = options(&["hush".to_owned()]).unwrap_err();
        assert!(!error.to_string().contains("hush"));
        assert_eq!(error.exit_code(), 2);
    }
}

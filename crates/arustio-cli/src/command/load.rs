//! `load`: loads files and directory trees into the cache and reports the result for each file.
//!
//! The CLI process directs the loaders; no service continues the load after it exits. A failed
//! file does not stop the load. Failures are listed at the end, one per line, and the exit code is
//! 11, or that of the first error if nothing was loaded. Data that was already loaded stays cached,
//! even after Ctrl-C.

use std::num::NonZeroU64;

use arustio_client::{
    CacheControl as _, Client, FileSystem as _, Freshness, FsError, ListOptions, LoadEvent,
    LoadOptions, LoadedFile, MountControl as _, Shard, StatOptions, Usage, UsageOptions,
};
use arustio_types::{ByteSize, ErrorKind, FsPath};
use futures::TryStreamExt;
use serde_json::json;

use super::batch::EXIT_PARTIAL_FAILURE;
use super::cached::{self, CacheUsage};
use crate::args::{Global, LoadArgs};
use crate::output::{Output, counted, printable, size};
use crate::path_args::{fs_path, resolve_fuse_path};
use crate::progress::Progress;

/// The maximum number of failed files that are listed individually. Further failures are only
/// counted.
const MAX_LISTED_FAILURES: usize = 10_000;

/// Runs `fs load`, which preloads files from the store into the cache, and returns its exit code.
pub(crate) async fn load(
    fs: &Client,
    out: &mut Output,
    global: &Global,
    args: LoadArgs,
) -> Result<u8, FsError> {
    let options = LoadOptions::new()
        .replicas(args.replicas.map(usize::from))
        .verify(args.verify)
        .shard(args.shard)
        .bandwidth(args.bandwidth.as_deref().map(bandwidth).transpose()?);
    let mut paths = Vec::new();
    for arg in &args.paths {
        paths.push(fs_path(&resolve_fuse_path(fs, arg).await?)?);
    }
    let mut total = usage(fs, &paths).await?;
    if total.files == 0 {
        eprintln!("nothing to load: the given paths contain no files");
    } else if let Some(shard) = args.shard {
        total = shard_usage(fs, &paths, shard).await?;
    }
    let mut run = LoadRun::new(global, total);
    let mut events = fs.load(paths.clone(), options);
    while let Some(event) = events.try_next().await? {
        run.on_event(out, options, event)?;
    }
    run.progress.finish();
    let cache_usage = cached_now(fs, &paths, args.shard).await?;
    let is_incomplete = cache_usage
        .bytes
        .is_some_and(|bytes| bytes < cache_usage.size);
    let quotas = if args.require_cached && is_incomplete {
        // The quotas only improve an error message.
        Box::pin(mount_quotas(fs, &paths)).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    run.finish(out, cache_usage, args.require_cached, &quotas)
}

/// Returns the path and the quota of each mount that contains one of `paths` or is under it.
async fn mount_quotas(
    fs: &Client,
    paths: &[FsPath],
) -> Result<Vec<(FsPath, Option<ByteSize>)>, FsError> {
    let mut ids = Vec::new();
    for path in paths {
        ids.extend(
            fs.stat(path, StatOptions::new().freshness(Freshness::StaleOk))
                .await?
                .mount,
        );
    }
    let mut quotas = Vec::new();
    for mount in fs.mounts().await? {
        if ids.contains(&mount.id) || paths.iter().any(|path| mount.spec.path.starts_with(path)) {
            let quota = fs.conf(&mount.spec.path).await?.own.cache_quota;
            quotas.push((mount.spec.path, quota));
        }
    }
    Ok(quotas)
}

/// Explains why a load of `bytes` from the mounts in `quotas` did not stay cached.
fn eviction_cause(bytes: u64, quotas: &[(FsPath, Option<ByteSize>)]) -> String {
    let describe = |(path, quota): &(FsPath, Option<ByteSize>)| {
        quota.map(|quota| format!("cache.quota={quota} on {path}"))
    };
    let limits: Vec<String> = quotas.iter().filter_map(describe).collect();
    let limits = limits.join(" or ");
    match quotas {
        [(_, Some(quota))] if quota.get() < bytes => {
            format!("they exceed {limits}; raise the quota, or load less")
        }
        _ if limits.is_empty() => {
            "the cache is too small, or other data is evicting them".to_owned()
        }
        _ => format!("the cache or {limits} is too small, or other data is evicting them"),
    }
}

fn bandwidth(text: &str) -> Result<NonZeroU64, FsError> {
    let reject = |message: String| FsError::new(ErrorKind::InvalidArgument, message);
    let rate: ByteSize = text
        .parse()
        .map_err(|error| reject(format!("--bandwidth {text}: {error}")))?;
    let zero_error =
        || reject("--bandwidth must be greater than 0; omit it for no limit".to_owned());
    NonZeroU64::new(rate.get()).ok_or_else(zero_error)
}

/// Returns the total number of files and bytes to load. Fails if a path does not exist, before any
/// loading starts.
async fn usage(fs: &Client, paths: &[FsPath]) -> Result<Usage, FsError> {
    let mut total = Usage::default();
    for path in paths {
        let usage = fs.usage(path, UsageOptions::new().estimate(true)).await;
        let usage = usage.map_err(|error| error.at(path).as_part_of("load"))?;
        total.files += usage.files;
        total.bytes += usage.bytes;
    }
    Ok(total)
}

/// Returns the number of files and bytes in `shard`.
async fn shard_usage(fs: &Client, paths: &[FsPath], shard: Shard) -> Result<Usage, FsError> {
    let mut total = Usage::default();
    for path in paths {
        let mut entries = fs.list(path, ListOptions::new().recursive(true));
        while let Some(entry) = entries.try_next().await? {
            if !entry.is_dir() && shard.contains(&entry.path) {
                total.files += 1;
                total.bytes += entry.size;
            }
        }
    }
    Ok(total)
}

async fn cached_now(
    fs: &Client,
    paths: &[FsPath],
    shard: Option<Shard>,
) -> Result<CacheUsage, FsError> {
    let mut total = CacheUsage {
        size: 0,
        bytes: Some(0),
    };
    for path in paths {
        let usage = cached::shard_cache_usage(fs, path, true, shard).await?;
        total.size += usage.size;
        total.bytes = total.bytes.zip(usage.bytes).map(|(sum, more)| sum + more);
    }
    Ok(total)
}

/// The progress and running totals of one `fs load` command, which preloads files into the cache.
struct LoadRun {
    total: Usage,
    progress: Progress,
    files: u64,
    bytes: u64,
    cache_bytes: u64,
    ufs_bytes: u64,
    ufs_requests: u64,
    failed: u64,
    /// The first errors, up to `MAX_LISTED_FAILURES`.
    failures: Vec<FsError>,
}

impl LoadRun {
    fn new(global: &Global, total: Usage) -> Self {
        let quiet = global.quiet || global.json;
        Self {
            progress: Progress::new(quiet, "loading", Some(total.bytes)),
            total,
            files: 0,
            bytes: 0,
            cache_bytes: 0,
            ufs_bytes: 0,
            ufs_requests: 0,
            failed: 0,
            failures: Vec::new(),
        }
    }

    fn on_event(
        &mut self,
        out: &mut Output,
        options: LoadOptions,
        event: LoadEvent,
    ) -> Result<(), FsError> {
        match event {
            LoadEvent::Started { replicas } => {
                if let Some(wanted) = options.replicas.filter(|wanted| *wanted > replicas) {
                    self.progress.print_line(&format!(
                        "warning: creating only {replicas} of {wanted} replicas, because no \
                         other block nodes are accepting blocks"
                    ));
                }
                Ok(())
            }
            LoadEvent::Bytes(bytes) => {
                self.progress.add(bytes);
                Ok(())
            }
            LoadEvent::RateLimited(delay) => {
                self.progress.print_line(&format!(
                    "the store's rate limit is exceeded; continuing in {:.0} s",
                    delay.as_secs_f64()
                ));
                Ok(())
            }
            LoadEvent::File(file) => self.on_file_done(out, file),
            _ => Ok(()),
        }
    }

    fn on_file_done(&mut self, out: &mut Output, file: LoadedFile) -> Result<(), FsError> {
        self.files += 1;
        self.bytes += file.size;
        self.cache_bytes += file.cache_bytes;
        self.ufs_bytes += file.ufs_bytes;
        self.ufs_requests += file.ufs_requests;
        self.progress.set_message(&format!(
            "loading {}/{} files",
            self.files, self.total.files
        ));
        if out.is_json() {
            out.object(&file_json(&file))?;
        }
        if let Some(error) = file.error {
            self.failed += 1;
            if self.failures.len() < MAX_LISTED_FAILURES {
                self.failures.push(error);
            }
        }
        Ok(())
    }

    fn finish(
        self,
        out: &mut Output,
        cache_usage: CacheUsage,
        wait: bool,
        quotas: &[(FsPath, Option<ByteSize>)],
    ) -> Result<u8, FsError> {
        for error in &self.failures {
            eprintln!("{}", format_failure(error));
        }
        let more = self.failed - self.failures.len() as u64;
        if more > 0 {
            eprintln!("and {more} more");
        }
        self.summary(out, cache_usage)?;
        if let Some(first) = self.failures.first() {
            let message = format!(
                "{} of {} failed to load; see the errors above",
                self.failed,
                counted(self.files, "file")
            );
            if self.failed < self.files {
                eprintln!("error[{}]: {message}", first.kind());
                return Ok(EXIT_PARTIAL_FAILURE);
            }
            return Err(FsError::new(first.kind(), message));
        }
        match cache_usage.bytes {
            Some(bytes) if wait && bytes < cache_usage.size => {
                let message = format!(
                    "all files were loaded, but only {bytes} of {} bytes are still cached: {}",
                    cache_usage.size,
                    eviction_cause(cache_usage.size, quotas)
                );
                Err(FsError::new(ErrorKind::NoSpace, message))
            }
            None if wait => {
                let message =
                    "all files were loaded, but a block node did not report what it has cached";
                Err(FsError::new(ErrorKind::Unavailable, message))
            }
            _ => Ok(0),
        }
    }

    fn summary(&self, out: &mut Output, cache_usage: CacheUsage) -> Result<(), FsError> {
        if out.is_json() {
            return out.object(&json!({
                "files": self.files,
                "bytes": self.bytes,
                "cache_bytes": self.cache_bytes,
                "ufs_bytes": self.ufs_bytes,
                "ufs_requests": self.ufs_requests,
                "failed": self.failed,
                "cached_bytes": cache_usage.json(),
                "cached_of_bytes": cache_usage.size,
            }));
        }
        out.line(&format!(
            "{}, {}: {} from cache, {} from store in {}, {} failed",
            counted(self.files, "file"),
            size(self.bytes, true),
            size(self.cache_bytes, true),
            size(self.ufs_bytes, true),
            counted(self.ufs_requests, "request"),
            self.failed
        ))?;
        match cache_usage.bytes {
            Some(bytes) if bytes < cache_usage.size => out.line(&format!(
                "{bytes} of {} bytes are cached now",
                cache_usage.size
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the JSON result for one loaded file.
fn file_json(file: &LoadedFile) -> serde_json::Value {
    let error = file.error.as_ref();
    json!({
        "path": file.path.as_str(),
        "size": file.size,
        "cache_bytes": file.cache_bytes,
        "ufs_bytes": file.ufs_bytes,
        "ufs_requests": file.ufs_requests,
        "error": error.map(|error| error.kind().name()),
        "message": error.map(|error| error.message().to_owned()),
    })
}

/// Formats a failed file's error as `KIND: path: message`.
fn format_failure(error: &FsError) -> String {
    let path = printable(error.path().unwrap_or_default());
    format!("{}: {path}: {}", error.kind(), error.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_file_is_reported_on_one_line() {
        let path = FsPath::new("/data/a\nb").unwrap();
        let error = FsError::on(ErrorKind::Stale, &path, "it was replaced").during("load");
        assert_eq!(
            format_failure(&error),
            "Stale: /data/a\\nb: it was replaced"
        );
    }

    #[test]
    fn a_quota_is_named_as_the_cause_only_if_the_load_exceeds_it() {
        let cause = |quota| eviction_cause(2 << 20, &[(FsPath::root(), quota)]);
        assert!(cause(Some(ByteSize::mib(1))).starts_with("they exceed cache.quota=1MiB on /;"));
        assert!(cause(Some(ByteSize::mib(4))).starts_with("the cache or cache.quota=4MiB on /"));
        assert!(cause(None).starts_with("the cache is too small"));
    }

    #[test]
    fn bandwidth_must_be_a_nonzero_size() {
        assert_eq!(bandwidth("1MiB").unwrap().get(), 1 << 20);
        for wrong in ["0", "fast", "-1"] {
            let rejected = bandwidth(wrong).unwrap_err();
            assert_eq!(rejected.kind(), ErrorKind::InvalidArgument);
        }
    }
}

//! Command-line arguments of `arustio bench`.

use std::time::Duration;

use arustio_client::FsError;
use arustio_types::meta::mount::WriteType;
use arustio_types::unit::parse_duration;
use arustio_types::{ByteSize, FsPath};
use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand, ValueEnum};

use super::help::examples;
use crate::path_args::fs_path;

/// The workloads of `arustio bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure throughput and latency when reading one file repeatedly
    #[command(after_help = examples(&[
        "arustio bench read --random --request 4KiB --streams 8 /data/model.pt",
    ]))]
    Read(BenchRead),
    /// Measure write throughput, writing one file per stream
    #[command(after_help = examples(&[
        "arustio bench write --size 256MiB --streams 4 /data",
    ]))]
    Write(BenchWrite),
    /// Measure the rate and latency of metadata operations
    #[command(after_help = examples(&[
        "arustio bench meta --op create --duration 30s /data",
    ]))]
    Meta(BenchMeta),
}

/// The arguments of `arustio bench read`.
#[derive(Debug, Args)]
pub struct BenchRead {
    /// Size of each read request, such as 4KiB
    #[arg(long, visible_alias = "bs", default_value = "1MiB")]
    pub request: ByteSize,
    /// Number of concurrent readers
    #[arg(long, default_value_t = 1, value_parser = at_least_one())]
    pub streams: usize,
    /// Read at random offsets instead of sequentially
    #[arg(long)]
    pub random: bool,
    /// Read sequentially with one positioned read at a time, instead of streaming
    #[arg(long, conflicts_with = "random")]
    pub read_at: bool,
    /// Bypass the cache and read from the store
    #[arg(long, conflicts_with = "local")]
    pub no_cache: bool,
    /// Read from the cache, but do not fill it on a cache miss
    #[arg(long, conflicts_with = "no_cache")]
    pub no_fill: bool,
    /// Evict the file from the cache before each pass, so that reads go to the store; passes repeat
    /// until --total is reached
    #[arg(long, conflicts_with = "no_cache")]
    pub cold: bool,
    /// Read from a block node on this host through shared file descriptors instead of a socket
    /// [default: the local.enabled setting]
    #[arg(long, conflicts_with = "no_local")]
    pub local: bool,
    /// Always read through sockets, even from a block node on this host
    #[arg(long)]
    pub no_local: bool,
    /// Stop after reading this many bytes, such as 10GiB [default: the file once per stream]
    #[arg(long)]
    pub total: Option<ByteSize>,
    /// Start requests at this fixed rate, such as 20000/s, without waiting for earlier responses
    ///
    /// Latency is measured from each request's scheduled start time.
    #[arg(long, requires = "random", value_parser = rate)]
    pub rate: Option<u64>,
    /// File to read
    #[arg(value_parser = path)]
    pub path: FsPath,
}

/// The arguments of `arustio bench write`.
#[derive(Debug, Args)]
pub struct BenchWrite {
    /// Size of each file
    #[arg(long, default_value = "1GiB")]
    pub size: ByteSize,
    /// Number of concurrent writers
    #[arg(long, default_value_t = 1, value_parser = at_least_one())]
    pub streams: usize,
    /// Write type: THROUGH (store only) or CACHE_THROUGH (store and cache)
    #[arg(long, default_value = "THROUGH")]
    pub write_type: WriteType,
    /// Keep the files instead of deleting them afterward
    #[arg(long)]
    pub keep: bool,
    /// Directory to write the files in
    #[arg(value_parser = path)]
    pub path: FsPath,
}

/// The arguments of `arustio bench meta`.
#[derive(Debug, Args)]
pub struct BenchMeta {
    /// Operation to measure
    #[arg(long, value_enum, default_value = "stat")]
    pub op: MetaOp,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 64, value_parser = at_least_one())]
    pub clients: usize,
    /// Number of connections that the clients share [default: one per 16 clients]
    #[arg(long, value_parser = at_least_one())]
    pub connections: Option<usize>,
    /// Number of entries to create beforehand in each directory that is listed or renamed
    #[arg(long, default_value_t = 10)]
    pub files: usize,
    /// How long to run, such as 30s
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Stop each client after this many operations, unless --duration ends first
    #[arg(long)]
    pub count: Option<u64>,
    /// Keep the created directories; by default they are deleted, partly in the background
    #[arg(long)]
    pub keep: bool,
    /// Writable directory to run the benchmark in
    #[arg(value_parser = path)]
    pub path: FsPath,
}

/// The operations that `bench meta` can measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MetaOp {
    /// Stat one directory with a linearizable read
    Stat,
    /// Create directories durably. Under a mount, this includes writing a directory marker to the
    /// store
    Create,
    /// Rename a directory back and forth. Each client has its own, with --files subdirectories
    Rename,
    /// List all entries of a directory that has --files entries
    List,
    /// Run 80% stat, 10% list, 7% create and 3% rename
    Mix,
}

fn path(text: &str) -> Result<FsPath, FsError> {
    fs_path(text.as_ref())
}

fn at_least_one() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..)
}

/// The maximum `--rate`, in requests per second. One machine cannot send more than this.
const MAX_REQUESTS_PER_SECOND: u64 = 10_000_000;

/// Parses a request rate such as `20000` or `20000/s`.
fn rate(text: &str) -> Result<u64, String> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    match number.trim().parse() {
        Ok(number) if (1..=MAX_REQUESTS_PER_SECOND).contains(&number) => Ok(number),
        _ => Err(format!(
            "invalid rate {text:?}: expected requests per second, such as 20000/s"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_parse_as_requests_per_second() {
        assert_eq!(rate("20000/s"), Ok(20_000));
        assert_eq!(rate("7"), Ok(7));
        for invalid in ["0", "-1", "1.5/s", "20000/m", "", "99999999999"] {
            assert!(
                rate(invalid).unwrap_err().contains("invalid rate"),
                "{invalid}"
            );
        }
    }
}

//! The names of the benchmarks, and the arguments that select them.

use std::fmt;

use clap::{Args, ValueEnum};

/// The available benchmarks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Benchmark {
    /// Sequential reads of cached data over TCP
    CachedRead,
    /// Reads of cached data on the block node's host
    LocalRead,
    /// Random 4 KiB reads of cached data over TCP
    RandomRead,
    /// Sequential reads of an uncached 1 GiB file
    ColdRead,
    /// Store traffic when 8 clients read the same uncached file
    ConcurrentColdRead,
    /// Store traffic of random reads of an uncached file
    ColdRandomRead,
    /// Writes of a 1 GiB file
    Write,
    /// Linearizable metadata reads, compared with etcd
    Stat,
    /// Durable metadata writes, compared with etcd
    Create,
    /// Renames of a large directory
    Rename,
    /// Listings of a directory with a million entries
    List,
    /// Rate, server memory and disk space of a recursive sync of a large bucket
    MetadataSize,
    /// Uncached reads by a user with a read grant, compared with a user with a write grant
    Reader,
    /// A cold read and a write of 1 GiB with 100 ms of latency and 10 MB/s per connection
    SlowConnections,
    /// Time to the next write after the Raft leader is killed
    Failover,
    /// Another user's latency and the server's memory while one user floods a port
    Flood,
    /// Peak memory of the CLI in large copies and listings
    Memory,
    /// Copying, renaming and deleting trees, compared with s5cmd
    Trees,
    /// File operations on the FUSE mount, compared with rclone and s3fs (needs root)
    Mount,
    /// Applications on the FUSE mount, compared with a local disk, rclone and s3fs (needs root)
    Workloads,
    /// tar, rsync, rm and venv on the FUSE mount, compared with rclone and s3fs (needs root)
    Commands,
    /// Minutes of shuffled reads of a large data set through FUSE, Python and S3 (needs root)
    Training,
    /// Simulated accelerator utilization for the workloads of MLPerf Storage (needs root)
    Accelerators,
    /// CPU time per process, round trips and bytes in flight for whole files (needs root)
    DataPath,
}

impl fmt::Display for Benchmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// The command-line arguments that choose which benchmarks to run. They form the clap group
/// `benchmarks`, so that other options can require at least one benchmark name.
#[derive(Debug, Args)]
#[group(id = "benchmarks", multiple = true)]
pub(crate) struct BenchmarkNames {
    /// The benchmarks to run [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<Benchmark>,
}

impl BenchmarkNames {
    /// Returns the named benchmarks in order, or all benchmarks if none was named.
    pub(crate) fn selected(&self) -> Vec<Benchmark> {
        if self.names.is_empty() {
            Benchmark::value_variants().to_vec()
        } else {
            self.names.clone()
        }
    }

    /// Returns the name and description of each selected benchmark, one per line.
    pub(crate) fn listing(&self) -> String {
        let lines = self.selected().into_iter().filter_map(|benchmark| {
            let value = benchmark.to_possible_value()?;
            Some(format!("{benchmark:<22}{}\n", value.get_help()?))
        });
        lines.collect()
    }
}

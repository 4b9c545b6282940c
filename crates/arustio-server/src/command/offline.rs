//! Implements `arustio-server metadata ...`, which works on the metadata of a stopped server.
//!
//! The commands lock the data directory, so no server can start while they run. Results go to
//! stdout. A backup is written under a temporary name, synced and then renamed.

mod recover;

use std::io::{self, BufWriter};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use arustio_meta::MemberIdentity;
use arustio_meta::backup::{self, BackupError, BackupSummary, Restored};
use arustio_meta::consensus::committed;
use arustio_meta::engine::{EngineKind, Family, KvEngine};
use arustio_meta::inspect::{self, DumpError, VerifyReport};
use arustio_meta_service::BackupSource;
use arustio_meta_service::error::fatal_error;
use arustio_service::data_dir::{DataDir, RestoreDir, write_atomically};
use arustio_service::error::ServerError;
use arustio_service::random::random;
use arustio_types::text::shell_quoted;
use arustio_types::{
    ByteSize, Classify, ClusterId, Incarnation, NodeId, SystemClock, WallClock as _,
};
use tokio::runtime::Runtime;

use crate::command::output::print_stdout;
use crate::config::args::MetadataCommand;
use crate::config::{BackupConfig, ServerConfig};
use crate::lifecycle::compose::{open_data_dir, process_environment};

/// Runs a `metadata` subcommand and returns the exit code. `config` need not be valid for a server.
pub(crate) fn run(verb: &MetadataCommand, config: &ServerConfig) -> Result<ExitCode, ServerError> {
    let data = &config.data_dir()?;
    let key_file = config.cluster.key_file.as_deref();
    match verb {
        MetadataCommand::Backup { file } => back_up(data, file),
        MetadataCommand::Restore { source } => restore(data, source, key_file, &config.backup),
        MetadataCommand::Recover(args) => {
            recover::run(data, key_file, &config.cluster.peer_addresses(), *args)
        }
        MetadataCommand::Verify => verify(data),
        MetadataCommand::Dump { family } => dump(data, family),
    }
}

/// The metadata engines of a stopped server, with the lock on its data directory.
struct OfflineMetadata {
    log: Arc<dyn KvEngine>,
    state: Arc<dyn KvEngine>,
    data: DataDir,
}

impl OfflineMetadata {
    fn open(path: &Path) -> Result<Self, ServerError> {
        // Opening the directory completes an interrupted recovery, which can leave it without a state.
        let has_meta = path.join("meta").is_dir();
        let data = has_meta.then(|| open_data_dir(path)).transpose()?;
        let Some(data) = data.filter(|data| data.state().is_dir()) else {
            let reason = "this directory contains no metadata; pass the data directory of a \
                          metadata server with --data-dir";
            return Err(ServerError::data_file(path, reason));
        };
        Ok(Self {
            log: open_engine(EngineKind::Log, &data.log())?,
            state: open_engine(EngineKind::State, &data.state())?,
            data,
        })
    }

    /// Closes the engines, and returns the directory, which stays locked.
    fn close(self) -> DataDir {
        self.data
    }

    /// Returns whether every log entry that this server knows to be committed has been applied to
    /// the state.
    fn is_fully_applied(&self) -> Result<bool, ServerError> {
        let commit = committed(&*self.log).map_err(fatal_error)?;
        let applied = inspect::applied(&*self.state).map_err(read_error)?;
        Ok(applied.position.index >= commit)
    }
}

#[cfg(feature = "rocksdb")]
fn open_engine(kind: EngineKind, path: &Path) -> Result<Arc<dyn KvEngine>, ServerError> {
    use arustio_meta::engine::{RocksConfig, RocksEngine};
    let config = RocksConfig::default_for(kind);
    let engine = RocksEngine::open(kind, path, config);
    Ok(Arc::new(
        engine.map_err(arustio_meta_service::error::engine_error)?,
    ))
}

#[cfg(not(feature = "rocksdb"))]
fn open_engine(_: EngineKind, path: &Path) -> Result<Arc<dyn KvEngine>, ServerError> {
    let reason = "this build only stores metadata in memory; use a build with the rocksdb feature";
    Err(ServerError::data_file(path, reason))
}

fn backup_error(path: &Path) -> impl FnOnce(BackupError) -> ServerError {
    ServerError::component(path.display().to_string())
}

fn read_error<E: Classify + Send + Sync + 'static>(error: E) -> ServerError {
    ServerError::component("cannot read the metadata")(error)
}

fn back_up(data: &Path, file: &Path) -> Result<ExitCode, ServerError> {
    if file.exists() {
        let exists = io::Error::from(io::ErrorKind::AlreadyExists);
        return Err(ServerError::io("overwrite", file)(exists));
    }
    let metadata = OfflineMetadata::open(data)?;
    if !metadata.is_fully_applied()? {
        let reason = "some committed entries have not been applied yet; start the server, stop \
                      it, and then run the backup again";
        return Err(ServerError::data_file(data, reason));
    }
    let summary = write_file(&*metadata.state, file)?;
    print_stdout(&format!("{}\n", format_summary(&summary, file)))?;
    Ok(ExitCode::SUCCESS)
}

fn write_file(state: &dyn KvEngine, file: &Path) -> Result<BackupSummary, ServerError> {
    write_atomically(file, 0o600, |out| {
        backup::write(state, out, SystemClock.now()).map_err(backup_error(file))
    })
}

fn format_summary(summary: &BackupSummary, file: &Path) -> String {
    let header = &summary.header;
    format!(
        "{}: cluster {} at entry {}, {} records, {}",
        file.display(),
        header.cluster,
        header.applied.position.index,
        summary.records,
        ByteSize(summary.bytes).human()
    )
}

fn restore(
    data: &Path,
    source: &str,
    key_file: Option<&Path>,
    config: &BackupConfig,
) -> Result<ExitCode, ServerError> {
    let runtime = Runtime::new().map_err(ServerError::start("start the runtime threads"))?;
    let _context = runtime.enter();
    let source = BackupSource::find(source, config, process_environment())?;
    let file = Path::new(source.name());
    // Validate the entire backup before creating anything.
    source.check()?;
    let dir = RestoreDir::open(data)?;
    let path = dir.path().to_owned();
    let identity = MemberIdentity {
        cluster: ClusterId::default(),
        incarnation: Incarnation::new(u64::from_le_bytes(random()?)),
        member: NodeId::new(1),
    };
    let restored = {
        let log = open_engine(EngineKind::Log, &dir.engine("log"))?;
        let state = open_engine(EngineKind::State, &dir.engine("state"))?;
        let mut from = source.open()?;
        backup::restore(&mut from, &*log, &*state, identity).map_err(backup_error(file))?
    };
    let cluster = restored.summary.header.cluster;
    let has_new_key = dir.generate_missing_key(key_file)?;
    dir.finish(cluster, identity.incarnation, identity.member)?;
    print_stdout(&format_restore_report(&restored, file, &path))?;
    print_stdout(if has_new_key {
        "generated a new cluster key and CA, so clients need new tokens and block nodes must join \
         again; unless the previous cluster.key was stolen, you can avoid that by copying it into \
         the directory before you start the server\n"
    } else {
        "kept the existing cluster key, so block nodes that were removed after the backup can \
         register again; check: arustio admin node list\n"
    })?;
    Ok(ExitCode::SUCCESS)
}

fn format_restore_report(restored: &Restored, file: &Path, data: &Path) -> String {
    let mut text = format!(
        "restored {}\ninto {}, as member 1 of a new incarnation of the cluster\nstart it with: \
         arustio-server --data-dir {}\nadd --init --advertise HOST if other hosts connect to it\n\
         users, tokens and grants that were removed after the backup \
         are valid again; remove them again\n",
        format_summary(&restored.summary, file),
        shell_quoted(data.to_string_lossy()),
        data.display()
    );
    for path in &restored.without_credential {
        text.push_str(&format!(
            "backups do not include credentials; set them again with: arustio fs update-mount \
             {quoted} -o KEY=VALUE\n",
            quoted = shell_quoted(path)
        ));
    }
    if restored.verified.effects > 0 {
        text.push_str(
            "the deletes and moves that were pending are held until you confirm or discard them; \
             list them with: arustio fs pending\n",
        );
    }
    if !restored.verified.is_consistent() {
        text.push_str(
            "the restored metadata has inconsistencies, which already existed when \
                       the backup was taken:\n",
        );
        text.push_str(&format_problems(&restored.verified));
    }
    text
}

fn format_problems(report: &VerifyReport) -> String {
    let mut text: String = report
        .problems
        .iter()
        .map(|item| format!("{item}\n"))
        .collect();
    if report.more_problems > 0 {
        text.push_str(&format!("and {} more\n", report.more_problems));
    }
    text
}

fn verify(data: &Path) -> Result<ExitCode, ServerError> {
    let metadata = OfflineMetadata::open(data)?;
    let report = inspect::verify(&*metadata.state).map_err(read_error)?;
    let counts = format!(
        "inodes: {}, directory entries: {}, mounts: {}, intents: {}, effects: {}, sessions: {}, \
         block nodes: {}",
        report.inodes,
        report.names,
        report.mounts,
        report.intents,
        report.effects,
        report.sessions,
        report.nodes
    );
    if report.is_consistent() {
        print_stdout(&format!("consistent: {counts}\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    print_stdout(&format!(
        "{}inconsistent: {counts}\n",
        format_problems(&report)
    ))?;
    Ok(ExitCode::from(1))
}

fn dump(data: &Path, names: &[String]) -> Result<ExitCode, ServerError> {
    let all = EngineKind::State.families();
    let mut families = Vec::new();
    for name in names {
        let family = Family::from_name(name).filter(|family| all.contains(family));
        families.push(family.ok_or_else(|| ServerError::Setting {
            setting: "--family".to_owned(),
            reason: format!(
                "unknown family {name:?}; expected one of {}",
                all.iter().map(|item| item.name()).collect::<Vec<_>>().join(", ")
            ),
        })?);
    }
    let families = if families.is_empty() { all } else { &families };
    let metadata = OfflineMetadata::open(data)?;
    let mut out = BufWriter::new(io::stdout().lock());
    match inspect::dump(&*metadata.state, families, &mut out) {
        // A reader such as `head` has all the lines that it needs.
        Err(DumpError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
        dumped => dumped.map_err(ServerError::component("cannot dump the metadata"))?,
    }
    Ok(ExitCode::SUCCESS)
}

//! Implementations of the subcommands, one module per group.
//!
//! Each subcommand is a function that takes a connection and arguments, prints its output and
//! returns an exit code. None depends on how the connection was set up.

pub(crate) mod admin;
mod attributes;
pub(crate) mod batch;
pub(crate) mod bench;
mod cached;
mod conf;
mod contents;
mod copy;
mod entries;
mod explain;
mod find;
pub(crate) mod fuse;
mod load;
mod location;
mod locks;
pub(crate) mod login;
mod mounts;
mod pins;
pub(crate) mod s3;
mod sync;
mod usage;

use arustio_client::{Freshness, FsError, HeldDecision};

use self::copy::Direction;
use crate::args::{FsCommand, Global};
use crate::connect::Connection;
use crate::output::Output;

/// Runs an `arustio fs` subcommand and returns its exit code.
pub(crate) async fn fs(
    connection: &Connection,
    global: &Global,
    verb: FsCommand,
) -> Result<u8, FsError> {
    let fs = connection.fs();
    let mut out = Output::new(global.json);
    let result = match verb {
        FsCommand::Mount(args) => mounts::mount(fs, &mut out, args).await,
        FsCommand::UpdateMount(args) => mounts::update(fs, &mut out, args).await,
        FsCommand::Unmount { force, path } => mounts::unmount(fs, &mut out, &path, force).await,
        FsCommand::List {
            verbose,
            path: None,
        } => mounts::list(fs, &mut out, verbose).await,
        FsCommand::List {
            verbose,
            path: Some(path),
        } => entries::list(fs, &mut out, &path, verbose).await,
        FsCommand::Ls(args) => entries::ls(fs, &mut out, args).await,
        FsCommand::Stat { stale_ok, paths } => entries::stat(fs, &mut out, &paths, stale_ok).await,
        FsCommand::Load(args) => load::load(fs, &mut out, global, args).await,
        FsCommand::Pin(args) => pins::pin(fs, &mut out, global, args).await,
        FsCommand::Unpin { path } => pins::unpin(fs, &path).await,
        FsCommand::Pins => pins::list(fs, &mut out).await,
        FsCommand::Locks => locks::list(fs, &mut out).await,
        FsCommand::Free { paths } => entries::free(connection, &mut out, &paths).await,
        FsCommand::Mkdir { parents, paths } => entries::mkdir(fs, &paths, parents).await,
        FsCommand::Touch { paths } => entries::touch(fs, &paths).await,
        FsCommand::Chmod {
            recursive,
            mode,
            paths,
        } => attributes::chmod(fs, &paths, &mode, recursive).await,
        FsCommand::Chown {
            recursive,
            owner,
            paths,
        } => attributes::chown(fs, &paths, &owner, recursive).await,
        FsCommand::Find { path, name, kind } => {
            find::find(fs, &mut out, &path, name.as_deref(), kind).await
        }
        FsCommand::Test(args) => entries::test(fs, args).await,
        FsCommand::Mv(args) => copy::mv(fs, global, args).await,
        FsCommand::Rm(args) => entries::rm(fs, args).await,
        FsCommand::Du(args) => usage::du(fs, &mut out, &args).await,
        FsCommand::Count { stale_ok, paths } => usage::count(fs, &mut out, &paths, stale_ok).await,
        FsCommand::Cat { verbose, paths } => contents::cat(fs, &mut out, &paths, verbose).await,
        FsCommand::Head(args) => contents::head(fs, &mut out, args).await,
        FsCommand::Tail(args) => contents::tail(fs, &mut out, args).await,
        FsCommand::Checksum { paths } => contents::checksum(fs, &mut out, &paths).await,
        FsCommand::Explain { path } => explain::explain(fs, &mut out, &path).await,
        FsCommand::Location { blocks, paths } => {
            location::location(fs, &mut out, &paths, blocks).await
        }
        FsCommand::Cp(args) => copy::copy(fs, &mut out, global, args, Direction::Inside).await,
        FsCommand::CopyFromLocal(args) => {
            copy::copy(fs, &mut out, global, args, Direction::FromLocal).await
        }
        FsCommand::CopyToLocal(args) => {
            copy::copy(fs, &mut out, global, args, Direction::ToLocal).await
        }
        FsCommand::Mirror(args) => copy::mirror(fs, &mut out, global, args).await,
        FsCommand::SetConf {
            unset,
            path,
            values,
        } => conf::set(connection, &path, &values, &unset).await,
        FsCommand::GetConf { path, key } => conf::get(fs, &mut out, &path, key.as_deref()).await,
        FsCommand::Sync {
            recursive,
            report,
            path,
            target: None,
        } => sync::sync(fs, &mut out, &path, recursive, report, global.quiet).await,
        FsCommand::Sync { .. } => Err(sync::use_mirror_error()),
        FsCommand::Pending {
            confirm: Some(path),
            ..
        } => sync::decide_held(fs, &mut out, &path, HeldDecision::Confirm).await,
        FsCommand::Pending {
            discard: Some(path),
            ..
        } => sync::decide_held(fs, &mut out, &path, HeldDecision::Discard).await,
        FsCommand::Pending {
            settle: false,
            undo: None,
            ..
        } => sync::pending(fs, &mut out).await,
        FsCommand::Pending { undo, .. } => sync::settle(fs, &mut out, undo.as_deref()).await,
    };
    // Flush first, so that partial results are printed before the error.
    let flushed = out.flush();
    let code = result?;
    flushed.map(|()| code)
}

/// Returns the freshness that the flag `--stale-ok` selects.
fn freshness(stale_ok: bool) -> Freshness {
    if stale_ok {
        Freshness::StaleOk
    } else {
        Freshness::Normal
    }
}

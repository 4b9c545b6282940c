//! The verbs, one file per group.
//!
//! Each is a function from a connection and arguments to output and an exit code;
//! none of them knows how the connection came about.

pub(crate) mod admin;
mod attributes;
pub(crate) mod bench;
mod bytes;
mod cached;
mod conf;
mod copy;
mod find;
pub(crate) mod fuse;
mod load;
mod location;
mod mounts;
mod names;
pub(crate) mod several;
mod sync;
mod usage;

use arustio_client::{DeleteOptions, FsError, ObjectsMove, RenameOptions};

use self::copy::Direction;
use crate::args::{FsCommand, Global};
use crate::connect::Connection;
use crate::output::Output;

/// `arustio fs ...`
pub(crate) async fn fs(
    connection: &Connection,
    global: &Global,
    verb: FsCommand,
) -> Result<u8, FsError> {
    let fs = connection.fs();
    let mut out = Output::new(global.json);
    let done = match verb {
        FsCommand::Mount(args) => mounts::mount(fs, &mut out, args).await,
        FsCommand::UpdateMount(args) => mounts::update(fs, &mut out, args).await,
        FsCommand::Unmount { force, path } => mounts::unmount(fs, &mut out, &path, force).await,
        FsCommand::List { v, path: None } => mounts::list(fs, &mut out, v).await,
        FsCommand::List {
            v,
            path: Some(path),
        } => names::list(fs, &mut out, &path, v).await,
        FsCommand::Ls(args) => names::ls(fs, &mut out, args).await,
        FsCommand::Stat { stale_ok, paths } => names::stat(fs, &mut out, &paths, stale_ok).await,
        FsCommand::Load(args) => load::load(fs, &mut out, global, args).await,
        FsCommand::Free { paths } => names::free(fs, &mut out, &paths).await,
        FsCommand::Mkdir { parents, paths } => names::mkdir(fs, &paths, parents).await,
        FsCommand::Touch { paths } => names::touch(fs, &paths).await,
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
        FsCommand::Chgrp {
            recursive,
            group,
            paths,
        } => attributes::chgrp(fs, &paths, group, recursive).await,
        FsCommand::Find { path, name, kind } => {
            find::find(fs, &mut out, &path, name.as_deref(), kind).await
        }
        FsCommand::Test {
            d,
            f,
            e: _,
            z,
            path,
        } => names::test(fs, &path, d, f, z).await,
        FsCommand::Mv {
            force,
            wait,
            from,
            to,
        } => {
            let options = RenameOptions {
                replace: force,
                parents: true,
                objects: match wait {
                    true => ObjectsMove::BeforeReturn,
                    false => ObjectsMove::ByServer,
                },
                ..RenameOptions::default()
            };
            copy::mv(fs, global, &from, &to, options).await
        }
        FsCommand::Rm {
            recursive,
            force,
            arustio_only,
            paths,
        } => {
            let options = DeleteOptions {
                recursive,
                arustio_only,
                ..DeleteOptions::default()
            };
            names::rm(fs, &paths, options, force).await
        }
        FsCommand::Du {
            summary,
            max_depth,
            human,
            no_cached,
            stale_ok,
            paths,
            ..
        } => {
            let look = usage::DiskUse {
                depth: if summary { 0 } else { max_depth },
                human,
                cached: !no_cached,
                stale_ok,
            };
            usage::du(fs, &mut out, &paths, look).await
        }
        FsCommand::Count { stale_ok, paths } => usage::count(fs, &mut out, &paths, stale_ok).await,
        FsCommand::Cat { v, paths } => bytes::cat(fs, &mut out, &paths, v).await,
        FsCommand::Head(args) => bytes::head(fs, &mut out, args).await,
        FsCommand::Tail(args) => bytes::tail(fs, &mut out, args).await,
        FsCommand::Checksum { paths } => bytes::checksum(fs, &mut out, &paths).await,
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
        } => conf::set(fs, &path, &values, &unset).await,
        FsCommand::GetConf { path, key } => conf::get(fs, &mut out, &path, key.as_deref()).await,
        FsCommand::Sync {
            recursive,
            report,
            path,
            target: None,
        } => sync::sync(fs, &mut out, &path, recursive, report).await,
        FsCommand::Sync { .. } => Err(sync::means_mirror()),
        FsCommand::Pending { settle: false } => sync::pending(fs, &mut out).await,
        FsCommand::Pending { settle: true } => sync::settle(fs, &mut out).await,
    };
    // What was found before an error is shown before the error.
    let flushed = out.flush();
    let code = done?;
    flushed.map(|()| code)
}

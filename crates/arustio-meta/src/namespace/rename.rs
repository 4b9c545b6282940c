//! Moving a name inside one mount (N4, U4).
//!
//! The namespace moves one name at one instant. Every object that lies below it owes a
//! copy and a removal; until that is settled a moved file keeps its old source under its
//! new name, and its content id for ever, so that nothing that is cached or open notices.
//!
//! The objects of a small directory get their effects in the same command. A larger one
//! gets a single effect and remembers where its objects still lie; see `large`.

mod large;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, Proof, Rejection};
use arustio_types::meta::effect::{Effect, EffectKind};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId, WriteId};

use super::proof::Proofs;
use super::resolve::{self, Missing, MountContext, Place};
use super::tree::Node;
use super::txn::{Context, Read, Step, Txn};
use super::{delete, dentry, directory, inode, owed, permission, tree, vacate};
use crate::engine::record::{InodeRecord, Loaded, Marker};

pub(crate) use large::{expand, move_early};

/// What a caller of `rename` asks for.
#[derive(Debug)]
pub(crate) struct Rename<'c> {
    pub(crate) from: &'c FsPath,
    pub(crate) to: &'c FsPath,
    pub(crate) replace: bool,
    pub(crate) write_id: WriteId,
    pub(crate) proofs: &'c [Proof],
    pub(crate) keep_parent: Option<WriteId>,
}

/// Where a name goes.
struct Target {
    parent: InodeId,
    /// The file that is replaced.
    replaced: Option<Place>,
}

/// Moves a name.
pub(crate) fn rename(txn: &mut Txn<'_>, ctx: &Context, asked: &Rename<'_>) -> Step<Outcome> {
    let source = match resolve::lookup(txn, asked.from)? {
        Ok(place) => place,
        Err(missing) => {
            let refusal = delete::absent(txn, ctx, asked.from, &missing, asked.proofs)?;
            return Err(refusal.into());
        }
    };
    delete::refuse_fixed(txn, &source, "moved")?;
    if asked.from == asked.to {
        return Ok(Outcome::Renamed {
            effects: Vec::new(),
        });
    }
    if asked.to.starts_with(asked.from) {
        let message = format!("a directory cannot be moved into itself ({})", asked.to);
        return Err(Rejection::on(ErrorKind::InvalidArgument, asked.from, message).into());
    }
    if let Some(under) = &source.under {
        permission::writable(under, asked.from)?;
        match source.dir() {
            Some(_) => owed::await_name(txn, ctx, under, asked.from)?,
            None => vacate::await_name(txn, ctx, under, asked.from)?,
        }
    }
    let target = target(txn, ctx, asked, &source)?;
    if let (Some(under), Some(_)) = (&source.under, source.dir()) {
        under.check_key_len(ctx, asked.to, FileKind::Directory)?;
        owed::await_name(txn, ctx, under, asked.to)?;
        owed::await_below(txn, ctx, under, asked.from)?;
        owed::await_below(txn, ctx, under, asked.to)?;
    }
    let mut effects = match source.inode.clone() {
        InodeRecord::File(_) => move_file(txn, ctx, asked, &source, &target)?,
        InodeRecord::Dir(_) => move_dir(txn, ctx, asked, &source, &target)?,
    };
    if source.parent != Some(target.parent) {
        dentry::entries_changed(txn, ctx, target.parent)?;
    }
    effects.extend(directory::keep_parent(
        txn,
        ctx,
        asked.from,
        asked.keep_parent,
    )?);
    Ok(Outcome::Renamed { effects })
}

fn target(txn: &mut Txn<'_>, ctx: &Context, asked: &Rename<'_>, source: &Place) -> Step<Target> {
    match resolve::lookup(txn, asked.to)? {
        Ok(place) => {
            if place.is_mount_point() || place.path.is_root() {
                delete::refuse_fixed(txn, &place, "replaced")?;
            }
            same_mount(asked, source, place.under.as_ref())?;
            existing(txn, ctx, asked, source, place)
        }
        Err(missing) => {
            same_mount(asked, source, missing.dir.under.as_ref())?;
            fresh(txn, ctx, asked, &missing)
        }
    }
}

fn same_mount(asked: &Rename<'_>, source: &Place, target: Option<&MountContext>) -> Step<()> {
    let id = |under: Option<&MountContext>| under.map(MountContext::id);
    if id(source.under.as_ref()) == id(target) {
        return Ok(());
    }
    let message = format!(
        "{} lies in another mount, and a move stays inside one; copy it and remove the \
         original (arustio fs cp -r, then arustio fs rm -r)",
        asked.to
    );
    Err(Rejection::on(ErrorKind::Unsupported, asked.from, message).into())
}

fn existing(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    place: Place,
) -> Step<Target> {
    let refuse = |kind, message: &str| Rejection::on(kind, asked.to, message);
    if let Some(under) = &place.under {
        vacate::await_name(txn, ctx, under, asked.to)?;
    }
    if place.dir().is_some() {
        let message = "a directory of this name exists; name a path inside it, or remove it first";
        let kind = match source.dir() {
            Some(_) => ErrorKind::AlreadyExists,
            None => ErrorKind::IsADirectory,
        };
        return Err(refuse(kind, message).into());
    }
    if source.dir().is_some() {
        let message = "a file of this name exists, and a directory cannot replace it";
        return Err(refuse(ErrorKind::NotADirectory, message).into());
    }
    if !asked.replace {
        let message = "a file of this name exists; choose another name or replace it (--force)";
        return Err(refuse(ErrorKind::AlreadyExists, message).into());
    }
    if let Some(under) = &place.under {
        vacate::key(txn, ctx, under, asked.to)?;
    }
    match place.parent {
        Some(parent) => Ok(Target {
            parent,
            replaced: Some(place),
        }),
        None => Err(refuse(ErrorKind::IsADirectory, "it is the root").into()),
    }
}

fn fresh(txn: &mut Txn<'_>, ctx: &Context, asked: &Rename<'_>, missing: &Missing) -> Step<Target> {
    // A directory that brings objects along needs its prefix to itself, as a file does.
    vacate::new_name(txn, ctx, (asked.to, FileKind::File), missing, asked.proofs)?;
    directory::require_parent(asked.to, missing)?;
    Ok(Target {
        parent: missing.dir.id,
        replaced: None,
    })
}

fn move_file(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    target: &Target,
) -> Step<Vec<Effect>> {
    let mut moved = None;
    let mut inode = source.inode.clone();
    if let (InodeRecord::File(file), Some(under)) = (&mut inode, &source.under)
        && let Some(object) = inode::source_of(file, asked.from, under)
    {
        file.content = inode::content_of(file, asked.from, under, ctx.incarnation);
        file.key = Some(object.key.clone());
        let replaced = target.replaced.as_ref().and_then(Place::file);
        // If the move is undone, the name returns to its object, which may not have followed its tree.
        let home = under
            .path_of(&object.key)
            .filter(|_| ctx.limits.moves_give_way);
        let kind = EffectKind::Rename {
            from: object.key,
            version: object.version,
            to: under.file_key(asked.to),
            expected: replaced.and_then(|file| file.version.clone()),
            write_id: asked.write_id,
            inode: source.id,
            old_path: home.unwrap_or_else(|| asked.from.clone()),
            new_path: asked.to.clone(),
        };
        moved = Some((under.id(), kind));
    }
    dentry::unlink_place(txn, ctx, source)?;
    let name = asked.to.name().unwrap_or_default();
    inode::advance_ctime(inode.attributes_mut(), ctx.now);
    dentry::link(txn, target.parent, name, source.id, &inode, ctx.at)?;
    if let Some(place) = &target.replaced {
        txn.delete_inode(place.id);
    }
    match moved {
        Some((mount, kind)) => Ok(owe_all(txn, ctx, mount, vec![kind])?),
        None => Ok(Vec::new()),
    }
}

/// Owes what is to be done in a mount, in this order.
fn owe_all(
    txn: &mut Txn<'_>,
    ctx: &Context,
    mount: MountId,
    kinds: Vec<EffectKind>,
) -> Read<Vec<Effect>> {
    let owe = |kind| owed::new_effect(txn, ctx, mount, kind);
    kinds.into_iter().map(owe).collect()
}

fn move_dir(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    target: &Target,
) -> Step<Vec<Effect>> {
    let effects = match &source.under {
        Some(under) => match few(txn, source.id, ctx.limits.moved_at_once)? {
            Some(nodes) => move_few(txn, ctx, asked, source, under, nodes)?,
            None => vec![large::begin(txn, ctx, asked, source, under)?],
        },
        None => {
            refuse_too_deep(txn, ctx, asked, source)?;
            Vec::new()
        }
    };
    dentry::unlink_place(txn, ctx, source)?;
    let name = asked.to.name().unwrap_or_default();
    let mut inode = txn.named_inode(source.id)?;
    inode::advance_ctime(inode.attributes_mut(), ctx.now);
    dentry::link(txn, target.parent, name, source.id, &inode, ctx.at)?;
    Ok(effects)
}

/// Outside mounts nothing is left behind under the old name, so what is below has to have a path
/// under the new one.
fn refuse_too_deep(txn: &Txn<'_>, ctx: &Context, asked: &Rename<'_>, source: &Place) -> Step<()> {
    if asked.to.as_str().len() <= asked.from.as_str().len() {
        return Ok(());
    }
    let most = usize::try_from(ctx.limits.surveyed).unwrap_or(usize::MAX);
    for node in tree::walk(txn, source.id).take(most) {
        let relative = node?.relative;
        if !resolve::has_path(asked.to, &relative) {
            return join(asked.to, &relative).map(drop);
        }
    }
    Ok(())
}

/// Everything below a directory, if that is not much.
fn few(txn: &Txn<'_>, root: InodeId, most: usize) -> Read<Option<Vec<Node>>> {
    let nodes = tree::walk(txn, root).take(most + 1);
    let nodes: Vec<Node> = nodes.collect::<Read<_>>()?;
    Ok((nodes.len() <= most).then_some(nodes))
}

fn move_few(
    txn: &mut Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    under: &MountContext,
    nodes: Vec<Node>,
) -> Step<Vec<Effect>> {
    let tree = Tree {
        under,
        old: asked.from,
        new: asked.to,
        write_id: asked.write_id,
    };
    let mut moves = Vec::new();
    for place in loaded(txn, ctx, asked, source, nodes)? {
        moves.extend(detach_source(txn, ctx, &tree, place, moves.len() as u64)?);
    }
    if moves.is_empty() {
        let dir = Place {
            path: asked.to.clone(),
            ..source.clone()
        };
        let marker = directory::owe_marker(txn, ctx, under, &dir, asked.write_id)?;
        return Ok(vec![marker]);
    }
    Ok(owe_all(txn, ctx, under.id(), moves)?)
}

/// The directory and everything below it, if its listings are complete.
fn loaded(
    txn: &Txn<'_>,
    ctx: &Context,
    asked: &Rename<'_>,
    source: &Place,
    nodes: Vec<Node>,
) -> Step<Vec<Place>> {
    // What the namespace knew before the caller looked may be any age.
    Proofs(asked.proofs).whole(ctx, asked.from)?;
    let mut places = Vec::with_capacity(nodes.len() + 1);
    for node in nodes {
        let path = join(asked.from, &node.relative)?;
        places.push(place_of(txn, node, path, source.under.clone())?);
    }
    // What is in a directory is moved before the directory.
    places.push(source.clone());
    for place in &places {
        if place
            .dir()
            .is_some_and(|dir| dir.loaded != Loaded::Complete)
        {
            Proofs(asked.proofs).whole(ctx, &place.path)?;
        }
    }
    Ok(places)
}

fn place_of(txn: &Txn<'_>, node: Node, path: FsPath, under: Option<MountContext>) -> Read<Place> {
    Ok(Place {
        path,
        id: node.id,
        inode: txn.named_inode(node.id)?,
        changed_at: node.changed_at,
        parent: Some(node.parent),
        under,
    })
}

fn join(path: &FsPath, relative: &str) -> Step<FsPath> {
    path.join_relative(relative).map_err(|error| {
        let message = format!("a name below it would become too long there: {error}");
        Rejection::on(ErrorKind::InvalidPath, path, message).into()
    })
}

/// A directory on its way.
struct Tree<'t> {
    under: &'t MountContext,
    /// Where it was.
    old: &'t FsPath,
    /// Where it is.
    new: &'t FsPath,
    /// Seed of the write ids that the copies carry.
    write_id: WriteId,
}

/// Makes one inode remember where its object lies now, by its old path; says what its move owes.
fn detach_source(
    txn: &mut Txn<'_>,
    ctx: &Context,
    tree: &Tree<'_>,
    place: Place,
    number: u64,
) -> Step<Option<EffectKind>> {
    let under = tree.under;
    let relative = place.path.relative_to(tree.old).unwrap_or_default();
    let new_path = join(tree.new, relative)?;
    let kind = place.dir().map_or(FileKind::File, |_| FileKind::Directory);
    under.check_key_len(ctx, &new_path, kind)?;
    let mut inode = place.inode.clone();
    let (source, to) = match &mut inode {
        InodeRecord::File(file) => {
            let source = inode::source_of(file, &place.path, under);
            file.content = inode::content_of(file, &place.path, under, ctx.incarnation);
            file.key = source.as_ref().map(|source| source.key.clone());
            (source, under.file_key(&new_path))
        }
        InodeRecord::Dir(dir) => {
            let source = inode::marker_of(dir, &place.path, under);
            dir.marker = source.clone().map(|source| Marker {
                version: source.version,
                key: Some(source.key),
            });
            (source, under.dir_key(&new_path))
        }
    };
    let Some(source) = source else {
        return Ok(None);
    };
    // It was made at the new place, or moved ahead of its turn.
    if ctx.limits.moves_give_way && (source.key == to || owed::has_effect(txn, under.id(), &to)?) {
        return Ok(None);
    }
    txn.put_inode(place.id, &inode);
    let write_id = WriteId::new(tree.write_id.get().wrapping_add(number.into()));
    Ok(Some(EffectKind::Rename {
        from: source.key,
        version: source.version,
        to,
        expected: None,
        write_id,
        inode: place.id,
        old_path: place.path,
        new_path,
    }))
}

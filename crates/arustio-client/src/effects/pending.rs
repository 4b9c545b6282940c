//! Lists the pending intents and effects of all clients.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_meta_client::mounts::path_of;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::PendingOp;
use arustio_types::meta::effect::{Effect, EffectKind, ObjectRename};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{EffectId, MountId, SessionId, UfsKey};

use crate::control::{PendingItem, PendingKind};

/// The fields of a [`QueryResponse::Pending`].
struct PendingRecords {
    intents: Vec<Intent>,
    effects: Vec<Effect>,
    now: u64,
    next: Option<PendingOp>,
}

/// A pending intent or effect, with its description for users.
#[derive(Debug)]
pub(crate) struct PendingOpEntry {
    pub(crate) pending_op: PendingOp,
    pub(crate) mount: MountId,
    /// The session that holds the operation, or zero if it was released.
    pub(super) holder: SessionId,
    /// How much longer the store could still execute a request of this operation that got no
    /// response, as of when the operation was listed.
    pub(super) in_doubt_for: Duration,
    /// The effect, or `None` for an intent.
    pub(super) effect: Option<EffectKind>,
    /// Whether this is an intent that blocks nothing.
    pub(super) is_unclaimed: bool,
    pub(crate) item: PendingItem,
}

impl PendingOpEntry {
    fn of_intent(intent: &Intent, now: u64) -> Self {
        let item = PendingItem {
            kind: PendingKind::Intent,
            id: intent.id.get(),
            subject: intent.path.to_string(),
            description: if intent.published {
                "a published write with a request still in doubt".to_owned()
            } else {
                format!("a write of {}", intent.path)
            },
            age: time_between(intent.recorded_time, now),
            last_error: None,
            progress: None,
        };
        Self {
            pending_op: PendingOp::Intent(intent.id),
            mount: intent.mount,
            holder: intent.holder,
            is_unclaimed: intent.hold == PathHold::Unclaimed,
            in_doubt_for: time_between(now, intent.in_doubt_until),
            effect: None,
            item,
        }
    }

    fn of_effect(effect: Effect, now: u64) -> Self {
        let (target, what) = describe(&effect.kind);
        let kind = match effect.kind {
            EffectKind::LostFile { .. } => PendingKind::LostFile,
            _ if effect.held => PendingKind::Held,
            _ => PendingKind::Effect,
        };
        let item = PendingItem {
            kind,
            id: effect.id.get(),
            subject: target,
            description: what,
            age: time_between(effect.recorded_time, now),
            last_error: effect.last_error,
            progress: match &effect.kind {
                EffectKind::Rename(ObjectRename { progress, .. }) => Some(progress.clone()),
                _ => None,
            },
        };
        Self {
            pending_op: PendingOp::Effect(effect.id),
            mount: effect.mount,
            holder: effect.executor,
            is_unclaimed: false,
            in_doubt_for: time_between(now, effect.in_doubt_until),
            effect: Some(effect.kind),
            item,
        }
    }

    /// Returns whether there is anything to execute. Returns `false` for an entry that only reports
    /// a file that was lost during a rename.
    pub(super) fn is_work(&self) -> bool {
        self.item.kind != PendingKind::LostFile
    }

    /// Returns whether this is an effect from a restored backup that waits for an operator.
    pub(super) fn is_held(&self) -> bool {
        self.item.kind == PendingKind::Held
    }

    /// Returns the key that the effect applies to, if its record has no path.
    fn subject_key(&self) -> Option<&UfsKey> {
        match self.effect.as_ref()? {
            EffectKind::Delete { key, .. }
            | EffectKind::DeleteTree { prefix: key, .. }
            | EffectKind::PutMarker { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// Calls `visit` with each pending intent and effect. Holds only one page in memory.
pub(super) async fn for_each(
    metadata: &Arc<dyn MetadataClient>,
    mut visit: impl FnMut(PendingOpEntry),
) -> Result<()> {
    let mut after = None;
    loop {
        let page = query_pending(metadata, after, MAX_PAGE).await?;
        for intent in &page.intents {
            visit(PendingOpEntry::of_intent(intent, page.now));
        }
        for effect in page.effects {
            visit(PendingOpEntry::of_effect(effect, page.now));
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Returns all pending intents and effects, oldest first.
pub(super) async fn list(metadata: &Arc<dyn MetadataClient>) -> Result<Vec<PendingOpEntry>> {
    let mut all = Vec::new();
    for_each(metadata, |entry| all.push(entry)).await?;
    all.sort_by_key(|entry| std::cmp::Reverse(entry.item.age));
    Ok(all)
}

/// Like [`list`], but converts the subjects that are store keys to paths where possible.
pub(crate) async fn list_with_paths(
    metadata: &Arc<dyn MetadataClient>,
) -> Result<Vec<PendingOpEntry>> {
    let mut items = list(metadata).await?;
    if items.iter().all(|work| work.subject_key().is_none()) {
        return Ok(items);
    }
    let mounts = metadata.query_mounts().await?.into_iter();
    let roots: HashMap<_, _> = mounts.map(|mount| (mount.id, mount.spec.path)).collect();
    for work in &mut items {
        let location = roots.get(&work.mount).zip(work.subject_key());
        if let Some(path) = location.and_then(|(root, key)| path_of(root, key)) {
            work.item.subject = path.to_string();
        }
    }
    Ok(items)
}

/// Lists the pending effects of all clients.
pub(super) async fn effects(metadata: &Arc<dyn MetadataClient>) -> Result<Vec<Effect>> {
    let mut pending = Vec::new();
    // Intents are listed before effects, so this skips them.
    let mut after = Some(PendingOp::Effect(EffectId::new(0)));
    while after.is_some() {
        let page = query_pending(metadata, after, MAX_PAGE).await?;
        pending.extend(page.effects);
        after = page.next;
    }
    Ok(pending)
}

/// Returns the reports of lost files among `entries`.
pub(super) fn lost_files(entries: Vec<PendingOpEntry>) -> Vec<PendingItem> {
    let lost = entries.into_iter().filter(|entry| !entry.is_work());
    lost.map(|entry| entry.item).collect()
}

/// Queries the records of the pending operations that follow the cursor `after`.
async fn query_pending(
    metadata: &Arc<dyn MetadataClient>,
    after: Option<PendingOp>,
    limit: usize,
) -> Result<PendingRecords> {
    let query = Query::Pending { after, limit };
    let response = metadata.checked_query(query, Consistency::Linearizable);
    match response.await? {
        QueryResponse::Pending {
            intents,
            effects,
            now,
            next,
        } => Ok(PendingRecords {
            intents,
            effects,
            now,
            next,
        }),
        other => Err(unexpected("listing pending operations", &other)),
    }
}

fn time_between(start_ms: u64, end_ms: u64) -> Duration {
    Duration::from_millis(end_ms.saturating_sub(start_ms))
}

/// Returns the key or path that an effect applies to, and a one-line description for users.
fn describe(kind: &EffectKind) -> (String, String) {
    match kind {
        EffectKind::Delete { key, .. } => (key.to_string(), format!("deletion of {key}")),
        EffectKind::DeleteTree { prefix, .. } => (
            prefix.to_string(),
            format!("deletion of everything under {prefix}"),
        ),
        EffectKind::Rename(ObjectRename {
            from, to, new_path, ..
        }) => (new_path.to_string(), format!("move of {from} to {to}")),
        EffectKind::RenameTree(tree) => {
            let mut what = format!("move of everything under {} to {}", tree.from, tree.to);
            if tree.queued {
                what = format!("{what}, queued behind the move out of {}", tree.to);
            }
            (tree.new_path.to_string(), what)
        }
        EffectKind::LostFile {
            old_path,
            new_path,
            others,
        } => {
            let mut what = format!("{old_path} was lost during its move to {new_path}");
            if *others > 0 {
                what = format!("{what} (and {others} more in this mount)");
            }
            (new_path.to_string(), what)
        }
        EffectKind::PutMarker { key, .. } => (
            key.to_string(),
            format!("creation of the directory marker {key}"),
        ),
    }
}

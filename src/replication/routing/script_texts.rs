//! Leaves the text of a script out of a batch if the peer has had it before, so that only its SHA-1 travels.
//!
//! Neither side needs to be right about what the other remembers. A peer that lacks a text refuses the command without effect, and
//! it is sent again in full. What a peer remembers here is not its script cache, which clients can see and flush.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Router;
use crate::Task;
use crate::shared::script_call::{SHA_INDEX, TEXT_INDEX};
use redynamo_base::id::NodeId;
use redynamo_commands::CommandError;
use redynamo_commands::core::outcome::Obstacle;

/// A shorter text costs less than remembering it.
const MIN_TEXT_BYTES: usize = 128;
const MAX_TEXT_BYTES: usize = 256 << 10;
/// Beyond these limits a node forgets all, which costs each script one more sending.
const MAX_SENT: usize = 4_096;
const MAX_RECEIVED_BYTES: usize = 2 << 20;

const SHA_OF_EMPTY_SCRIPT: &[u8] = b"da39a3ee5e6b4b0d3255bfef95601890afd80709";

/// The obstacle of a command whose text the peer lacks.
pub(super) const TEXT_MISSING: Obstacle = Obstacle::Unavailable;

type Sha = [u8; 40];

#[derive(Default)]
pub(super) struct ScriptTexts {
    sent: Mutex<BTreeSet<(Sha, NodeId)>>,
    /// With their size in bytes.
    received: Mutex<(BTreeMap<Sha, Bytes>, usize)>,
}

/// The texts that were taken out of a task's arguments, with their positions.
#[derive(Default)]
pub(super) struct OmittedTexts(smallvec::SmallVec<(usize, Bytes), 1>);

fn is_worth_remembering(text: &[u8]) -> bool {
    (MIN_TEXT_BYTES..=MAX_TEXT_BYTES).contains(&text.len())
}

impl ScriptTexts {
    /// Empties the texts in a task that `peer` has had before.
    #[inline]
    pub(super) fn omit(&self, peer: NodeId, task: &mut Task) -> OmittedTexts {
        let mut omitted = OmittedTexts::default();
        for at in task.script_positions() {
            let text = at + TEXT_INDEX;
            if let Ok(sha) = Sha::try_from(&task.args[at + SHA_INDEX][..])
                && is_worth_remembering(&task.args[text])
            {
                let mut sent = self.sent.lock();
                if !sent.insert((sha, peer)) {
                    omitted.0.push((text, std::mem::take(&mut task.args[text])));
                } else if sent.len() > MAX_SENT {
                    sent.clear();
                }
            }
        }
        omitted
    }
}

impl OmittedTexts {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn put_back(self, task: &mut Task) {
        for (at, text) in self.0 {
            task.args[at] = text;
        }
    }
}

impl Router {
    /// Remembers the texts of a forwarded task's scripts, and fills in those that were left out.
    #[inline]
    pub fn complete_script_texts(&self, task: &mut Task) -> Result<(), CommandError> {
        for at in task.script_positions() {
            let sha = Sha::try_from(&task.args[at + SHA_INDEX][..]).ok();
            let Some(sha) = sha.filter(|it| it != SHA_OF_EMPTY_SCRIPT) else {
                continue;
            };
            let text = &mut task.args[at + TEXT_INDEX];
            if text.is_empty() {
                let known = self.script_texts.received.lock().0.get(&sha).cloned();
                *text = known.ok_or(TEXT_MISSING)?;
            } else if is_worth_remembering(text) {
                let (texts, bytes) = &mut *self.script_texts.received.lock();
                if !texts.contains_key(&sha) {
                    if *bytes + text.len() > MAX_RECEIVED_BYTES {
                        (*texts, *bytes) = Default::default();
                    }
                    // A slice would keep the whole frame in memory.
                    texts.insert(sha, Bytes::copy_from_slice(text));
                    *bytes += size_of::<(Sha, Bytes)>() + text.len();
                }
            }
        }
        Ok(())
    }
}

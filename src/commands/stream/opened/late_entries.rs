//! Keeps entries that reach a copy of a stream late from being hidden or skipped. See rule 26 (gaps).

use super::Opened;
use crate::elements::break_if;
use crate::stream::group::PLACE_ROW;
use crate::stream::id::Id;
use redynamo_base::id::ActorId;
use redynamo_base::kind::RowTag;
use redynamo_base::rng::Rng;
use redynamo_model::{Draft, DraftContext, Fault, ReplicaBacking};

/// The prefix of the rows that mark entries which may arrive late. It is that of a producer with the empty name, which no client
/// can use.
pub(super) const MARK_ROWS: &[u8] = &[PLACE_ROW, 0, 0];

/// The most marks that one command removes.
const MARKS_AT_ONCE: usize = if cfg!(test) { 4 } else { 4_096 };

/// What a command needs to write a copy of a stream that may lack entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Gaps {
    /// The stream's first id before the command. The entries that follow it here may not be the first ones elsewhere.
    pub(super) first: Id,
    /// The name under which consumer groups record how far this copy has delivered.
    pub(crate) reader: ActorId,
}

impl Opened<'_> {
    /// Prepares a stream whose metadata is loaded for being written by `draft`. If marked entries have arrived, returns the id
    /// after which consumer groups must look for them.
    pub(super) fn prepare_to_write(&mut self, draft: &mut Draft) -> Result<Option<Id>, Fault> {
        let context = draft.draft_context_of_key(self.key)?;
        if context.backing == ReplicaBacking::TwoSites {
            return Err(Fault::Shared(
                "a stream needs one order of entries; use a database with one home",
            ));
        }
        (self.writer, self.is_sloppy) = (context.actor, context.is_sloppy());
        // A node that has dropped its copy may not know its own last id either.
        let suffix =
            || Rng::new(context.actor.0 ^ context.forgot.rotate_left(32)).next_u64() as u32;
        self.id_suffix = self.is_sloppy.then(suffix);
        if context.backing == ReplicaBacking::PartialCopy {
            self.expect_gaps(context);
        }
        if self.is_sloppy || !self.log.has_marks {
            return Ok(None);
        }
        let mut marked = Vec::new();
        self.beside(draft, RowTag::STREAM_SIDE, MARK_ROWS, Id::MIN, |name, _| {
            marked.push(Id::of_name(&name));
            Ok(break_if(marked.len() == MARKS_AT_ONCE))
        })?;
        for id in &marked {
            self.remove_side(draft, &mark_row(*id))?;
            if *id < self.log.first && self.entry(draft, *id)?.is_some() {
                self.log.first = *id;
            }
        }
        // A group that passed the marks which remain would be rewound again, and repeat what it had rightly skipped.
        if marked.len() == MARKS_AT_ONCE {
            self.expect_gaps(context);
        }
        Ok(marked.first().and_then(|id| id.previous()))
    }

    fn expect_gaps(&mut self, context: DraftContext) {
        self.gaps = Some(Gaps {
            first: self.log.first,
            // A group skips the entries that its reader has added itself. If this copy may lack even those, the reader takes a
            // name that no entry has.
            reader: match context.forgot {
                0 => context.actor,
                _ => ActorId(!context.actor.0),
            },
        });
    }

    /// Marks a new entry if it may reach the owners late.
    pub(super) fn mark(&mut self, draft: &mut Draft, id: Id) -> Result<(), Fault> {
        if !self.is_sloppy {
            return Ok(());
        }
        self.log.has_marks = true;
        self.put_side(draft, &mark_row(id), Vec::new())
    }

    /// Removes the mark of an entry that is removed, so that a capped stream stays small while its owners are away.
    pub(super) fn unmark(&self, draft: &mut Draft, id: Id) -> Result<(), Fault> {
        if !self.is_sloppy || !self.log.has_marks {
            return Ok(());
        }
        self.remove_side(draft, &mark_row(id))
    }
}

fn mark_row(id: Id) -> Vec<u8> {
    [MARK_ROWS, &id.name()].concat()
}

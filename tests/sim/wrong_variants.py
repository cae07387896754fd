#!/usr/bin/env python3
"""Checks that tests catch wrong variants of archives, links, undo, edit lists and write-back: `wrong_variants.py [--check | --build | NAME...]`.

These bugs lie inside a node, where no test can plant them. So a copy of the source gets all of them, each behind a
switch, and is built once. `--check` only checks that they still fit the source.
"""

import dataclasses
import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
COPY = ROOT / "target/wrong-variants"
SEEDS_AT_ONCE, MAX_SEEDS = 6, 300
SWITCH = """
pub fn is_wrong(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("REDYNAMO_WRONG").unwrap_or_default()) == name
}
"""
STREAM, FEED = "src/executor/export/batch_stream.rs", "src/replica/batch_feed.rs"
WRITE_GATE, WRITE_BACK = "src/replication/shared/gate.rs", "src/storage/tables/write_back.rs"
MEMTABLE_ELEMENTS = "src/storage/memtable/elements.rs"
KEY_WRITER, BLOCKS, SWEEP = "src/storage/tables/key_writer.rs", "src/storage/tables/blocks.rs", "src/replica/reclaim/sweep.rs"
EDITS, DRAFTS = "src/model/element_edits.rs", "src/replica/apply/drafts.rs"
KEY_TESTS, DRAFT_TESTS, FEED_TESTS, PURGE_TESTS = "disk::key_tests", "collections::drafts", "intake::feed", "collections::purge"
RUN, PACK_TESTS, CACHE_TESTS = "src/storage/pack/run.rs", "pack::tests", "tests::cache"
LISTS, LIST_TESTS, REPEAT_TESTS = "src/replica/apply/lists.rs", "drafts::lists", "a_row_within_a_logged_intent"
# Unit tests, which have fixed seeds, and their crates.
UNIT_TESTS = dict.fromkeys([KEY_TESTS, PACK_TESTS, REPEAT_TESTS], "storage") | dict.fromkeys(
    [DRAFT_TESTS, LIST_TESTS, FEED_TESTS, PURGE_TESTS, CACHE_TESTS, "collections::"], "replica")
MERGING, ORDERS, GATE = "src/node/sites/merging.rs", "src/node/sites/orders.rs", "src/replication/shared/site.rs"


@dataclasses.dataclass
class Variant:
    """Each edit is a file, a text in it, and its replacement, in which `@` is that text and `WRONG` the switch."""

    test: str
    edits: list[tuple[str, str, str]]


VARIANTS = {
    "a-batch-is-merged-region-by-region": Variant("sites::linked", [
        (MERGING, "self.step.positions.insert(region, position);", "@ if WRONG { self.commit().await?; }")]),
    "equal-clocks-are-taken-for-equal-rows": Variant("sites::follower::a_key_that_expires", [
        (STREAM, "None if has_same_rows", "@ || WRONG && position.clock == former.clock")]),
    "equal-digests-are-taken-for-equal-rows": Variant("sites::shared::a_deletion_travels", [
        (STREAM, "!self.receiver_merges ||", "WRONG || @")]),
    "a-read-checks-for-parts-only-as-it-is-admitted": Variant("sites::follower::a_read_that_has_waited", [
        (GATE, "core.site.check_loaded(task)?;", "if !WRONG { @ }"),
        ("src/replication/shared/task.rs", "site.check_loaded(self)?;", "if !WRONG { @ }")]),
    "parts-do-not-wait-for-all-nodes": Variant("sites::follower::a_node_that_misses", [
        ("src/node/sites/receiving.rs", "self.announce_partial(self.required_link()?, true).await;", "@ if WRONG { return Ok(()); }")]),
    "a-returning-node-gets-rows-of-a-part": Variant("sites::follower::a_node_that_returns", [
        ("src/node/services/mod.rs", "if would_show_part_of_batch(self, &request)", "@ && !WRONG")]),
    "a-late-flush-stands-for-all-rows": Variant(FEED_TESTS, [("src/replica/apply.rs", "if !all.covers(&state.clock)", "@ && !WRONG")]),
    "a-batch-leaves-before-the-sync": Variant("sites::a_home_that_loses_power", [
        ("src/node/sites/sending.rs", "cut.changes.sync_disks().await?;", "if !WRONG { @ }")]),
    "an-unconfirmed-cut-is-a-moment": Variant("archive::a_cut_whose_pause", [
        ("src/executor/export/paced_cuts.rs", "|it| it.is_confirmed", "@ || WRONG")]),
    "a-cut-does-not-wait-for-passed-steps": Variant("archive::moments_of_larger", [
        (WRITE_GATE, "passed.all(|it| it.comes_after.contains(&self.cut))", "WRONG || @")]),
    "a-held-back-step-is-applied-before-the-cut": Variant("archive::a_cut_that_reaches", [
        (WRITE_GATE, "earlier.all(|it| !state.cuts.contains(it))", "(WRONG || @)")]),
    "a-round-passes-a-closed-gate": Variant("archive::a_cut_that_reaches", [(WRITE_GATE, "if !self.is_closed()", "@ || WRONG")]),
    "a-delta-carries-the-senders-clock": Variant("sites::linked", [
        ("src/model/draft/site_merge.rs", "let mut unseen = self.clock.without(&seen);",
         "@ if WRONG && !unseen.is_empty() { unseen = self.clock.clone(); }")]),
    "merges-lock-only-the-keys-that-they-change": Variant("sites::follower::a_merge_that_is_applied_late", [
        (MERGING, "turn_key.clone()", "keys.first().filter(|_| WRONG).unwrap_or(turn_key).clone()")]),
    "the-dot-of-a-merge-starts-a-batch": Variant("sites::shared::sites_that_share", [
        (FEED, "if !copies_all && entries", "if !WRONG && !copies_all && entries"),
        (STREAM, "Some(0) => continue,", "Some(0) if WRONG && position.clock != former.clock => since.push((region, Clock::new())), @"),
        ("src/executor/export/batch_source.rs", "if !rows.is_empty() =>", "if !rows.is_empty() || WRONG && clocks.contains_key(&region) =>")]),
    "earlier-cuts-are-committed-before-a-comparison": Variant("sites::shared::a_batch_of_several_cuts", [
        (MERGING, "let (copy, _) = match &mut self.copy {", "if WRONG && !self.earlier.is_empty() { self.commit_part().await?; } @")]),
    "a-comparison-overlooks-earlier-cuts": Variant("sites::shared::a_batch_of_several_cuts", [
        (MERGING, "filter(|it| it.0 == region)", "filter(|it| it.0 == region && !WRONG)")]),
    "dead-dots-come-first": Variant("sites::linked", [(MERGING, "self.add_command(false);", "self.add_command(WRONG);")]),
    "a-merge-survives-a-takeover": Variant("sites::follower::a_late_merge", [
        (GATE, "unwrap_or_default() != call.arg(2)", "@ && !WRONG")]),
    "a-batch-lacks-range-tombstones": Variant("sites::linked", [
        (FEED, "added_tombstones(&key.before, &key.after)", "@.into_iter().filter(|_| !WRONG)")]),
    "a-shared-site-deletes-by-its-own-clock": Variant("sites::shared::a_login", [
        (GATE, "Some(self.merged.lock().until_ms)", "if WRONG { Some(u64::MAX) } else { @ }")]),
    "a-follower-deletes-expired-keys": Variant("sites::follower::a_key_that_the_home", [
        (GATE, "self.is_writable().then_some(u64::MAX)", "if WRONG { Some(u64::MAX) } else { @ }")]),
    "a-counter-tombstone-is-removed-unasked": Variant("sites::shared::a_login", [
        (GATE, "if !self.shared().contains(region.db) {", "if WRONG { return true; } @")]),
    "a-counter-tombstone-stays": Variant("sites::shared::a_login", [
        (GATE, "let merged = self.merged.lock();", "if WRONG { return false; } @")]),
    "the-home-moves-beside-the-batches": Variant("sites::linked", [
        (ORDERS, "home.ask(SiteRequest::Yield).await?;", "@ if WRONG { self.announce_home(home.facts.epoch).await; }")]),
    "the-home-moves-before-running-writes-end": Variant("sites::follower::a_move_waits", [
        ("src/node/sites/sending.rs", "running_for <= now - it.1", "@ || WRONG")]),
    "a-partial-site-takes-the-home": Variant("sites::follower::a_forced_move", [
        (ORDERS, "(!record.is_partial).then_some", "(!record.is_partial || WRONG).then_some")]),
    "a-deposed-home-is-merged-unasked": Variant("sites::a_deposed", [
        ("src/node/sites/watching.rs", "*kept = Some(other);",
         "if WRONG && other.facts.role == SiteRole::Deposed { let _ = self.merge_once().await; } @")]),
    "backups-do-not-keep-their-moments": Variant("archive::moments_of_three", [
        ("src/node/backup/archive/mod.rs", "let mut kept = KeptMoment::cuts_of(location, name)?;", "@ if WRONG { kept.clear(); }")]),
    "a-rewritten-key-keeps-its-loose-elements": Variant(KEY_TESTS, [(KEY_WRITER, "edits.is_whole() && may_have_loose", "@ && !WRONG")]),
    "a-rewritten-key-keeps-its-packed-elements": Variant(KEY_TESTS, [(KEY_WRITER, "(packed) if !self.edits.is_whole()", "@ || WRONG")]),
    "a-rewritten-key-keeps-its-blocks": Variant(KEY_TESTS, [(KEY_WRITER, "let directory = if self.edits.is_whole()", "@ && !WRONG")]),
    "dropped-edits-are-forgotten": Variant(KEY_TESTS, [(KEY_WRITER, "edits.has_dropped_edits()", "@ && !WRONG")]),
    "a-packed-element-wins-over-its-edit": Variant(KEY_TESTS, [
        ("src/storage/memtable/rows.rs", "if order.is_le() { newer.next() }", "if WRONG && order.is_eq() { newer.next().and(old) } else @")]),
    "a-whole-list-is-flushed-without-its-later-edits": Variant(KEY_TESTS, [(MEMTABLE_ELEMENTS, "|_| is_unedited", "@ || WRONG")]),
    "a-whole-list-is-searched-one-block-early": Variant(KEY_TESTS, [("src/storage/pack/run.rs", "first.name() > name", "(@ || WRONG && first.name() == name)")]),
    "a-descending-scan-takes-the-blocks-in-order": Variant(KEY_TESTS, [(MEMTABLE_ELEMENTS, "runs.reverse();", "if !WRONG { @ }")]),
    "a-logged-block-has-no-bound": Variant(KEY_TESTS, [(BLOCKS, "Some(last_name)", "@.filter(|_| !WRONG)")]),
    "a-key-is-repacked-only-with-its-head": Variant(KEY_TESTS, [(KEY_WRITER, "self.is_all_known() && self.head.is_some()", "@ && !WRONG")]),
    "a-split-key-is-packed": Variant(KEY_TESTS, [(KEY_WRITER, "!self.snapshot.cuts.is_within(Space::Data, self.key)", "(WRONG || @)")]),
    "a-damaged-key-is-not-marked": Variant(KEY_TESTS, [(KEY_WRITER, "*is_lost |= read.is_none()", "@ && !WRONG")]),
    "a-damaged-head-is-not-marked": Variant(KEY_TESTS, [(KEY_WRITER, "(None, Some(StoredElements::Lost)", "@.filter(|_| !WRONG)")]),
    "a-flush-stops-after-its-first-step": Variant(KEY_TESTS, [(WRITE_BACK, "return Ok(Some(next));", "if !WRONG { @ }")]),
    "a-replaced-block-stays": Variant(KEY_TESTS, [(KEY_WRITER, "!packed.kept.contains(number)", "@ && !WRONG")]),
    "an-edit-at-a-bound-goes-to-the-block-before": Variant(KEY_TESTS, [(KEY_WRITER, "edit.key() < end", "@ || WRONG && edit.key() == end")]),
    "a-new-block-takes-the-number-of-a-kept-one": Variant(KEY_TESTS, [(BLOCKS, "!packed.kept.contains(it)", "WRONG || @")]),
    "a-block-after-a-kept-one-has-no-bound": Variant(KEY_TESTS, [(BLOCKS, "(next_bound.to_vec(), None)", "if WRONG { (Vec::new(), None) } else { @ }")]),
    "a-run-refers-to-the-one-before": Variant(KEY_TESTS, [("src/storage/pack/run.rs", "self.known = 0;", "if !WRONG { @ }")]),
    "an-edited-run-keeps-the-rest-at-once": Variant(PACK_TESTS, [(RUN, "packer.is_level_with(&old)", "(WRONG || @)")]),
    "an-inserted-element-refers-to-the-next": Variant(PACK_TESTS, [(RUN, "(next.masked(), next.mask)", "if WRONG { (next.masked(), next.known) } else { @ }")]),
    "a-key-is-read-without-its-older-edits": Variant(KEY_TESTS, [
        ("src/storage/disk/layers.rs", "entry.elements().is_none_or(Elements::is_whole)", "WRONG || @")]),
    "a-key-is-cached-without-its-queued-edits": Variant(CACHE_TESTS, [("src/replica/cache/region_rows.rs", "|_| !is_edited", "|_| WRONG || !is_edited")]),
    "a-packed-key-shows-hidden-elements": Variant("collections::", [
        ("src/replica/cache/cached_key.rs", "!head.needs_collection_cleanup()", "(WRONG || @)")]),
    "an-undone-deletion-leaves-all-loaded": Variant(DRAFT_TESTS, [(EDITS, "self.stored = None;", "if !WRONG { @ }")]),
    "a-purge-trusts-its-page-after-a-write": Variant(PURGE_TESTS, [(SWEEP, "is_current && is_unwritten", "is_current && (is_unwritten || WRONG)")]),
    "a-purge-trusts-its-page-after-another-flush": Variant(PURGE_TESTS, [(SWEEP, "state.hidden_until == Some(awaited_commit)", "@ || WRONG")]),
    "a-purge-takes-a-part-of-a-key-for-all": Variant(PURGE_TESTS, [(SWEEP, "let is_whole = ends_here", "let is_whole = (ends_here || WRONG)")]),
    "a-purge-forgets-the-head-of-a-long-key": Variant(PURGE_TESTS, [(SWEEP, "let resumed = RowKey::head_of(from)", "@.filter(|_| !WRONG)")]),
    "a-plain-value-is-taken-for-a-packed-key": Variant(KEY_TESTS, [(WRITE_BACK, "if !may_be_packed(space, row, &value)", "@ || WRONG")]),
    "an-undone-element-stays-changed": Variant(DRAFT_TESTS, [(EDITS, "slot.is_changed = undo.is_changed", "@ || WRONG")]),
    "an-undone-edit-still-supersedes": Variant(DRAFT_TESTS, [(EDITS, "slot.unheld.truncate(undo.unheld);", "if !WRONG { @ }")]),
    "an-element-is-saved-only-once": Variant(DRAFT_TESTS, [
        (EDITS, "(std::mem::replace(&mut slot.saved_in, savepoint) != savepoint)", "(!(WRONG && slot.saved_in != 0) && @)")]),
    "a-restored-element-is-not-listed": Variant(DRAFT_TESTS, [
        (EDITS, "self.set_after(undo.at, undo.cell);", "if WRONG { self.slots[undo.at].after = undo.cell; } else { @ }")]),
    "elements-stay-absent-after-an-undone-deletion": Variant(DRAFT_TESTS, [
        ("src/model/draft/working_set/savepoint.rs", "if is_cleared(&key.collections)", "@ && !WRONG")]),
    "a-draft-overwrites-a-changed-head": Variant(DRAFT_TESTS, [(DRAFTS, "head.dots().eq(key.before.dots())", "(WRONG || @)")]),
    "a-draft-overwrites-changed-elements": Variant(DRAFT_TESTS, [(DRAFTS, "head.summary() == key.before.summary()", "(WRONG || @)")]),
    "a-draft-is-committed-after-its-delta": Variant(DRAFT_TESTS, [(DRAFTS, "part.counters.clone().any(is_known)", "@ && !WRONG")]),
    "lists-are-stored-over-other-versions": Variant(LIST_TESTS, [(LISTS, "!= key.base", "@ && !WRONG")]),
    "lists-are-stored-after-their-delta": Variant(LIST_TESTS, [(LISTS, "state.clock.contains(*dot)", "@ && !WRONG")]),
    "lists-are-made-over-hidden-rows": Variant(LIST_TESTS, [(LISTS, ".is_some_and(KeySummary::awaits_cleanup)", "@ && !WRONG")]),
    "lists-leave-hidden-rows": Variant(LIST_TESTS, [(LISTS, "!it.summary.awaits_cleanup()", "WRONG || @")]),
    "lists-leave-rank-counts-behind": Variant(LIST_TESTS, [(LISTS, "edits.moved.is_some()", "WRONG || @")]),
    "lists-pass-a-watch": Variant(LIST_TESTS, [(LISTS, "self.watches.any_in(region)", "@ && !WRONG")]),
    "lists-pass-a-feed": Variant(LIST_TESTS, [(LISTS, "!state.feeds.is_empty()", "@ && !WRONG")]),
    "a-miss-reads-rows-that-a-queued-list-removes": Variant(LIST_TESTS, [
        ("src/replica/cache/pending.rs", "if list.has_unnamed_removals()", "@ && !WRONG")]),
    "a-repeat-is-not-compared": Variant(REPEAT_TESTS, [("src/storage/wal/repeats.rs", "both.split_at(key.len()) == (key, value)", "WRONG || @")]),
}


def edited_files():
    files = {"src/base/lib.rs": (ROOT / "src/base/lib.rs").read_text() + SWITCH}
    for name, variant in VARIANTS.items():
        for path, text, replacement in variant.edits:
            source = files.get(path) or (ROOT / path).read_text()
            if source.count(text) != 1:
                sys.exit(f"{name}: {path} must have `{text}` exactly once")
            files[path] = source.replace(text, replacement.replace("@", text).replace("WRONG", f'redynamo_base::is_wrong("{name}")'))
    return files


def build(edited):
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for path in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / path).is_file():
            data, copy = edited[path].encode() if path in edited else (ROOT / path).read_bytes(), COPY / path
            # Cargo compiles a file again if it is written.
            if not copy.exists() or copy.read_bytes() != data:
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(data)
                copy.chmod((ROOT / path).stat().st_mode)
    # The copy has the same dependencies, so it need not compile them again.
    if (ROOT / "target/release").exists() and not (COPY / "target/release").exists():
        shutil.copytree(ROOT / "target/release", COPY / "target/release", symlinks=True)
    return compile_tests()


def compile_tests():
    targets = ["--package", "redynamo", *(f"--package=redynamo-{name}" for name in set(UNIT_TESTS.values())), "--lib", "--test", "sim"]
    command = ["cargo", "test", "--locked", "--release", "--no-run", *targets]
    built = subprocess.run(command, check=False, cwd=COPY, capture_output=True, text=True)
    if built.returncode != 0:
        sys.exit(built.stderr)
    return {name: COPY / re.search(rf"Executable .*\((.*{name}-\w+)\)", built.stderr)[1] for name in ("sim", *UNIT_TESTS.values())}


def run(program, test, wrong, first):
    settings = {"REDYNAMO_WRONG": wrong, "REDYNAMO_FIRST": str(first), "REDYNAMO_SEEDS": str(SEEDS_AT_ONCE)}
    return subprocess.run([program, test], check=False, cwd=COPY, env=os.environ | settings, capture_output=True, text=True)


def is_caught(programs, name):
    test = VARIANTS[name].test
    program, seeds = (programs[UNIT_TESTS[test]], 1) if test in UNIT_TESTS else (programs["sim"], MAX_SEEDS)
    for first in range(0, seeds, SEEDS_AT_ONCE):
        wrong = run(program, test, name, first)
        if wrong.returncode != 0:
            is_due_to_it = run(program, test, "", first).returncode == 0
            found = re.search(r"(?:REDYNAMO_SEED=.*|panicked at .*)\n\s*(.{1,120})", wrong.stdout)
            print(f"{name}: {'caught' if is_due_to_it else 'THE RIGHT CODE FAILS TOO'} within {first + SEEDS_AT_ONCE} seeds: {found and found[1]}")
            return is_due_to_it
    print(f"{name}: NOT CAUGHT by {test}")
    return False


def main(words):
    edited = edited_files()
    if words == ["--check"]:
        return
    programs = build(edited)
    if words == ["--build"]:
        return print(*programs.values())
    missed = [name for name in words or VARIANTS if not is_caught(programs, name)]
    sys.exit(1 if missed else 0)


if __name__ == "__main__":
    main(sys.argv[1:])

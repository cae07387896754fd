//! Keeps flushes and merges from delaying clients.

/// Shortens a segment by up to a quarter, in steps that are worth a flush's time. The owners of the same data fill their logs at the
/// same rate, and would otherwise all flush at once, so that no majority is quick.
pub(super) fn staggered(segment_bytes: u64, random: u64) -> u64 {
    const STEP: u64 = 512 << 10;
    segment_bytes - random % (segment_bytes / 4 / STEP + 1) * STEP
}

/// Gives this thread a third of the weight of a serving one. With less, a busy machine could starve it until writes stall.
pub(super) fn lower_thread_priority() {
    // Elsewhere the nice value belongs to the whole process.
    if cfg!(target_os = "linux") {
        let _ = rustix::process::nice(5);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn segments_differ_in_size_but_stay_within_the_limit() {
        let sizes = |limit| BTreeSet::from_iter((0..1_000).map(|random| staggered(limit, random)));
        let usual = sizes(64 << 20);
        assert_eq!(
            (usual.len(), usual.first(), usual.last()),
            (33, Some(&(48 << 20)), Some(&(64 << 20)))
        );
        assert_eq!(sizes(4_096), [4_096].into());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn only_the_calling_thread_gets_a_lower_priority() {
        let own = || rustix::process::getpriority_process(None).unwrap();
        let before = own();
        let lowered = std::thread::spawn(move || {
            lower_thread_priority();
            own()
        });
        assert_eq!(
            (lowered.join().unwrap(), own()),
            (19.min(before + 5), before)
        );
    }
}

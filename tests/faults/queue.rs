//! Checks that unless quorums are sloppy, no counter value or queue element is returned twice, across all clients and nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The recorded pushes and pops of one queue.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// Elements whose push was acknowledged.
    pushed: BTreeSet<Bytes>,
    popped: BTreeSet<Bytes>,
    /// The number of pops with an unknown outcome, each of which may have removed an element.
    lost: usize,
}

/// The counter values and queue elements that clients have received.
#[derive(Debug, Default)]
pub struct HandedOut {
    numbers: BTreeSet<(Bytes, i64)>,
    queues: BTreeMap<Bytes, Queue>,
}

impl HandedOut {
    /// Records the result of an `INCR`. Fails if the counter has returned it before.
    pub fn number(&mut self, key: &Bytes, number: i64) -> Result<(), String> {
        let first = self.numbers.insert((key.clone(), number));
        if first {
            Ok(())
        } else {
            Err(format!("{key:?} was incremented to {number} twice"))
        }
    }

    pub fn pushed(&mut self, key: &Bytes, word: Bytes) {
        self.queue(key).pushed.insert(word);
    }

    pub fn popped(&mut self, key: &Bytes, word: Bytes) -> Result<(), String> {
        let first = self.queue(key).popped.insert(word.clone());
        if first {
            Ok(())
        } else {
            Err(format!("{word:?} of {key:?} was popped twice"))
        }
    }

    /// Records a pop with an unknown outcome.
    pub fn lost(&mut self, key: &Bytes) {
        self.queue(key).lost += 1;
    }

    fn queue(&mut self, key: &Bytes) -> &mut Queue {
        self.queues.entry(key.clone()).or_default()
    }

    pub fn queues(&self) -> BTreeMap<Bytes, Queue> {
        self.queues.clone()
    }
}

impl Queue {
    /// Checks the remaining elements against the recorded pushes and pops.
    pub fn check(&self, left: &[Bytes]) -> Result<(), String> {
        let words: BTreeSet<&Bytes> = left.iter().collect();
        if words.len() < left.len() {
            return Err(format!("a word is there twice: {left:?}"));
        }
        if let Some(word) = self.popped.iter().find(|word| words.contains(word)) {
            return Err(format!("{word:?} was popped and is there"));
        }
        let missing: Vec<&Bytes> = self
            .pushed
            .difference(&self.popped)
            .filter(|word| !words.contains(word))
            .collect();
        let excused = missing.len() <= self.lost;
        if excused {
            Ok(())
        } else {
            Err(format!(
                "{missing:?} were pushed and never popped; {} pops unknown",
                self.lost
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checker_rejects_duplicate_counter_values_and_lost_queue_elements() {
        let mut out = HandedOut::default();
        let key = Bytes::from_static(b"q");
        assert!(
            out.number(&key, 1).is_ok()
                && out.number(&key, 2).is_ok()
                && out.number(&key, 1).is_err()
        );
        let [one, two, three] = [&b"1"[..], b"2", b"3"].map(Bytes::from_static);
        [&one, &two, &three]
            .into_iter()
            .for_each(|word| out.pushed(&key, word.clone()));
        assert!(out.popped(&key, one.clone()).is_ok());
        let queue = out.queues()[&key].clone();
        assert!(queue.check(&[two.clone(), three.clone()]).is_ok());
        for wrong in [
            &[two.clone()][..],
            &[one.clone(), two.clone(), three.clone()],
            &[two.clone(), two, three.clone()],
        ] {
            assert!(queue.check(wrong).is_err(), "{wrong:?}");
        }
        out.lost(&key);
        assert!(out.queues()[&key].check(&[three]).is_ok());
        assert!(out.queues()[&key].check(&[]).is_err(), "one pop took two");
        assert!(out.popped(&key, one).is_err());
    }
}

//! What is handed out once: numbers of counters and words of queues under strict quorums, no matter
//! which client asks at which node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// What clients were told of one queue.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// Certainly pushed.
    pushed: BTreeSet<Bytes>,
    popped: BTreeSet<Bytes>,
    /// So many pops may have taken a word that nobody was told.
    lost: usize,
}

/// What clients were told of everything that is handed out.
#[derive(Debug, Default)]
pub struct HandedOut {
    numbers: BTreeSet<(Bytes, i64)>,
    queues: BTreeMap<Bytes, Queue>,
}

impl HandedOut {
    /// A counter was said to stand at `number` after it was incremented.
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

    /// Nobody knows whether a pop took something.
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
    /// Whether the words that are left are those that should be.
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
    fn nothing_is_handed_out_twice_and_nothing_is_lost() {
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
